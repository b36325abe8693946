"""Start, stop and watch the peers and clients of a run.

If a process ends although nothing was done to it, the run fails.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import zmqraft
from chaos.client import KINDS as CLIENT_KINDS
from chaos.history import read_history
from chaos.network import CLIENTS, Network
from support.command import WAIT_TIMEOUT_S, started_program, write_config
from support.process_cluster import SECRET, PeerProcess
from zmqraft.client import LogInfo, ZmqRaftPeerClient
from zmqraft.errors import RequestError
from zmqraft.protocol import LogEntry, Protocols
from zmqraft.server import FileLog
from zmqraft.testing.entries import read_all
from zmqraft.testing.histories import Operation

__all__ = ["ChaosError", "ChaosTimeoutError", "Clients", "Cluster", "wait_until"]

_POLL_S = 0.02
#: How long to wait for the answer of a peer that may be paused, and of one that should be healthy.
_ASK_S = 0.4
_ASK_LONG_S = 3.0
#: The exit status of a peer whose disk fails while it runs, and at its start.
_FAILED = (1, 2)
#: libfaketime also shifts the monotonic deadline of clock_nanosleep, so that time.sleep fails with EINVAL.
_MAIN_UNDER_FAKETIME = """
import runpy, select, time
time.sleep = lambda seconds: select.select([], [], [], seconds)
runpy.run_module("zmqraft", run_name="__main__")
"""
_TESTS = Path(__file__).parents[1]


class ChaosError(AssertionError):
    """The cluster has violated a promise, or a condition did not become true in time."""


class ChaosTimeoutError(ChaosError):
    """A condition did not become true in time."""


def wait_until(condition: Callable[[], object], until: float | Callable[[], float], what: str) -> None:
    """Wait until a condition holds. Raise ChaosTimeoutError after the time ``until`` of time.monotonic."""
    while not condition():
        if time.monotonic() > (until() if callable(until) else until):
            raise ChaosTimeoutError(f"in vain: {what}")
        time.sleep(_POLL_S)


def is_stopped(pid: int) -> bool:
    """Return whether SIGSTOP has stopped a process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "Tt"
    except FileNotFoundError:
        return False


