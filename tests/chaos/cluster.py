"""Start, stop and monitor the peers and clients of a run. An unexpected exit fails the run."""

from __future__ import annotations

import contextlib
import itertools
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from chaos.history import read_history
from chaos.network import CLIENTS, Network
from simulator.histories import Operation
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.process import PYTHON, Process
from zmqraft.cli.keys import create_key
from zmqraft.client import LogInfo, ZmqRaftPeerClient
from zmqraft.errors import ClosedError, RequestError
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.protocol.url import split_key, with_key

_POLL_S = 0.02
#: Request timeouts for a peer that may be paused, and for one that should be healthy.
_PROBE_TIMEOUT_S = 0.4
_REQUEST_TIMEOUT_S = 3.0
#: The exit statuses of a peer whose disk fails at run time, and at startup.
_FAILED = (1, 2)
#: The module and the arguments that run a peer, by workload.
_COMMANDS = {"log": ("chaos.peer", "run"), "store": ("zmqraft", "kv", "run")}
#: libfaketime also shifts the monotonic deadline of clock_nanosleep, so that time.sleep fails with EINVAL.
_MAIN_UNDER_FAKETIME = """
import runpy, select, time
time.sleep = lambda seconds: select.select([], [], [], seconds)
runpy.run_module({module!r}, run_name="__main__")
"""


class ChaosError(AssertionError):
    """The cluster violated a guarantee, or a wait timed out."""


class ChaosTimeoutError(ChaosError):
    """A wait timed out."""


def wait_until(condition: Callable[[], object], until: float | Callable[[], float], what: str) -> None:
    """Wait until a condition holds. Raise ChaosTimeoutError at the deadline ``until`` (monotonic time)."""
    while not condition():
        if time.monotonic() > (until() if callable(until) else until):
            raise ChaosTimeoutError(f"timed out waiting for {what}")
        time.sleep(_POLL_S)


