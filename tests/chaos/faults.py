"""Inject each kind of fault into real processes, and undo it.

Each fault runs in its own thread. It lasts for its duration, and until it has taken effect. If it cannot, it
raises ChaosError, so a run never passes without its faults.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

from chaos.cluster import ChaosCluster, ChaosError, Clients, is_stopped, wait_until
from chaos.network import CLIENTS, Cut, Network
from chaos.schedule import Fault, log_uniform
from support.clusters.process_cluster import SECRET
from support.missing import missing_for_loop, missing_for_strace
from support.network.namespaces import Route
from support.process import Process, run_process
from zmqraft import RequestExpiredError, RequestTimeoutError
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import ConfigUpdateInProgressError, ConfigUpdateRefusedError
from zmqraft.protocol import new_request_id

#: How long after its scheduled end a fault may take to have an effect. Later faults are delayed.
_EFFECT_TIMEOUT_S = 60.0
_POLL_S = 0.02
#: How often to list connections, which starts a process on each node.
_CONNECTIONS_S = 0.3
#: How long a network fault waits for traffic that it can affect.
_TRAFFIC_S = 2.0
#: The range of clock steps: from a second to more than the lifetime of request ids.
_STEP_S = (1.0, 9 * 3600.0)
#: The timeout after which a membership change is retried.
_CHANGE_S = 3.0
#: The range of limited bandwidths: from far less than the clients need to more than that.
_RATE_KBIT = (200, 10_000)
#: A cluster of this size loses a member before its peer list grows.
_SIZE_MAX = 5
_NAMESPACE_KINDS = ("swapped addresses", "forgotten connections", "resolver outage", "limited bandwidth")
_FAKETIME = "/usr/lib/*/faketime/libfaketimeMT.so.1"


def missing_for(kind: str, *, namespaces: bool) -> str | None:
    """Return reason this machine does not support a kind of fault, or None if it does."""
    if kind in ("slow disk", "failing sync"):
        return missing_for_strace() or _missing_for_attaching()
    if kind == "full disk":
        return missing_for_loop() if namespaces else "it needs a mount namespace"
    if kind == "clock step":
        return _missing_for_clock()
    if kind in _NAMESPACE_KINDS and not namespaces:
        return "it needs a network namespace for each peer"
    if kind in ("membership change", "edited peer list") and not namespaces:
        return "a configuration entry has one URL per member, but proxies need one per link"
    return None


def _missing_for_attaching() -> str | None:
    with Process("sleep", "60") as process:
        try:
            with Tracer(process.pid, ["-e", "trace=fdatasync"], Path(os.devnull)):
                return None
        except ChaosError as error:
            return f"strace cannot attach to a process: {error}"


# --- clocks ---------------------------------------------------------------------------------------------------------


def _faketime_library() -> Path | None:
    return next(iter(sorted(Path("/").glob(_FAKETIME[1:]))), None)


def clock_environment(file: Path) -> dict[str, str]:
    """Return an environment in which the wall clock, and no other clock, is shifted by the offset in a file."""
    return {
        "LD_PRELOAD": str(_faketime_library()),
        "FAKETIME_TIMESTAMP_FILE": str(file),
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_CACHE_DURATION": "1",
    }


class Clock:
    """The file with the offset of a clock. Its access time shows whether a process has read it."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.set(0)

    def set(self, seconds: float) -> None:
        new = self.file.with_suffix(".new")
        new.write_text(f"{seconds:+.3f}\n")
        # With an old access time, the next read is recorded, unless the file system never does that.
        os.utime(new, (0, time.time()))
        new.replace(self.file)

    def was_read(self) -> bool:
        return self.file.stat().st_atime > 0


def _missing_for_clock() -> str | None:
    if _faketime_library() is None:
        return "libfaketime is not installed (apt-get install faketime)"
    with tempfile.TemporaryDirectory() as directory:
        clock = Clock(Path(directory) / "clock")
        clock.set(5000)
        result = run_process(sys.executable, "-c", "import time; print(time.time())", env=clock_environment(clock.file))
        if result.returncode != 0 or not 4000 < float(result.stdout) - time.time() < 6000:
            return f"libfaketime does not work here: {result.stderr.strip()[:200]}"
        return None if clock.was_read() else "the file system does not record access times"


# --- system calls ---------------------------------------------------------------------------------------------------