class Cluster:
    """Peers with a key-value store, by their ids. ``environments`` loads libfaketime into some of them."""

    def __init__(
        self,
        directory: Path,
        network: Network,
        members: list[str],
        spares: list[str],
        environments: Mapping[str, Mapping[str, str]],
        stack: contextlib.ExitStack,
        *,
        index_file_capacity: int,
    ) -> None:
        self.members = list(members)
        self.spares = list(spares)
        self.directory = directory
        self._network = network
        self._environments = environments
        self._stack = stack
        self._lock = threading.RLock()
        self._closed = False
        self._running: dict[str, PeerProcess] = {}
        #: The peers that may end now because of their disk, with the message that they must log.
        self._may_end: dict[str, str] = {}
        self._said: list[str] = []
        #: A client for each machine, by its url.
        self._clients: dict[str, ZmqRaftPeerClient] = {}
        self._pool = stack.enter_context(ThreadPoolExecutor(16))
        self._index_file_capacity = index_file_capacity
        self._configs: dict[str, Path] = {}
        for peer_id in [*members, *spares]:
            self.configure(peer_id, members)
            url = network.direct_url(peer_id)
            self._clients[url] = stack.enter_context(ZmqRaftPeerClient(url, secret=SECRET))

    def configure(self, peer_id: str, listed: Sequence[str]) -> None:
        """Set the peer list for the next start of a peer."""
        own = self.directory / f"peer-{peer_id}"
        own.mkdir(exist_ok=True)
        written = write_config(
            own,
            [[each, self._network.url(each, seen_from=peer_id)] for each in listed],
            secret=SECRET,
            indexFileCapacity=self._index_file_capacity,
            router=None if peer_id in listed else {"bind": self._network.url(peer_id)},
        )
        # The peer may be reading its file just now.
        self._configs[peer_id] = written.replace(own / "peer.json")

    @property
    def urls(self) -> list[str]:
        """The urls of the members."""
        return [self._network.url(peer_id) for peer_id in self.members]

    def data(self, peer_id: str) -> Path:
        return self.directory / f"peer-{peer_id}" / "data" / peer_id

    # --- processes --------------------------------------------------------------------------------------------------

    def begin(self, *peer_ids: str) -> None:
        """Start those of these peers that are not running, without waiting for them."""
        with self._lock:
            for peer_id in peer_ids:
                if not self._closed and self.process(peer_id) is None:
                    environment = self._environments.get(peer_id)
                    main = ("-c", _MAIN_UNDER_FAKETIME) if environment else ("-m", "zmqraft")
                    arguments = ("kv", "run", "-c", str(self._configs[peer_id]), "--log-level=info", peer_id)
                    command = started_program(
                        [*self._network.prefix(peer_id), sys.executable, "-W", "error", *main, *arguments],
                        environment=environment,
                    )
                    self._running[peer_id] = PeerProcess(self._stack.enter_context(command))

    def process(self, peer_id: str) -> PeerProcess | None:
        """Return the process of a peer, or None if it does not run.

        Raise ChaosError if it has ended without a reason.
        """
        with self._lock:
            peer = self._running.get(peer_id)
            if peer is None or peer.process.poll() is None:
                return peer
            del self._running[peer_id]
            status = peer.end(None)
            self._keep(peer_id, peer)
            reason = self._may_end.get(peer_id)
            if reason is not None and status in _FAILED and peer.has_said(reason):
                return None
            raise ChaosError(f"peer {peer_id} has ended with {status}: {''.join(peer.said[-20:])}")

    def running(self) -> list[str]:
        return [peer_id for peer_id in self._configs if self.process(peer_id) is not None]

    def kill(self, peer_id: str) -> bool:
        """Kill a peer. Return whether it was still running."""
        with self._lock:
            peer = self.process(peer_id)
            if peer is None:
                return False
            del self._running[peer_id]
            status = peer.end(signal.SIGKILL)
            self._keep(peer_id, peer)
            if status != -signal.SIGKILL:
                # It ended before the signal. Check whether it had a reason.
                self._running[peer_id] = peer
                self.process(peer_id)
            return status == -signal.SIGKILL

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
        """Stop all peers with SIGTERM, and check that they end without an error."""
        with self._lock:
            peers = {peer_id: self._running.pop(peer_id) for peer_id in self.running()}
        for peer in peers.values():
            # A removed peer may have started just now, before it handles the signal.
            peer.wait_ready()
        for peer in peers.values():
            peer.process.send_signal(signal.SIGTERM)
        for peer_id, peer in peers.items():
            status = peer.end(None)
            self._keep(peer_id, peer)
            if status != 0:
                raise ChaosError(f"peer {peer_id} was asked to end, and has with {status}: {''.join(peer.said[-20:])}")

    @contextlib.contextmanager
    def may_end(self, peer_id: str, saying: str) -> Iterator[None]:
        """Let a peer end by itself, as after a failure of its disk, if it logs this message."""
        with self._lock:
            if peer_id in self._may_end:
                raise ChaosError(f"two reasons for peer {peer_id} to end")
            self._may_end[peer_id] = saying
        try:
            yield
        finally:
            with self._lock:
                # Check the peer while it still has a reason to end.
                try:
                    self.process(peer_id)
                finally:
                    del self._may_end[peer_id]

    def _keep(self, peer_id: str, peer: PeerProcess) -> None:
        with (self.directory / f"peer-{peer_id}" / "said").open("a") as file:
            file.writelines([*peer.said, f"--- ended with {peer.process.returncode}\n"])
        if not self._closed and peer.has_said("the objects cannot be used"):
            raise ChaosError(f"the store of peer {peer_id} has failed: {''.join(peer.said[-20:])}")

    def close(self) -> None:
        """Start no more peers, and save the logs of the running ones."""
        with self._lock:
            self._closed = True
            for peer_id, peer in self._running.items():
                self._keep(peer_id, peer)

    # --- what they say ----------------------------------------------------------------------------------------------

    def _client(self, peer_id: str) -> ZmqRaftPeerClient:
        return self._clients[self._network.direct_url(peer_id)]

    def status(self, peer_id: str) -> dict[str, Any] | None:
        """Return the status of a peer, or None if it does not respond."""
        try:
            (status,) = self._client(peer_id).request(Protocols.PEER_STATUS, timeout=_ASK_LONG_S)
        except RequestError:
            return None
        return status if status["id"] == peer_id else None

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

    def log_info(self, peer_id: str, timeout: float = _ASK_S) -> LogInfo | None:
        """Return the log info of a peer, or None if it does not answer."""
        try:
            return self._client(peer_id).request_log_info(timeout=timeout)
        except RequestError:
            return None

    def log_infos(self, peer_ids: list[str], timeout: float = _ASK_S) -> dict[str, LogInfo | None]:
        """Return the log infos of several peers, which are asked at the same time."""
        infos = self._pool.map(self.log_info, peer_ids, [timeout] * len(peer_ids))
        return dict(zip(peer_ids, infos, strict=True))

    def leader(self) -> str | None:
        """Return the peer that claims to lead in the highest term, or None."""
        infos = self.log_infos(list(self.running()))
        leaders = [(info.term, peer_id) for peer_id, info in infos.items() if info is not None and info.is_leader]
        return max(leaders)[1] if leaders else None

    def wait_equal(self, least_index: int, until: float) -> int:
        """Wait until all members have applied the same log, which reaches ``least_index``. Return its last index."""
        seen: dict[str, LogInfo | None] = {}

        def are_equal() -> bool:
            nonlocal seen
            self.begin(*self.members)
            seen = self.log_infos(self.members, _ASK_LONG_S)
            states = {info and (info.last_index, info.commit_index, info.last_applied) for info in seen.values()}
            state = states.pop()
            return not states and state is not None and state[0] >= least_index and len(set(state)) == 1

        try:
            wait_until(are_equal, until, "equal logs")
        except ChaosError as error:
            raise ChaosError(f"{error}, with {least_index}: {seen}") from None
        info = seen[self.members[0]]
        assert info is not None
        return info.last_index

    def with_data(self) -> list[str]:
        """Return the peers that have a log."""
        return [peer_id for peer_id in self._configs if (self.data(peer_id) / "log").exists()]

    def entries(self, peer_id: str) -> list[LogEntry]:
        """Return all entries of a stopped peer."""
        data = self.data(peer_id)
        with contextlib.closing(FileLog.open(data / "log", data / "snap")) as log:
            return read_all(log, 1 << 20)


