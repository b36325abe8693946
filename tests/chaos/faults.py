"""Inject each kind of fault into real processes, and undo it.

Each fault runs in its own thread. It lasts until its time is over and it has taken effect. If it cannot take effect, it
raises ChaosError, so a run never passes without its faults.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

from chaos.cluster import ChaosError, Clients, Cluster, is_stopped, wait_until
from chaos.network import CLIENTS, Cut, Network
from chaos.schedule import Fault
from support.missing import missing_for_loop, missing_for_strace
from support.namespaces import Way
from support.process import Process, run_process
from support.process_cluster import SECRET
from zmqraft import RequestExpiredError, RequestTimeoutError, new_request_id
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import ConfigUpdateInProgressError, ConfigUpdateRefusedError

__all__ = ["DISK_MIB", "Clock", "Faults", "clock_environment", "missing_for", "partition"]

#: The size of the disks that fill up.
DISK_MIB = 64
#: How long after its end a fault may take until it has an effect. The faults after it wait.
_PATIENCE_S = 60.0
_PAUSE_S = 0.02
#: How often to list connections, which starts a process on each node.
_CONNECTIONS_S = 0.3
#: How long a network fault waits for traffic that it can affect.
_TRAFFIC_S = 2.0
#: How far a clock is changed: from a second to more than the time for which request ids are remembered.
_STEP_S = (1.0, 9 * 3600.0)
#: How long to wait for a membership change before it is requested again.
_CHANGE_S = 3.0
#: The range of limited bandwidths: from far less than the clients need to more than that.
_RATE_KBIT = (200, 10_000)
#: A cluster of this size loses a member before its peer list grows.
_SIZE_MAX = 5
_NAMESPACE_KINDS = ("swapped addresses", "forgotten connections", "resolver outage", "limited bandwidth")
_FAKETIME = "/usr/lib/*/faketime/libfaketimeMT.so.1"


def missing_for(kind: str, *, namespaces: bool) -> str | None:
    """Say why this machine cannot have a kind of fault. Return None if it can."""
    if kind in ("slow disk", "failing sync"):
        return missing_for_strace() or _missing_for_attaching()
    if kind == "full disk":
        return missing_for_loop() if namespaces else "the disk is mounted in a namespace, and there is none"
    if kind == "clock step":
        return _missing_for_clock()
    if kind in _NAMESPACE_KINDS and not namespaces:
        return "it needs a network namespace for each peer"
    if kind in ("change of members", "edited peer list") and not namespaces:
        return "members that are told to all have one url, and not one through a proxy of each way"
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
    """Return an environment in which a program's wall clock differs by the offset in a file.

    Other clocks stay right.
    """
    return {
        "LD_PRELOAD": str(_faketime_library()),
        "FAKETIME_TIMESTAMP_FILE": str(file),
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_CACHE_DURATION": "1",
    }


class Clock:
    """The file with the offset of a clock. Its access time shows whether a program has read it."""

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
        return None if clock.was_read() else "the file system does not say when a file was read"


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


def partition(random: Random, peers: Sequence[str], leader: str | None) -> tuple[str, set[Way]]:
    """Return a description of a partition, and the links that it cuts. Clients may reach one side or both."""
    shuffled = random.sample(list(peers), len(peers))
    if leader in shuffled and random.random() < 0.7:
        shuffled.remove(leader)
        shuffled.insert(0, leader)
    first, *others = shuffled
    shape = random.choice(
        ["one away", "half", "bridge", "ring", "deaf", "mute", "one way", "all apart", "clients away"]
    )
    ways: set[Way] = set()
    if shape == "one away":
        ways = _between([first], others)
    elif shape == "half":
        ways = _between(shuffled[: len(peers) // 2], shuffled[len(peers) // 2 :])
    elif shape == "bridge" or (shape == "ring" and len(peers) < 4):
        # The last peer reaches both sides, and the leader is on one of them.
        shape = "bridge"
        *apart, _ = shuffled
        ways = _between(apart[: len(apart) // 2], apart[len(apart) // 2 :])
    elif shape == "ring":
        count = len(shuffled)
        near = {(shuffled[place], shuffled[(place + step) % count]) for place in range(count) for step in (1, -1)}
        ways = set(itertools.permutations(shuffled, 2)) - near
    elif shape == "deaf":
        ways = {(other, first) for other in others}
    elif shape == "mute":
        ways = {(first, other) for other in others}
    elif shape == "one way":
        # One end must be the leader, since followers send each other nothing.
        one = leader if leader is not None and leader in peers else first
        way = (one, next(peer for peer in shuffled if peer != one))
        ways = {random.choice((way, way[::-1]))}
    elif shape == "all apart":
        ways = set(itertools.permutations(shuffled, 2))
    else:
        away = random.choice((CLIENTS, CLIENTS[:1], CLIENTS[1:]))
        return f"clients away: {first}, {','.join(away)}", _between([first], away)
    words = f"{shape}: {','.join(shuffled)}"
    if shape in ("one away", "half"):
        count = 1 if shape == "one away" else len(peers) // 2
        for node in CLIENTS:
            # The client reaches one side, the other, or both.
            apart = random.choice((shuffled[:count], shuffled[count:], []))
            ways |= _between([node], apart)
            words += f"; {node} without {','.join(apart) or '-'}"
    return words, ways


def _between(some: Sequence[str], others: Sequence[str]) -> set[Way]:
    ways = set(itertools.product(some, others))
    return ways | {(target, source) for source, target in ways}


# --- all of them ----------------------------------------------------------------------------------------------------


class Faults:
    """Injects the faults of a run. ``say`` is called with a description of each."""

    def __init__(
        self,
        cluster: Cluster,
        clients: Clients,
        network: Network,
        disks: dict[str, Path],
        clocks: dict[str, Clock],
        say: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._clients = clients
        self._network = network
        self._disks = disks
        self._clocks = clocks
        self._say = say
        #: The time by which the current faults must have had an effect.
        self._patience_ends = 0.0
        #: The peer that is being removed.
        self._leaving: str | None = None
        #: Faults that exclude others of the same kind on the same target: (kind, target).
        self._taken: set[tuple[str, str]] = set()
        self._taking = threading.Lock()
        self._traces = itertools.count()
        self._next_spare = iter(list(cluster.spares))
        self._brought_about = {
            "kill": self._kill,
            "kill of a minority": self._kill,
            "kill of all": self._kill,
            "pause": self._pause,
            "partition": self._partition,
            "slow disk": self._slow_disk,
            "failing sync": self._failing_sync,
            "full disk": self._full_disk,
            "missing log": self._missing_log,
            "clock step": self._clock_step,
            "change of members": self._change_members,
            "hanging client": self._hang_client,
            "wiped disk": self._wipe_disk,
            "edited peer list": self._edit_peer_list,
            "swapped addresses": self._swap_addresses,
            "forgotten connections": self._forget_connections,
            "resolver outage": self._resolver_outage,
            "limited bandwidth": self._limit_bandwidth,
        }

    def bring_about(self, fault: Fault) -> None:
        """Inject a fault now, and return when it is over. Raise ChaosError if it has no effect."""
        end = time.monotonic() + fault.duration
        self._patience_ends = max(self._patience_ends, end + _PATIENCE_S)
        self._brought_about[fault.kind](fault, Random(fault.number), end)

    # --- choices ----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _one(self, kind: str, candidates: Callable[[], Sequence[str]], random: Random) -> Iterator[str]:
        """Wait for a target that has no other fault of this kind, and reserve it."""
        while True:
            found = list(candidates())
            with self._taking:
                free = [each for each in found if (kind, each) not in self._taken]
                if free:
                    chosen = random.choice(free)
                    self._taken.add((kind, chosen))
                    break
            if time.monotonic() > self._patience_ends:
                raise ChaosError(f"nobody for a {kind}")
            time.sleep(_PAUSE_S)
        try:
            yield chosen
        finally:
            with self._taking:
                self._taken.remove((kind, chosen))

    @contextlib.contextmanager
    def _exclusive(self, kind: str) -> Iterator[None]:
        """Wait until the cluster has no other fault of this kind. The wait does not count toward the timeout."""
        with self._one(kind, lambda: [""], Random(0)):
            self._restart_timeout()
            yield

    def _leader_or_any(self, random: Random, *, members_only: bool = False) -> Callable[[], list[str]]:
        """Return a function that lists candidates: in half of all cases the leader, else all running peers."""
        wants_leader = random.random() < 0.5

        def candidates() -> list[str]:
            found = self._cluster.alive()
            if members_only:
                # A peer that is not a member, or is being removed, does not write.
                found = [each for each in found if each in self._cluster.members and each != self._leaving]
            leader = self._cluster.leader() if wants_leader else None
            return [leader] if leader in found else found

        return candidates

    # --- processes --------------------------------------------------------------------------------------------------

    def _kill(self, fault: Fault, random: Random, end: float) -> None:
        candidates = self._leader_or_any(random)
        killed: list[str] = []
        while not killed:
            running = self._cluster.alive()
            count = {"kill": 1, "kill of a minority": (len(self._cluster.members) - 1) // 2}.get(
                fault.kind, len(running)
            )
            chosen = [random.choice(found)] if (found := candidates()) else []
            rest = [peer_id for peer_id in random.sample(running, len(running)) if peer_id not in chosen]
            killed = [peer_id for peer_id in (chosen + rest)[:count] if self._cluster.kill(peer_id)]
            if time.monotonic() > self._patience_ends:
                raise ChaosError("nobody to kill")
            time.sleep(_PAUSE_S)
        self._say(f"killed {', '.join(killed)}")
        _sleep_until(end)
        self._cluster.begin(*killed)
        self._say(f"started {', '.join(killed)}")

    def _restart(self, peer_id: str) -> None:
        """Kill and start a peer, unless another fault keeps it down."""
        if self._cluster.kill(peer_id):
            self._cluster.begin(peer_id)

    def _pause(self, fault: Fault, random: Random, end: float) -> None:
        with self._one(fault.kind, self._leader_or_any(random), random) as peer_id:
            process = self._running_process(peer_id)
            process.send_signal(signal.SIGSTOP)
            while not is_stopped(process.pid):
                self._check_patience(f"{peer_id} to be paused")
                if process.poll() is not None:
                    # Another fault has killed the peer at the same moment.
                    process = self._running_process(peer_id)
                    process.send_signal(signal.SIGSTOP)
                time.sleep(_PAUSE_S)
            self._say(f"paused {peer_id}")
            _sleep_until(end)
            process.send_signal(signal.SIGCONT)
            self._say(f"{peer_id} goes on")

    def _hang_client(self, fault: Fault, random: Random, end: float) -> None:
        with self._one(fault.kind, lambda: list(self._clients.processes), random) as kind:
            process = self._clients.processes[kind]
            process.send_signal(signal.SIGSTOP)
            wait_until(lambda: is_stopped(process.pid), self._patience_ends, "a client that hangs")
            self._say(f"clients of {kind} hang")
            _sleep_until(end)
            process.send_signal(signal.SIGCONT)

    def _running_process(self, peer_id: str) -> Process:
        """Return the process of a peer. Wait for it if another fault has ended it."""
        while (process := self._cluster.process(peer_id)) is None:
            if time.monotonic() > self._patience_ends:
                raise ChaosError(f"peer {peer_id} does not come back")
            time.sleep(_PAUSE_S)
        return process

    # --- the network ------------------------------------------------------------------------------------------------

    def _partition(self, fault: Fault, random: Random, end: float) -> None:
        while True:
            words, ways = partition(random, self._cluster.members, self._cluster.leader())
            # Followers say little to each other. If a partition stops nothing, draw another one.
            if self._hold(self._network.block(ways), f"partition, {words}", end):
                return

    def _hold(self, cut: Cut, description: str, end: float) -> bool:
        """Keep a cut until ``end``, and lift it. Return whether it has stopped any traffic."""
        try:
            self._check_patience("any traffic to be stopped")
            self._say(description)
            has_stopped = _has_effect(cut.stopped, end)
            self._say(f"end of {description}: stopped {cut.stopped()}")
            return has_stopped
        finally:
            cut.lift()

    def _swap_addresses(self, fault: Fault, random: Random, end: float) -> None:
        """Swap the machines of two members. The record of one is stale, so its connections lead to the other."""
        with self._exclusive(fault.kind):
            while not self._misroute(*random.sample(self._cluster.members, 2), end):
                self._check_patience("a misrouted connection")

    def _misroute(self, moved: str, stale: str, end: float) -> bool:
        """Return whether a peer has followed the stale record. None does if another fault removes that member."""
        network, resolver = self._network, self._network.resolver
        misled = [node for node in resolver.records if node not in (moved, stale)]
        with self._cluster.down(moved, stale):
            resolver.served.clear()
            resolver.overrides.update({(node, stale): network.address(stale) for node in misled})
            network.swap(moved, stale)
        self._say(f"{moved} and {stale} swapped addresses, and the record of {stale} is stale")
        self._cluster.begin(moved, stale)
        is_misrouted = False
        while not is_misrouted and stale in self._cluster.members:
            self._check_patience(f"a peer to resolve the stale record and connect to {moved}")
            time.sleep(_CONNECTIONS_S)
            peers = [node for node in misled if node not in CLIENTS and resolver.served[node, stale]]
            is_misrouted = any(each.target == moved for each in network.connections(*peers))
        _sleep_until(end)
        resolver.overrides.clear()
        self._say(f"the record of {stale} is correct again")
        return is_misrouted

    def _forget_connections(self, fault: Fault, random: Random, end: float) -> None:
        """Silently drop the established connections of one peer, or all of them."""
        while True:
            nodes = [*self._cluster.members, *CLIENTS]
            behind = random.choice((nodes, [self._cluster.leader()], [random.choice(nodes)]))
            dead = [each for each in self._network.connections(*nodes) if {each.source, each.target} & set(behind)]
            if not dead:
                self._check_patience("a connection to forget")
                time.sleep(_CONNECTIONS_S)
            elif self._hold(self._network.forget(dead), f"firewall forgets {len(dead)} connections of {behind}", end):
                return

    def _resolver_outage(self, fault: Fault, random: Random, end: float) -> None:
        """Silence the resolver for all peers, and restart one, since established connections need no names."""
        resolver = self._network.resolver
        peers = [node for node in resolver.records if node not in CLIENTS]
        before = resolver.dropped.copy()
        with resolver.outage([*peers, *CLIENTS[: random.randint(0, len(CLIENTS))]]):
            peer_id = random.choice(self._cluster.members)
            self._say(f"resolver outage, with a restart of {peer_id}")
            self._restart(peer_id)
            self._wait(lambda: any(resolver.dropped[node] > before[node] for node in peers), "a dropped DNS query")
            _sleep_until(end)
        self._say("resolver outage ends")

    def _limit_bandwidth(self, fault: Fault, random: Random, end: float) -> None:
        least, most = _RATE_KBIT
        rate_kbit = int(least * (most / least) ** random.random())
        candidates = self._leader_or_any(random, members_only=True)
        # A machine can have only one limit, and peers move between machines.
        with self._exclusive(fault.kind):
            while True:
                peer_id = random.choice(candidates() or self._cluster.members)
                with self._network.limited(peer_id, rate_kbit) as has_throttled:
                    self._say(f"bandwidth of {peer_id}: {rate_kbit} kbit/s")
                    if _has_effect(has_throttled, end):
                        break
                self._check_patience("a packet to be throttled")
                rate_kbit = max(least // 4, rate_kbit // 4)
        self._say(f"bandwidth of {peer_id} is unlimited again")

    # --- disks ------------------------------------------------------------------------------------------------------

    def _slow_disk(self, fault: Fault, random: Random, end: float) -> None:
        delay_ms = int(10 * 100 ** random.random())
        options = ["-e", "trace=fdatasync", "-e", f"inject=fdatasync:delay_enter={delay_ms}ms"]
        with self._one("trace", self._leader_or_any(random, members_only=True), random) as peer_id:
            self._say(f"slow disk of {peer_id}: {delay_ms} ms")
            delayed = 0
            while time.monotonic() < end or not delayed:
                with self._traced(peer_id, options) as tracer:
                    while tracer.is_attached and (time.monotonic() < end or not tracer.injected()):
                        self._check_patience(f"a sync of {peer_id} to be slow")
                        time.sleep(_PAUSE_S)
                    delayed += tracer.injected()
            self._say(f"disk of {peer_id} is as before: {delayed} syncs were slow")

    def _failing_sync(self, fault: Fault, random: Random, end: float) -> None:
        options = [
            "-e",
            "trace=fdatasync,fsync",
            "-e",
            f"inject=fdatasync,fsync:error=EIO:when={random.randint(1, 5)}+",
        ]
        with self._one("trace", self._leader_or_any(random, members_only=True), random) as peer_id:
            # A full disk would also end the peer, so they exclude each other.
            with self._one("end", lambda: [peer_id], random), self._cluster.may_end(peer_id, "Input/output error"):
                while True:
                    self._running_process(peer_id)
                    with self._traced(peer_id, options) as tracer:
                        while tracer.is_attached and self._cluster.process(peer_id) is not None:
                            self._check_patience(f"a sync of {peer_id} to fail")
                            time.sleep(_PAUSE_S)
                        if tracer.injected():
                            break
                # Another fault may have killed the peer first, which does not matter.
                wait_until(lambda: self._has_ended(peer_id), self._patience_ends, f"the end of {peer_id}")
            self._say(f"a sync of {peer_id} has failed")
            _sleep_until(end)
            self._cluster.begin(peer_id)

    def _has_ended(self, peer_id: str) -> bool:
        return self._cluster.process(peer_id) is None

    def _traced(self, peer_id: str, options: Sequence[str]) -> Tracer:
        while True:
            process = self._running_process(peer_id)
            try:
                return Tracer(process.pid, options, self._cluster.directory / f"strace-{next(self._traces)}")
            except ChaosError:
                # The peer has just been killed.
                self._check_patience(f"{peer_id} to be traced")
                time.sleep(_PAUSE_S)

    def _full_disk(self, fault: Fault, random: Random, end: float) -> None:
        peer_id = fault.victim or ""
        ballast = self._disks[peer_id] / "ballast"
        with self._one("end", lambda: [peer_id], random):
            _fill(ballast)
            self._say(f"full disk of {peer_id}")
            try:
                wait_until(lambda: self._lacks_room(peer_id), self._patience_ends, f"{peer_id} to notice its full disk")
                _sleep_until(end)
            finally:
                ballast.unlink()
            wait_until(
                lambda: self._lacks_room(peer_id) is False,
                self._patience_ends,
                f"{peer_id} to notice that its disk has room again",
            )
        self._say(f"disk of {peer_id} has room again")

    def _lacks_room(self, peer_id: str) -> bool | None:
        """Return whether a running peer has said last that its disk is full, and not that there is room again."""
        if (process := self._cluster.process(peer_id)) is None:
            return None
        texts = ("disk is full", "disk is nearly full", "room again")
        said = [line for line in process.log if any(text in line for text in texts)]
        return bool(said) and "room again" not in said[-1]

    def _missing_log(self, fault: Fault, random: Random, end: float) -> None:
        """Move the log of a running peer away, and put it back later. The peer must not run without it."""
        with self._one("end", self._leader_or_any(random, members_only=True), random) as peer_id:
            log = self._cluster.data(peer_id) / "log"
            aside = log.with_name("log-moved")
            # A new member may start again with an empty log, until it is admitted.
            self._wait(lambda: self._cluster.is_admitted(peer_id), f"the admission of {peer_id}")
            with self._cluster.may_end(peer_id, str(log)):
                self._running_process(peer_id)
                log.rename(aside)
                self._say(f"moved the log of {peer_id} away")
                wait_until(lambda: self._has_ended(peer_id), self._patience_ends, f"the end of {peer_id}")
                _sleep_until(end)
                self._cluster.begin(peer_id)
                wait_until(lambda: self._has_ended(peer_id), self._patience_ends, f"{peer_id} to refuse its start")
                # The peer may just have started a new file. It has acknowledged nothing in that.
                shutil.rmtree(log, ignore_errors=True)
                aside.rename(log)
            self._cluster.begin(peer_id)
            self._say(f"{peer_id} has its log again")

    def _wipe_disk(self, fault: Fault, random: Random, end: float) -> None:
        """Restart a member without its data, and wait until it has recovered.

        Recovery needs a leader among the others, so they must all be admitted, and the members must not change.
        """
        cluster, preferred = self._cluster, self._leader_or_any(random, members_only=True)

        def candidates() -> list[str]:
            return sorted(set(preferred()) - set(self._disks) or set(cluster.members) - set(self._disks))

        with self._exclusive("change of members"):
            cluster.wait_admitted(self._deadline)
            with self._one("end", candidates, random) as peer_id:
                cluster.wipe(peer_id)
                self._say(f"wiped the disk of {peer_id}")
                _sleep_until(end)
                cluster.begin(peer_id)
                self._restart_timeout()
                cluster.wait_admitted(self._deadline)
        self._say(f"{peer_id} has recovered")

    # --- clocks -----------------------------------------------------------------------------------------------------

    def _clock_step(self, fault: Fault, random: Random, end: float) -> None:
        least, most = _STEP_S
        seconds = random.choice((1, -1)) * least * (most / least) ** random.random()
        with self._one(fault.kind, lambda: [fault.victim or ""], random) as peer_id:
            clock = self._clocks[peer_id]
            clock.set(seconds)
            self._say(f"clock of {peer_id}: {seconds:+.1f} s")
            try:
                _sleep_until(end)
                wait_until(clock.was_read, self._patience_ends, f"{peer_id} to look at its clock")
            finally:
                clock.set(0)
            self._say(f"clock of {peer_id} is right again")

    # --- members ----------------------------------------------------------------------------------------------------

    def _change_members(self, fault: Fault, random: Random, end: float) -> None:
        """Add, remove or replace a member. There is only one change at a time."""
        with self._exclusive("change of members"):
            is_small = len(self._cluster.members) <= 3
            what = random.choice(["add", "replace"] if is_small else ["remove", "remove", "replace"])
            removed = [] if what == "add" else self._take_to_remove(random, self._cluster.members)
            self._replace(removed, [] if what == "remove" and removed else [next(self._next_spare)])

    def _replace(self, removed: list[str], added: list[str]) -> None:
        """Request a membership change. The peer lists stay, so a leader could add a removed member by mistake."""
        members = self._cluster.members
        new = [peer_id for peer_id in members if peer_id not in removed] + added
        for peer_id in added:
            self._cluster.configure(peer_id, members)
            self._cluster.begin(peer_id)
        self._say(f"change of members: without {','.join(removed) or '-'}, with {','.join(added) or '-'}")
        self._update_members(new)
        self._cluster.members, self._leaving = new, None
        self._say(f"members are {','.join(new)}")

    def _edit_peer_list(self, fault: Fault, random: Random, end: float) -> None:
        """Add a peer to all peer lists in a rolling restart, and wait until the leader has made it a member."""
        cluster = self._cluster
        with self._exclusive("change of members"):
            if len(cluster.members) >= _SIZE_MAX and (removed := self._take_to_remove(random, cluster.members)):
                self._replace(removed, [])
            added = next(self._next_spare)
            listed = [*cluster.members, added]
            self._say(f"peer lists are edited to {','.join(listed)}")
            for peer_id in random.sample(listed, len(listed)):
                cluster.configure(peer_id, listed)
                if peer_id == added:
                    cluster.begin(peer_id)
                else:
                    self._restart(peer_id)
                time.sleep(fault.duration / len(listed))
            cluster.members = listed
            cluster.wait_admitted(self._deadline)
            self._say(f"members are {','.join(listed)}")

    def _take_to_remove(self, random: Random, members: list[str]) -> list[str]:
        """Reserve a member to remove, perhaps the leader, and return it in a list.

        The list is empty if the disks of all members have faults. A removed peer writes nothing, so its fault would
        have no effect.
        """
        leader = self._cluster.leader()
        with self._taking:
            busy = {peer_id for kind, peer_id in self._taken if kind in ("trace", "end")} | set(self._disks)
            free = [peer_id for peer_id in members if peer_id not in busy]
            if free:
                self._leaving = leader if leader in free and random.random() < 0.5 else random.choice(free)
        return [self._leaving] if self._leaving is not None else []

    def _update_members(self, members: list[str]) -> None:
        peers = [(peer_id, self._network.url(peer_id)) for peer_id in members]
        request_id = new_request_id()
        with ZmqRaftClient(self._cluster.endpoints, secret=SECRET) as client:
            while True:
                self._check_patience("a change of the members")
                try:
                    client.request_config_update(request_id, peers, timeout=_CHANGE_S)
                    return
                except RequestTimeoutError:
                    continue
                except ConfigUpdateInProgressError:
                    time.sleep(_PAUSE_S)
                except RequestExpiredError:
                    # The leader's clock is wrong. An earlier request may have succeeded, or still be in progress.
                    request_id = new_request_id()
                    time.sleep(_PAUSE_S)
                except ConfigUpdateRefusedError as error:
                    if "no change" in error.reason:
                        return
                    # Other faults can keep a new peer from copying the log.
                    if "a majority would need" not in error.reason:
                        raise

    def _restart_timeout(self) -> None:
        self._patience_ends = max(self._patience_ends, time.monotonic() + _PATIENCE_S)

    def _deadline(self) -> float:
        return self._patience_ends

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(condition, self._deadline, what)

    def _check_patience(self, what: str) -> None:
        if time.monotonic() > self._patience_ends:
            raise ChaosError(f"in vain: {what}")


def _fill(ballast: Path) -> None:
    """Use up all free space."""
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
        time.sleep(_PAUSE_S)
    return bool(seen)


def _sleep_until(end: float) -> None:
    time.sleep(max(0.0, end - time.monotonic()))