def is_stopped(pid: int) -> bool:
    """Return whether SIGSTOP has stopped a process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "Tt"
    except FileNotFoundError:
        return False


class ChaosCluster(ProcessCluster):
    """Peers with a state machine or the key-value store. ``environments`` loads libfaketime into some of them."""

    def __init__(
        self,
        directory: Path,
        network: Network,
        members: list[str],
        spares: list[str],
        environments: Mapping[str, Mapping[str, str]],
        *,
        index_file_capacity: int,
        workload: str,
        has_keys: bool,
        is_scrubbed: bool = False,
    ) -> None:
        self.workload = workload
        self.has_keys = has_keys
        self.is_scrubbed = is_scrubbed
        #: The peer of each scrub and compaction that has finished.
        self.scrubs: list[str] = []
        self.compactions: list[str] = []
        self._network = network
        urls = {peer_id: network.url(peer_id) for peer_id in [*members, *spares]}
        super().__init__(
            directory, urls, has_keys=has_keys, insecure=not has_keys, indexFileCapacity=index_file_capacity
        )
        #: The key files of the client processes, and of the run's own requests. Both are None without keys.
        self.writer_key = self._client_key
        self.admin_key = self.keys / "admin" if has_keys else None
        if self.admin_key is not None:
            create_key(self.admin_key, "admin")
        self.members = list(members)
        self.spares = list(spares)
        self._environments = environments
        self._lock = threading.RLock()
        self._closed = False
        #: The peers that may exit now because of a disk fault, with the message that they must log.
        self._may_exit: dict[str, str] = {}
        #: The clients by URL. A peer that moves to another machine takes its key along, and so needs a new client.
        self._clients: dict[str, ZmqRaftPeerClient] = {}
        self._clients_lock = threading.Lock()
        self._pool = self.enter_context(ThreadPoolExecutor(16))
        for peer_id in self.ids:
            self.configure(peer_id, members)

    def url(self, peer_id: str, seen_from: str | None = None) -> str:
        return self._with_key_of(peer_id, self._network.url(peer_id, seen_from))

    def _with_key_of(self, peer_id: str, url: str) -> str:
        _, key = split_key(self.urls[peer_id])
        return with_key(url, key)

    @property
    def endpoints(self) -> list[str]:
        """The URLs of the current members."""
        return [self.urls[peer_id] for peer_id in self.members]

    # --- processes --------------------------------------------------------------------------------------------------

    def launch(self, peer_id: str) -> None:
        """Start a peer, unless it is running."""
        with self._lock:
            if not self._closed and self.process(peer_id) is None:
                env = self._environments.get(peer_id)
                module, *run = _COMMANDS[self.workload]
                if self.is_scrubbed and self.workload == "log":
                    run.append("--snapshots")
                main = ("-c", _MAIN_UNDER_FAKETIME.format(module=module)) if env else ("-m", module)
                self.command = (*PYTHON, *main, *run)
                super().launch(peer_id, "--log-level=info", prefix=self._network.prefix(peer_id), env=env)

    def process(self, peer_id: str) -> Process | None:
        """Return the process of a peer, or None if it is down. Raise ChaosError if it exited unexpectedly."""
        with self._lock:
            peer = self.running.get(peer_id)
            if peer is None or peer.poll() is None:
                return peer
            reason = self._may_exit.get(peer_id)
            if self._retire(peer_id) in _FAILED and reason is not None and peer.has_logged(reason):
                return None
            raise ChaosError(f"peer {peer_id} exited unexpectedly: {peer}")

    def alive(self) -> list[str]:
        return [peer_id for peer_id in self.ids if self.process(peer_id) is not None]

    def kill(self, peer_id: str) -> bool:
        """Kill a peer. Return whether it was still running."""
        with self._lock:
            if (peer := self.process(peer_id)) is None:
                return False
            if peer.close() != -signal.SIGKILL:
                # It exited before the signal. Check whether it was allowed to.
                self.process(peer_id)
                return False
            self._retire(peer_id)
            return True

    @contextlib.contextmanager
    def down(self, *peer_ids: str) -> Iterator[None]:
        """Kill peers, and keep other faults from starting any peer during the block."""
        with self._lock:
            for peer_id in peer_ids:
                self.kill(peer_id)
            yield

    def wipe(self, peer_id: str) -> None:
        """Kill a member and delete its data. Like a new machine, it gets the current peer list."""
        with self.down(peer_id):
            shutil.rmtree(self.data(peer_id))
            self.configure(peer_id, self.members)

    def stop_all(self) -> None:
        """Stop all peers with SIGTERM, and check that they exit cleanly."""
        # A removed peer may have just started, and not handle the signal yet.
        peers = {peer_id: self.running[peer_id].wait_ready() for peer_id in self.alive()}
        for peer in peers.values():
            peer.terminate()
        for peer_id, peer in peers.items():
            if self._retire(peer_id) != 0:
                raise ChaosError(f"peer {peer_id} failed to shut down: {peer}")

    @contextlib.contextmanager
    def may_exit(self, peer_id: str, message: str) -> Iterator[None]:
        """Allow a peer to exit, as after a disk failure, provided that it logs this message."""
        with self._lock:
            if peer_id in self._may_exit:
                raise ChaosError(f"two faults expect peer {peer_id} to exit")
            self._may_exit[peer_id] = message
        try:
            yield
        finally:
            with self._lock:
                # Check the peer while it is still allowed to exit.
                try:
                    self.process(peer_id)
                finally:
                    del self._may_exit[peer_id]

    def _retire(self, peer_id: str) -> int:
        """Wait for a peer to exit, check its log, and return its exit status."""
        peer = self.running.pop(peer_id)
        status = peer.finish()
        if peer.has_logged("the objects stay at their last state"):
            raise ChaosError(f"the replica of peer {peer_id} failed: {peer}")
        if peer.has_logged("replicas have diverged"):
            raise ChaosError(f"peer {peer_id} reported diverged replicas: {peer}")
        if self.is_scrubbed and any(map(peer.has_logged, ("scrub has found damage", "scrub could not finish"))):
            raise ChaosError(f"the scrub of peer {peer_id} raised a false alarm: {peer}")
        return status

    def keep_scrubbing(self) -> None:
        """Make each peer scrub continuously, and compact twice a second, until `seal`."""

        def repeat(peer_id: str, protocol: Any, pause: float, finished: list[str]) -> None:
            attempt = new_request_id()
            while not self._closed:
                time.sleep(_POLL_S)
                with contextlib.suppress(RequestError, ClosedError):
                    outcome, reason = self._client(peer_id).request(protocol, attempt, timeout=_PROBE_TIMEOUT_S)
                    if outcome and not reason:
                        finished.append(peer_id)
                    if outcome or reason:
                        attempt = new_request_id()
                        time.sleep(pause)

        for peer_id in self.ids:
            for job in ((Protocols.SCRUB, 0.0, self.scrubs), (Protocols.FORCE_SNAPSHOT, 0.5, self.compactions)):
                threading.Thread(target=repeat, args=(peer_id, *job), daemon=True).start()

    def seal(self) -> None:
        """Start no more peers, and save the logs of all processes."""
        with self._lock:
            self._closed = True
            for peer_id, processes in self.history.items():
                lines = [line for each in processes for line in (*each.log, f"--- exit status {each.poll()}")]
                (self.directory / f"{peer_id}.log").write_text("\n".join(lines))

    # --- peer status ------------------------------------------------------------------------------------------------

    def _client(self, peer_id: str) -> ZmqRaftPeerClient:
        url = self._with_key_of(peer_id, self._network.direct_url(peer_id))
        with self._clients_lock:
            if url not in self._clients:
                self._clients[url] = self.enter_context(ZmqRaftPeerClient(url, secret=SECRET, keys=self.admin_key))
            return self._clients[url]

    def status(self, peer_id: str) -> dict[str, Any] | None:
        """Return the status of a peer, or None if it does not respond."""
        try:
            (status,) = self._client(peer_id).request(Protocols.PEER_STATUS, timeout=_REQUEST_TIMEOUT_S)
        except RequestError:
            return None
        return status if status["id"] == peer_id else None

    def compared_count(self) -> int:
        """Return how many results the members have compared since they last started."""
        return sum(status["resultsCompared"] for status in map(self.status, self.members) if status is not None)

    def is_admitted(self, peer_id: str) -> bool:
        status = self.status(peer_id)
        return status is not None and status["admission"] is None

    def wait_admitted(self, until: float | Callable[[], float]) -> None:
        """Wait until each member has reported that it is admitted, and that the members are exactly `members`."""
        pending: dict[str, object] = dict.fromkeys(self.members)

        def have_reported() -> bool:
            for peer_id in list(pending):
                status = self.status(peer_id)
                pending[peer_id] = status and (status["admission"], set(dict(status["peers"])))
                if pending[peer_id] == (None, set(self.members)):
                    del pending[peer_id]
            return not pending

        try:
            wait_until(have_reported, until, f"the admission of {','.join(self.members)}")
        except ChaosError as error:
            raise ChaosError(f"{error}: {pending}") from None

    def log_info(self, peer_id: str, timeout: float = _PROBE_TIMEOUT_S) -> LogInfo | None:
        """Return the log info of a peer, or None if it does not respond."""
        try:
            return self._client(peer_id).request_log_info(timeout=timeout)
        except RequestError:
            return None

    def log_infos(self, peer_ids: list[str], timeout: float = _PROBE_TIMEOUT_S) -> dict[str, LogInfo | None]:
        """Return the log infos of several peers, requested concurrently."""
        infos = self._pool.map(self.log_info, peer_ids, [timeout] * len(peer_ids))
        return dict(zip(peer_ids, infos, strict=True))

    def leader(self) -> str | None:
        """Return the leader with the highest term, or None."""
        infos = self.log_infos(self.alive())
        leaders = [(info.term, peer_id) for peer_id, info in infos.items() if info is not None and info.is_leader]
        return max(leaders)[1] if leaders else None

    def wait_equal(self, min_index: int, until: float) -> int:
        """Wait until all members have applied the same log, up to at least ``min_index``. Return its last index."""
        seen: dict[str, LogInfo | None] = {}

        def are_equal() -> bool:
            nonlocal seen
            self.begin(*self.members)
            seen = self.log_infos(self.members, _REQUEST_TIMEOUT_S)
            states = {info and (info.last_index, info.commit_index, info.last_applied) for info in seen.values()}
            state = states.pop()
            return not states and state is not None and state[0] >= min_index and len(set(state)) == 1

        try:
            wait_until(are_equal, until, "equal logs")
        except ChaosError as error:
            raise ChaosError(f"{error}, with {min_index}: {seen}") from None
        info = seen[self.members[0]]
        assert info is not None
        return info.last_index

    def with_data(self) -> list[str]:
        """Return the peers that have a log."""
        return [peer_id for peer_id in self.ids if (self.data(peer_id) / "log").exists()]


class Clients:
    """The client processes, by name: two blocking ones and two with asyncio."""

    def __init__(self, network: Network, cluster: ChaosCluster, seed: int) -> None:
        kinds = (cluster.workload, f"asyncio {cluster.workload}")
        names = {f"{kind} {letter}": kind for kind in kinds for letter in "AB"}
        self._histories = [cluster.directory / f"history-{name.replace(' ', '-')}" for name in names]
        self._throttle = cluster.directory / "throttle"
        self.processes: dict[str, Process] = {}
        for node, (name, kind), history in zip(itertools.cycle(CLIENTS), names.items(), self._histories, strict=False):
            urls = [cluster.url(peer_id, seen_from=node) for peer_id in cluster.ids]
            command = [*network.prefix(node), *PYTHON, "-m", "chaos.client", kind, "--name", name, "--url", *urls]
            options = ["--secret", SECRET, "--history", str(history), "--seed", str(seed)]
            if cluster.writer_key is not None:
                options += ["--keys", str(cluster.writer_key)]
            self.processes[name] = cluster.enter_context(Process(*command, *options, "--throttle", self._throttle))

    def throttle(self, is_on: bool) -> None:
        """Reduce the load to a few operations per second and client, or restore it."""
        if is_on:
            self._throttle.touch()
        else:
            self._throttle.unlink(missing_ok=True)

    def check(self) -> None:
        """Raise ChaosError if a client has exited."""
        for name, process in self.processes.items():
            if process.poll() is not None:
                process.finish()
                raise ChaosError(f"client {name!r} exited unexpectedly: {process}")

    def stop(self) -> None:
        """Stop all clients, and check that they exit cleanly."""
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
            process.terminate()
        for name, process in self.processes.items():
            if process.finish() != 0:
                raise ChaosError(f"client {name!r} failed to shut down: {process}")

    def history(self) -> list[Operation]:
        """Return all operations so far."""
        return [each for path in self._histories if path.exists() for each in read_history(path)]