class Clients:
    """The processes of the clients, by their kinds."""

    def __init__(
        self, directory: Path, network: Network, cluster: Cluster, seed: int, stack: contextlib.ExitStack
    ) -> None:
        self._histories = {kind: directory / f"history-{kind.replace(' ', '-')}" for kind in CLIENT_KINDS}
        self._processes = {}
        for node, (kind, history) in zip(itertools.cycle(CLIENTS), self._histories.items(), strict=False):
            urls = [network.url(peer_id, seen_from=node) for peer_id in [*cluster.members, *cluster.spares]]
            command = [sys.executable, "-W", "error", "-m", "chaos.client", kind, "--url", *urls, "--secret", SECRET]
            command += ["--history", str(history), "--seed", str(seed)]
            self._processes[kind] = stack.enter_context(
                started_program([*network.prefix(node), *command], environment=program_environment())
            )

    @property
    def kinds(self) -> list[str]:
        return list(self._processes)

    def pid(self, kind: str) -> int:
        self.check()
        return self._processes[kind].pid

    def check(self) -> None:
        """Raise ChaosError if a client has ended."""
        for kind, process in self._processes.items():
            if process.poll() is not None:
                assert process.stderr is not None
                raise ChaosError(f"client {kind!r} has ended: {process.stderr.read().decode()}")

    def signal(self, kind: str, number: signal.Signals) -> None:
        self._processes[kind].send_signal(number)

    def stop(self) -> None:
        """Stop all clients, and wait until they have ended."""
        for process in self._processes.values():
            process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGTERM)
        for kind, process in self._processes.items():
            _, said = process.communicate(timeout=WAIT_TIMEOUT_S)
            if process.returncode != 0:
                raise ChaosError(f"client {kind!r} has ended with {process.returncode}: {said.decode()}")

    def history(self) -> list[Operation]:
        """Return all operations so far."""
        return [each for path in self._histories.values() if path.exists() for each in read_history(path)]


def program_environment() -> dict[str, str]:
    """Return the environment for Python processes that import this package and the tested zmqraft."""
    return {"PYTHONPATH": os.pathsep.join([str(_TESTS), str(Path(zmqraft.__file__).parents[1])])}