class Tracer(Process):
    """strace, attached to a running process until the end of ``with``.

    It must be killed, not terminated: if the traced process is killed during a delay, strace waits for it forever and
    ignores SIGTERM, and the process cannot exit before strace does.
    """

    def __init__(self, pid: int, options: Sequence[str], output: Path) -> None:
        super().__init__("strace", "-f", "-p", str(pid), *options, "-e", "signal=none", "-o", output)
        self._output = output
        if "attached" not in (line := self.wait_until(lambda: self.log, "a message")[0]):
            self.close()
            raise ChaosError(line)

    @property
    def is_attached(self) -> bool:
        """Whether the traced process still exists."""
        return self.poll() is None

    def injected(self) -> int:
        """Return how many calls were delayed or made to fail."""
        text = self._output.read_text()
        return text.count("(DELAYED)") + text.count("(INJECTED)")


# --- partitions -----------------------------------------------------------------------------------------------------


def partition(random: Random, peers: Sequence[str], leader: str | None) -> tuple[str, set[Route]]:
    """Return a description of a partition, and the links that it cuts. Clients may reach one side or both."""
    shuffled = random.sample(list(peers), len(peers))
    if leader in shuffled and random.random() < 0.7:
        shuffled.remove(leader)
        shuffled.insert(0, leader)
    first, *others = shuffled
    shape = random.choice(
        [
            "isolated peer",
            "half",
            "bridge",
            "ring",
            "no inbound",
            "no outbound",
            "one way",
            "all isolated",
            "isolated clients",
        ]
    )
    routes: set[Route] = set()
    if shape == "isolated peer":
        routes = _between([first], others)
    elif shape == "half":
        routes = _between(shuffled[: len(peers) // 2], shuffled[len(peers) // 2 :])
    elif shape == "bridge" or (shape == "ring" and len(peers) < 4):
        # The last peer reaches both sides, and the leader is on one of them.
        shape = "bridge"
        *apart, _ = shuffled
        routes = _between(apart[: len(apart) // 2], apart[len(apart) // 2 :])
    elif shape == "ring":
        count = len(shuffled)
        near = {
            (shuffled[position], shuffled[(position + step) % count]) for position in range(count) for step in (1, -1)
        }
        routes = set(itertools.permutations(shuffled, 2)) - near
    elif shape == "no inbound":
        routes = {(other, first) for other in others}
    elif shape == "no outbound":
        routes = {(first, other) for other in others}
    elif shape == "one way":
        # One end must be the leader, since followers send each other nothing.
        one = leader if leader is not None and leader in peers else first
        route = (one, next(peer for peer in shuffled if peer != one))
        routes = {random.choice((route, route[::-1]))}
    elif shape == "all isolated":
        routes = set(itertools.permutations(shuffled, 2))
    else:
        away = random.choice((CLIENTS, CLIENTS[:1], CLIENTS[1:]))
        return f"isolated clients: {first}, {','.join(away)}", _between([first], away)
    description = f"{shape}: {','.join(shuffled)}"
    if shape in ("isolated peer", "half"):
        count = 1 if shape == "isolated peer" else len(peers) // 2
        for node in CLIENTS:
            # The client reaches one side, the other, or both.
            apart = random.choice((shuffled[:count], shuffled[count:], []))
            routes |= _between([node], apart)
            description += f"; {node} without {','.join(apart) or '-'}"
    return description, routes


def _between(some: Sequence[str], others: Sequence[str]) -> set[Route]:
    routes = set(itertools.product(some, others))
    return routes | {(target, source) for source, target in routes}


# --- injection ------------------------------------------------------------------------------------------------------


class FaultInjector:
    """Injects the faults of a run. ``record`` is called with a description of each."""

    def __init__(
        self,
        cluster: ChaosCluster,
        clients: Clients,
        network: Network,
        disks: dict[str, Path],
        clocks: dict[str, Clock],
        record: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._clients = clients
        self._network = network
        self._disks = disks
        self._clocks = clocks
        self._record = record
        #: The deadline by which the current faults must have taken effect.
        self._effect_deadline = 0.0
        #: The peer that is being removed.
        self._leaving: str | None = None
        #: The peers whose keys every member is known to have.
        self._known_to_all = set(cluster.members)
        #: FaultInjector that exclude others of the same kind on the same target: (kind, target).
        self._reserved: set[tuple[str, str]] = set()
        self._reserving = threading.Lock()
        self._traces = itertools.count()
        self._next_spare = iter(list(cluster.spares))
        self._injectors = {
            "kill": self._kill,
            "minority kill": self._kill,
            "cluster kill": self._kill,
            "pause": self._pause,
            "partition": self._partition,
            "slow disk": self._slow_disk,
            "failing sync": self._failing_sync,
            "full disk": self._full_disk,
            "missing log": self._missing_log,
            "clock step": self._clock_step,
            "membership change": self._change_members,
            "paused client": self._pause_client,
            "wiped disk": self._wipe_disk,
            "edited peer list": self._edit_peer_list,
            "swapped addresses": self._swap_addresses,
            "forgotten connections": self._forget_connections,
            "resolver outage": self._resolver_outage,
            "limited bandwidth": self._limit_bandwidth,
        }

    def inject(self, fault: Fault) -> None:
        """Inject a fault now, and return when it is over. Raise ChaosError if it has no effect."""
        end = time.monotonic() + fault.duration
        self._effect_deadline = max(self._effect_deadline, end + _EFFECT_TIMEOUT_S)
        self._injectors[fault.kind](fault, Random(fault.number), end)

    # --- targets ----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _reserve(self, kind: str, candidates: Callable[[], Sequence[str]], random: Random) -> Iterator[str]:
        """Wait for a target that has no other fault of this kind, and reserve it."""
        while True:
            found = list(candidates())
            with self._reserving:
                free = [each for each in found if (kind, each) not in self._reserved]
                if free:
                    chosen = random.choice(free)
                    self._reserved.add((kind, chosen))
                    break
            self._back_off(f"a target for a {kind}")
        try:
            yield chosen
        finally:
            with self._reserving:
                self._reserved.remove((kind, chosen))

    @contextlib.contextmanager
    def _exclusive(self, kind: str) -> Iterator[None]:
        """Wait until the cluster has no other fault of this kind. The wait does not count toward the timeout."""
        with self._reserve(kind, lambda: [""], Random(0)):
            self._restart_timeout()
            yield

    def _leader_or_any(self, random: Random, *, members_only: bool = False) -> Callable[[], list[str]]:
        """Return a function that lists candidates: the leader with probability 0.5, otherwise all running peers."""
        prefers_leader = random.random() < 0.5

        def candidates() -> list[str]:
            found = self._cluster.alive()
            if members_only:
                # A peer that is not a member, or is being removed, does not write.
                found = [each for each in found if each in self._cluster.members and each != self._leaving]
            leader = self._cluster.leader() if prefers_leader else None
            return [leader] if leader in found else found

        return candidates

    # --- processes --------------------------------------------------------------------------------------------------

    def _kill(self, fault: Fault, random: Random, end: float) -> None:
        candidates = self._leader_or_any(random)
        killed: list[str] = []
        while not killed:
            running = self._cluster.alive()
            count = {"kill": 1, "minority kill": (len(self._cluster.members) - 1) // 2}.get(fault.kind, len(running))
            chosen = [random.choice(found)] if (found := candidates()) else []
            rest = [peer_id for peer_id in random.sample(running, len(running)) if peer_id not in chosen]
            killed = [peer_id for peer_id in (chosen + rest)[:count] if self._cluster.kill(peer_id)]
            self._back_off("a peer to kill")
        self._record(f"killed {', '.join(killed)}")
        _sleep_until(end)
        self._cluster.begin(*killed)
        self._record(f"started {', '.join(killed)}")

    def _restart(self, peer_id: str) -> None:
        """Kill and start a peer, unless another fault keeps it down."""
        if self._cluster.kill(peer_id):
            self._cluster.begin(peer_id)

    def _pause(self, fault: Fault, random: Random, end: float) -> None:
        with self._reserve(fault.kind, self._leader_or_any(random), random) as peer_id:
            process = self._running_process(peer_id)
            process.send_signal(signal.SIGSTOP)
            while not is_stopped(process.pid):
                self._check_deadline(f"{peer_id} to be paused")
                if process.poll() is not None:
                    # Another fault has killed the peer at the same moment.
                    process = self._running_process(peer_id)
                    process.send_signal(signal.SIGSTOP)
                time.sleep(_POLL_S)
            self._record(f"paused {peer_id}")
            _sleep_until(end)
            process.send_signal(signal.SIGCONT)
            self._record(f"resumed {peer_id}")

    def _pause_client(self, fault: Fault, random: Random, end: float) -> None:
        with self._reserve(fault.kind, lambda: list(self._clients.processes), random) as kind:
            process = self._clients.processes[kind]
            process.send_signal(signal.SIGSTOP)
            self._wait(lambda: is_stopped(process.pid), "a client to be paused")
            self._record(f"paused the {kind} clients")
            _sleep_until(end)
            process.send_signal(signal.SIGCONT)

    def _running_process(self, peer_id: str) -> Process:
        """Return the process of a peer. Wait for it if another fault has taken it down."""
        while (process := self._cluster.process(peer_id)) is None:
            self._back_off(f"peer {peer_id} to restart")
        return process

    # --- the network ------------------------------------------------------------------------------------------------

    def _partition(self, fault: Fault, random: Random, end: float) -> None:
        while True:
            description, routes = partition(random, self._cluster.members, self._cluster.leader())
            # Followers exchange few messages. If a partition blocks nothing, try another one.
            if self._hold(self._network.block(routes), f"partition, {description}", end):
                return

    def _hold(self, cut: Cut, description: str, end: float) -> bool:
        """Keep a cut until ``end``, and lift it. Return whether it blocked any traffic."""
        try:
            self._check_deadline("any traffic to be stopped")
            self._record(description)
            has_stopped = _has_effect(cut.stopped, end)
            self._record(f"end of {description}: stopped {cut.stopped()}")
            return has_stopped
        finally:
            cut.lift()

    def _swap_addresses(self, fault: Fault, random: Random, end: float) -> None:
        """Swap the machines of two members. The record of one is stale, so its connections lead to the other."""
        with self._exclusive(fault.kind):
            while not self._misroute(*random.sample(self._cluster.members, 2), end):
                self._check_deadline("a misrouted connection")

    def _misroute(self, moved: str, stale: str, end: float) -> bool:
        """Return whether a peer has followed the stale record. None does if another fault removes that member."""
        network, resolver = self._network, self._network.resolver
        misled = [node for node in resolver.records if node not in (moved, stale)]
        with self._cluster.down(moved, stale):
            resolver.served.clear()
            resolver.overrides.update({(node, stale): network.address(stale) for node in misled})
            network.swap(moved, stale)
        self._record(f"{moved} and {stale} swapped addresses, and the record of {stale} is stale")
        self._cluster.begin(moved, stale)
        # A retry kills two peers again, so a slow start must not count toward its timeout.
        self._wait(lambda: self._cluster.status(moved), f"{moved} to start at its new address")
        is_misrouted = False
        # During a resolver outage, peers connect to their cached addresses, and may then never need another lookup.
        retry_at = time.monotonic() + 10
        while not is_misrouted and stale in self._cluster.members and time.monotonic() < retry_at:
            self._check_deadline(f"a peer to resolve the stale record and connect to {moved}")
            time.sleep(_CONNECTIONS_S)
            peers = [node for node in misled if node not in CLIENTS and resolver.served[node, stale]]
            if self._cluster.has_keys:
                # The handshake with the wrong peer fails at once, so the connection is too brief to be listed.
                is_misrouted = bool(peers)
            else:
                is_misrouted = any(each.target == moved for each in network.connections(*peers))
        _sleep_until(end)
        resolver.overrides.clear()
        self._record(f"the record of {stale} is correct again")
        return is_misrouted

    def _forget_connections(self, fault: Fault, random: Random, end: float) -> None:
        """Silently drop the established connections of one peer, or all of them."""
        while True:
            nodes = [*self._cluster.members, *CLIENTS]
            behind = random.choice((nodes, [self._cluster.leader()], [random.choice(nodes)]))
            dead = [each for each in self._network.connections(*nodes) if {each.source, each.target} & set(behind)]
            if not dead:
                self._check_deadline("a connection to forget")
                time.sleep(_CONNECTIONS_S)
            elif self._hold(self._network.forget(dead), f"firewall forgets {len(dead)} connections of {behind}", end):
                return

    def _resolver_outage(self, fault: Fault, random: Random, end: float) -> None:
        """Drop the DNS queries of all peers, and restart one, since established connections need no lookups."""
        resolver = self._network.resolver
        peers = [node for node in resolver.records if node not in CLIENTS]
        before = resolver.dropped.copy()
        with resolver.outage([*peers, *CLIENTS[: random.randint(0, len(CLIENTS))]]):
            peer_id = random.choice(self._cluster.members)
            self._record(f"resolver outage, with a restart of {peer_id}")
            self._restart(peer_id)
            self._wait(lambda: any(resolver.dropped[node] > before[node] for node in peers), "a dropped DNS query")
            _sleep_until(end)
        self._record("resolver outage ends")

    def _limit_bandwidth(self, fault: Fault, random: Random, end: float) -> None:
        rate_kbit = int(log_uniform(random, *_RATE_KBIT))
        candidates = self._leader_or_any(random, members_only=True)
        # A machine can have only one limit, and peers move between machines.
        with self._exclusive(fault.kind):
            while True:
                peer_id = random.choice(candidates() or self._cluster.members)
                with self._network.limited(peer_id, rate_kbit) as has_throttled:
                    self._record(f"bandwidth of {peer_id}: {rate_kbit} kbit/s")
                    if _has_effect(has_throttled, end):
                        break
                self._check_deadline("a packet to be throttled")
                rate_kbit = max(_RATE_KBIT[0] // 4, rate_kbit // 4)
        self._record(f"bandwidth of {peer_id} is unlimited again")

    # --- disks ------------------------------------------------------------------------------------------------------

    def _slow_disk(self, fault: Fault, random: Random, end: float) -> None:
        delay_ms = int(log_uniform(random, 10, 1000))
        options = ["-e", "trace=fdatasync", "-e", f"inject=fdatasync:delay_enter={delay_ms}ms"]
        with self._reserve("trace", self._leader_or_any(random, members_only=True), random) as peer_id:
            self._record(f"slow disk of {peer_id}: {delay_ms} ms")
            delayed = 0
            while time.monotonic() < end or not delayed:
                with self._traced(peer_id, options) as tracer:
                    while tracer.is_attached and (time.monotonic() < end or not tracer.injected()):
                        self._back_off(f"a sync of {peer_id} to be slow")
                    delayed += tracer.injected()
            self._record(f"disk of {peer_id} is fast again: {delayed} syncs were slow")

    def _failing_sync(self, fault: Fault, random: Random, end: float) -> None:
        options = [
            "-e",
            "trace=fdatasync,fsync",
            "-e",
            f"inject=fdatasync,fsync:error=EIO:when={random.randint(1, 5)}+",
        ]
        with self._reserve("trace", self._leader_or_any(random, members_only=True), random) as peer_id:
            # A full disk would also stop the peer, so they exclude each other.
            with self._reserve("end", lambda: [peer_id], random), self._cluster.may_exit(peer_id, "Input/output error"):
                while True:
                    process = self._running_process(peer_id)
                    with self._traced(peer_id, options) as tracer:
                        while tracer.is_attached and self._cluster.process(peer_id) is not None:
                            self._back_off(f"a sync of {peer_id} to fail")
                        if tracer.injected():
                            break
                # Another fault may have killed the peer first, and may even have started it again.
                self._wait(lambda: self._cluster.process(peer_id) is not process, f"{peer_id} to exit")
            self._record(f"a sync of {peer_id} has failed")
            _sleep_until(end)
            self._cluster.begin(peer_id)

    def _has_exited(self, peer_id: str) -> bool:
        return self._cluster.process(peer_id) is None

    def _traced(self, peer_id: str, options: Sequence[str]) -> Tracer:
        while True:
            process = self._running_process(peer_id)
            try:
                return Tracer(process.pid, options, self._cluster.directory / f"strace-{next(self._traces)}")
            except ChaosError:
                # The peer has just been killed.
                self._back_off(f"{peer_id} to be traced")

    def _full_disk(self, fault: Fault, random: Random, end: float) -> None:
        peer_id = fault.victim or ""
        ballast = self._disks[peer_id] / "ballast"
        with self._reserve("end", lambda: [peer_id], random):
            _fill(ballast)
            self._record(f"full disk of {peer_id}")
            try:
                self._wait(lambda: self._is_disk_full(peer_id), f"{peer_id} to notice its full disk")
                _sleep_until(end)
            finally:
                ballast.unlink()
            self._wait(
                lambda: self._is_disk_full(peer_id) is False, f"{peer_id} to notice that its disk has free space"
            )
        self._record(f"disk of {peer_id} has free space again")

    def _is_disk_full(self, peer_id: str) -> bool | None:
        """Return whether a peer's last message about free space reports a full disk, or None if it is down."""
        if (process := self._cluster.process(peer_id)) is None:
            return None
        pattern = r"disk is (nearly )?full|space (is available )?again"
        reports = [match[0] for line in process.log if (match := re.search(pattern, line))]
        return bool(reports) and reports[-1].endswith("full")

    def _missing_log(self, fault: Fault, random: Random, end: float) -> None:
        """Move the log of a running peer away, and put it back later. The peer must not run without it."""
        with self._reserve("end", self._leader_or_any(random, members_only=True), random) as peer_id:
            log = self._cluster.data(peer_id) / "log"
            aside = log.with_name("log-moved")
            # A new member may start again with an empty log, until it is admitted.
            self._wait(lambda: self._cluster.is_admitted(peer_id), f"the admission of {peer_id}")
            with self._cluster.may_exit(peer_id, str(log)):
                self._running_process(peer_id)
                log.rename(aside)
                self._record(f"moved the log of {peer_id} away")
                self._wait(lambda: self._has_exited(peer_id), f"{peer_id} to exit")
                _sleep_until(end)
                self._cluster.begin(peer_id)
                self._wait(lambda: self._has_exited(peer_id), f"{peer_id} to refuse to start")
                # The peer may just have started a new file. It has acknowledged nothing in that.
                shutil.rmtree(log, ignore_errors=True)
                aside.rename(log)
            self._cluster.begin(peer_id)
            self._record(f"{peer_id} has its log again")

    def _wipe_disk(self, fault: Fault, random: Random, end: float) -> None:
        """Restart a member without its data, and wait until it has recovered.

        Recovery needs a leader among the others, so they must all be admitted, and the members must not change.
        """
        cluster, preferred = self._cluster, self._leader_or_any(random, members_only=True)

        def candidates() -> list[str]:
            return sorted(set(preferred()) - set(self._disks) or set(cluster.members) - set(self._disks))

        with self._exclusive("membership change"):
            cluster.wait_admitted(self._deadline)
            with self._reserve("end", candidates, random) as peer_id:
                cluster.wipe(peer_id)
                self._record(f"wiped the disk of {peer_id}")
                _sleep_until(end)
                cluster.begin(peer_id)
                self._restart_timeout()
                cluster.wait_admitted(self._deadline)
        self._record(f"{peer_id} has recovered")

    # --- clocks -----------------------------------------------------------------------------------------------------

    def _clock_step(self, fault: Fault, random: Random, end: float) -> None:
        seconds = random.choice((1, -1)) * log_uniform(random, *_STEP_S)
        with self._reserve(fault.kind, lambda: [fault.victim or ""], random) as peer_id:
            clock = self._clocks[peer_id]
            clock.set(seconds)
            self._record(f"clock of {peer_id}: {seconds:+.1f} s")
            try:
                _sleep_until(end)
                self._wait(clock.was_read, f"{peer_id} to read its clock")
            finally:
                clock.set(0)
            self._record(f"clock of {peer_id} is correct again")

    # --- members ----------------------------------------------------------------------------------------------------

    def _change_members(self, fault: Fault, random: Random, end: float) -> None:
        """Add, remove or replace a member. There is only one change at a time."""
        with self._exclusive("membership change"):
            is_small = len(self._cluster.members) <= 3
            what = random.choice(["add", "replace"] if is_small else ["remove", "remove", "replace"])
            removed = [] if what == "add" else self._reserve_for_removal(random, self._cluster.members)
            self._replace(removed, [] if what == "remove" and removed else [next(self._next_spare)])

    def _replace(self, removed: list[str], added: list[str]) -> None:
        """Change the members but not the peer lists, so a faulty leader could add a removed member again."""
        members = self._cluster.members
        new = [peer_id for peer_id in members if peer_id not in removed] + added
        self._keep_majority_known(new)
        for peer_id in added:
            self._cluster.configure(peer_id, members)
            self._cluster.begin(peer_id)
        self._record(f"removing {','.join(removed) or '-'}, adding {','.join(added) or '-'}")
        self._update_members(new)
        self._cluster.members, self._leaving = new, None
        self._record(f"members are {','.join(new)}")

    def _keep_majority_known(self, new_members: list[str]) -> None:
        """Wait until every member has the keys of a majority of the new members, so that one can tell it the others.

        Otherwise it could need an operator: see "After a missed membership change" in docs/security.md.
        """
        if self._cluster.has_keys and 2 * len(self._known_to_all.intersection(new_members)) <= len(new_members):
            self._cluster.wait_admitted(self._deadline)
            self._known_to_all = set(self._cluster.members)
            self._restart_timeout()

    def _edit_peer_list(self, fault: Fault, random: Random, end: float) -> None:
        """Add a peer to all peer lists in a rolling restart, and wait until the leader has made it a member."""
        cluster = self._cluster
        with self._exclusive("membership change"):
            if len(cluster.members) >= _SIZE_MAX and (removed := self._reserve_for_removal(random, cluster.members)):
                self._replace(removed, [])
            added = next(self._next_spare)
            listed = [*cluster.members, added]
            self._record(f"peer lists are edited to {','.join(listed)}")
            for peer_id in random.sample(listed, len(listed)):
                cluster.configure(peer_id, listed)
                if peer_id == added:
                    cluster.begin(peer_id)
                else:
                    self._restart(peer_id)
                time.sleep(fault.duration / len(listed))
            cluster.members = listed
            cluster.wait_admitted(self._deadline)
            self._record(f"members are {','.join(listed)}")

    def _reserve_for_removal(self, random: Random, members: list[str]) -> list[str]:
        """Reserve a member to remove, perhaps the leader, and return it in a list.

        The list is empty if the disks of all members have faults. A removed peer writes nothing, so its fault would
        have no effect.
        """
        leader = self._cluster.leader()
        with self._reserving:
            busy = {peer_id for kind, peer_id in self._reserved if kind in ("trace", "end")} | set(self._disks)
            free = [peer_id for peer_id in members if peer_id not in busy]
            if free:
                self._leaving = leader if leader in free and random.random() < 0.5 else random.choice(free)
        return [self._leaving] if self._leaving is not None else []

    def _update_members(self, members: list[str]) -> None:
        peers = [(peer_id, self._cluster.url(peer_id)) for peer_id in members]
        request_id = new_request_id()
        with ZmqRaftClient(self._cluster.endpoints, secret=SECRET, keys=self._cluster.admin_key) as client:
            while True:
                self._check_deadline("the membership change")
                try:
                    client.request_config_update(request_id, peers, timeout=_CHANGE_S)
                    return
                except RequestTimeoutError:
                    continue
                except ConfigUpdateInProgressError:
                    time.sleep(_POLL_S)
                except RequestExpiredError:
                    # The leader's clock is wrong. An earlier request may have succeeded, or still be in progress.
                    request_id = new_request_id()
                    time.sleep(_POLL_S)
                except ConfigUpdateRefusedError as error:
                    if "no change" in error.reason:
                        return
                    # Other faults can keep a new peer from copying the log.
                    if "a quorum would need" not in error.reason:
                        raise

    def _restart_timeout(self) -> None:
        self._effect_deadline = max(self._effect_deadline, time.monotonic() + _EFFECT_TIMEOUT_S)

    def _deadline(self) -> float:
        return self._effect_deadline

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(condition, self._deadline, what)

    def _check_deadline(self, what: str) -> None:
        if time.monotonic() > self._effect_deadline:
            raise ChaosError(f"timed out waiting for {what}")

    def _back_off(self, what: str) -> None:
        self._check_deadline(what)
        time.sleep(_POLL_S)


def _fill(ballast: Path) -> None:
    """Consume all free space."""
    with ballast.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(ballast.parent).free)
    with ballast.open("ab", buffering=0) as file:
        for size in (1 << 16, 1 << 12, 1 << 10):
            with contextlib.suppress(OSError):
                while file.write(bytes(size)):
                    pass


def _has_effect(effect: Callable[[], object], end: float) -> bool:
    """Sleep until ``end``, and a little longer if a network fault has had no effect yet. Return whether it has."""
    _sleep_until(end)
    deadline = time.monotonic() + _TRAFFIC_S
    while not (seen := effect()) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return bool(seen)


def _sleep_until(end: float) -> None:
    time.sleep(max(0.0, end - time.monotonic()))
