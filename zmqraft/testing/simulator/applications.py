"""Runs applications with replicated objects on simulated peers and observers.

The applications call commands, and retry calls whose outcome is unknown. `app_v1` gets a rolling upgrade to `app_v2`,
with occasional rollbacks. Replicas with the same code version must have equal states after the same entry.
"""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import math
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any, TypeVar

from zmqraft.api import PeerHandle
from zmqraft.client.io.driver import Signal
from zmqraft.errors import CommandError, ReplicaFailedError, RequestError, RequestExpiredError
from zmqraft.protocol import EntryBatch
from zmqraft.replicated.locks import Lease
from zmqraft.replicated.node import Link, Machine, Node
from zmqraft.replicated.objects import BoundCommand
from zmqraft.replicated.observer import Observation
from zmqraft.replicated.peer import PeerBase
from zmqraft.replicated.replica import MAGIC, codec_for, encode_call
from zmqraft.testing.simulator.cluster import SECRET, SimulatedCluster
from zmqraft.testing.simulator.environment import Violation
from zmqraft.testing.simulator.peer import Clock, SimulatedHandle, SimulatedPeer
from zmqraft.testing.simulator.runner import Process, SimulatedRunner

_T = TypeVar("_T")

#: The mean time between calls, in seconds.
_THINK_S = 0.25
#: The call timeout, in seconds.
_DEADLINE_S = 1.5
#: The lease duration, in seconds.
_LEASE_S = 0.6
#: The timeout for application recovery once the cluster is healthy, in seconds.
_RECOVERY_S = 40.0
#: The number of entries between state comparisons, which are slow. A divergence persists until the next comparison.
_COMPARE_INTERVAL = 4
#: Entries from unrelated writers. The last two cannot be decoded.
_UNRELATED_ENTRIES = (b"{}", MAGIC + b"\x94\xa1x\x00\xc0\xc0", MAGIC + b"\xc1" * 9)


def _load(name: str) -> ModuleType:
    """Import an application as a top-level module, because the codec does not register types defined in zmqraft."""
    spec = importlib.util.spec_from_file_location(name, Path(__file__).with_name(f"{name}.py"))
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


_OLD, _NEW = _VERSIONS = (_load("app_v1"), _load("app_v2"))
_codec = codec_for([_OLD.Ledger])


def random_update(random: Random) -> bytes:
    """Return the data of an update from a plain client: an encoded call, or an unrelated entry."""
    if random.random() < 0.2:
        return random.choice(_UNRELATED_ENTRIES)
    arguments = {"call": f"client {random.getrandbits(40)}", "note": _OLD.Note("from a client")}
    return encode_call(_codec, "Ledger.write", 0, arguments, {})


@dataclass(eq=False)
class _Call:
    """A command call. Retries keep its request id, even from another process."""

    number: int
    request_id: bytes


class _Node(Node):
    """A node with extra checks, which never serves a snapshot of deliberately corrupted state."""

    module: ModuleType
    calls: _Application
    is_corrupted = False

    def shorten_check_interval(self) -> None:
        """Compare the states more often than a real node."""
        self._duties.check_interval_s = 0.5

    def snapshot(self) -> tuple[int, list[bytes]]:
        if self.is_corrupted:
            raise ReplicaFailedError("state corrupted by fault injection")
        return super().snapshot()

    def forget_history(self) -> None:
        def fail() -> None:
            raise Violation("replica", f"{self.replica.id} wrongly detected a cluster reinitialization")

        self.runner.call_soon(fail)  # the caller would catch an exception

    def _replace(self, index: int, parts: Iterable[bytes], missed: list[EntryBatch]) -> None:
        before = self.replica.index

        def check() -> None:
            if index < before:
                raise Violation("replica", f"the state of {self.replica.id} rolled back from {before} to {index}")

        self.runner.call_soon(check)  # the caller would catch an exception
        super()._replace(index, parts, missed)
        self.is_corrupted = False


class _Machine(Machine):
    """Starts a node with its peer, and checks its state after each entry."""

    inline = True
    link: Link

    def __init__(self, node: _Node, check: Callable[[_Node, float], None]) -> None:
        super().__init__(node)
        self.node = node
        self._check = check

    def start(self, peer: PeerHandle) -> None:
        assert isinstance(peer, SimulatedHandle)
        self.link = peer
        self.node.start()

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        super().apply_entries(entries, term)
        self._check(self.node, entries.last_index)


class _Application(PeerBase):
    """An application's API, which shares its implementation with a real `Peer`."""

    def __init__(self, node: _Node) -> None:
        self.node = node
        #: The number of calls in flight.
        self.in_flight = 0
        self._begin(node, wait=False, timeout=_DEADLINE_S)

    def _new_signal(self) -> Signal:
        return self._node.runner.new_signal()

    async def _result(self, future: Future[_T], timeout: float | None = None) -> _T:
        return await self._node.runner.result(future)

    async def _submit(self, data: bytes) -> bytes:
        result: Future[bytes] = Future()
        self._node.submit(data, self._request_id or self._node.runner.new_request_id(), self._timeout, result)
        return await self._node.runner.result(result)

    async def apply(self, command: BoundCommand[..., Any], *args: Any, **kwargs: Any) -> Any:
        """See `Peer.apply`."""
        return await self._apply(command, args, kwargs)

    async def refresh(self) -> None:
        """See `Peer.refresh`."""
        await self._refresh()

    async def run_on_one(self, name: str, function: Callable[[Lease], Awaitable[None]]) -> None:
        """See `Peer.run_on_one`. Omits ``finally``, because a killed process cannot clean up."""
        lease, finished, now = await self._acquire(name, _LEASE_S), self._new_signal(), self._node.now
        self._node.runner.start("renews", self._renew(lease, _LEASE_S, lambda seconds: finished.wait(now() + seconds)))
        await function(lease)
        finished.set()
        await self._release(lease)


class _Observer:
    """The process of an observer."""

    def __init__(self, cluster: SimulatedCluster, number: int) -> None:
        self.id = f"observer {number}"
        self.has_exited = False
        self._clock = Clock()
        self._cluster = cluster

    def now(self) -> float:
        return self._clock.monotonic(self._cluster.now)

    def wall_seconds(self) -> float:
        return self._clock.wall(self._cluster.now)

    def call_at(self, when: float, step: Callable[[], None]) -> None:
        delay = self._clock.delay(when, self._cluster.now)
        self._cluster.call_at(self._cluster.now + delay, lambda: None if self.has_exited else step())


class Applications:
    """Runs an application on every peer, and intermittently on an observer.

    Unless ``has_accurate_clocks`` is set, two processes may hold the same lock, and leaders may reject updates.
    """

    def __init__(self, cluster: SimulatedCluster, random: Random, *, has_accurate_clocks: bool) -> None:
        self._cluster = cluster
        self._random = random
        self._has_accurate_clocks = has_accurate_clocks
        cluster.has_skewed_request_ids = not has_accurate_clocks
        cluster.make_machine = self._start
        #: The code version of each peer.
        self.versions: defaultdict[str, ModuleType] = defaultdict(lambda: _OLD)
        self._nodes: dict[str, _Node] = {}
        self._runners: list[SimulatedRunner] = []
        self._observer: _Observer | None = None
        # By index and code version: the first process to reach the index, and its state.
        self._states: dict[tuple[int, str], tuple[str, bytes]] = {}
        # The calls with an unknown outcome.
        self._unknown: list[_Call] = []
        # The known outcomes, by call number.
        self._outcomes: dict[int, Any] = {}
        # The index of the last entry with a known outcome.
        self._acknowledged = 0
        # The keys of the acknowledged notes in the ledger.
        self._written: set[str] = set()
        # The latest lease of each process, which outlives a killed process.
        self._leases: dict[str, Lease] = {}
        # The index at which all members had version 2, and the first index that version 1 could not apply.
        self._upgraded_at = self._rejected_at = math.inf
        self._has_corrupted = False
        self._is_finished = False
        self._numbers = itertools.count(1)
        cluster.call_at(random.uniform(0.0, 3.0), self._change_observer)

    # --- processes ----------------------------------------------------------------------------------------------------

    def _start(self, peer: SimulatedPeer) -> _Machine:
        """Create a peer's state machine, and start its application."""
        node = self._new_node(peer, self.versions[peer.id], lambda _: machine.link)
        machine = _Machine(node, self._check)
        return machine

    def _new_node(self, process: Process, module: ModuleType, connect: Callable[[Node], Link], **options: Any) -> _Node:
        cluster = self._cluster
        runner = SimulatedRunner(cluster, process, Random(self._random.random()))
        self._runners.append(runner)
        peers = {peer_id: cluster.url_of(peer_id) for peer_id in cluster.ids}
        objects = [make() for make in module.OBJECTS]
        node = self._nodes[process.id] = _Node(
            process.id, peers, objects, runner, secret=SECRET, connect=connect, **options
        )
        node.module = module
        node.shorten_check_interval()
        node.calls = _Application(node)
        for work in (self._call_commands, self._read, self._hold_lock):
            runner.start(work.__name__, work(node.calls, Random(self._random.random())))
        return node

    def _change_observer(self) -> None:
        """Start or stop the observer, and schedule the next change."""
        if not self._is_finished:
            if self._observer is None:
                self._observe(self._random.choice(_VERSIONS))
            else:
                self._end_observer()
            self._cluster.call_at(self._cluster.now + self._random.uniform(0.1, 5.0), self._change_observer)

    def _observe(self, module: ModuleType) -> _Node:
        self._observer = _Observer(self._cluster, next(self._numbers))
        node = self._new_node(self._observer, module, Observation, is_member=False)
        node.start()
        node.runner.start("check", self._watch(node))
        return node

    def _end_observer(self) -> None:
        if self._observer is not None:
            self._observer.has_exited = True
            del self._nodes[self._observer.id]
            self._cluster.network.reset_all(self._observer.id)
            self._observer = None

    # --- calls --------------------------------------------------------------------------------------------------------

    async def _call_commands(self, app: _Application, random: Random) -> None:
        """Call commands until the process exits, and retry some calls of earlier processes."""
        node = app.node
        pause = node.runner.new_signal()
        while self._unknown or not self._is_finished:
            await pause.wait(node.now() + random.expovariate(1 / _THINK_S))
            if self._unknown and (self._is_finished or random.random() < 0.3):
                call = random.choice(self._unknown)
            elif not self._is_finished:
                call = _Call(next(self._numbers), node.runner.new_request_id())
                self._unknown.append(call)
            else:
                return
            node.runner.start("call", self._call(app, call))

    async def _call(self, app: _Application, call: _Call) -> None:
        command, arguments = self._command(app.node, call.number)
        outcome: Any = None
        is_known = True
        app.in_flight += 1
        try:
            outcome = await app.options(request_id=call.request_id).apply(command, **arguments)
        except RequestExpiredError:
            pass  # the clock of the process was skewed when it created the request id
        except RequestError:
            is_known = False
        except (CommandError, ValueError) as error:
            outcome = repr(error)
        app.in_flight -= 1
        if is_known and call in self._unknown:
            self._unknown.remove(call)
        if outcome is not None:
            self._check_outcome(app, call, command, outcome)

    def _check_outcome(self, app: _Application, call: _Call, command: BoundCommand[..., Any], outcome: Any) -> None:
        """Check the outcome of a call, which must be the same for every retry."""
        index = self._cluster.invariants.indexes.get(call.request_id)
        if index is None:
            raise Violation("outcome", f"{app.id} has a result of call {call.number}, but it is not committed")
        self._acknowledged = max(self._acknowledged, index)
        first = self._outcomes.setdefault(call.number, outcome)
        if outcome != first:
            raise Violation("outcome", f"the outcome of call {call.number} changed from {first} to {outcome}")
        if command.command.name == "write" and isinstance(outcome, tuple):
            self._written.add(str(call.number))

    @staticmethod
    def _command(node: _Node, number: int) -> tuple[BoundCommand[..., Any], dict[str, Any]]:
        """Return the command and arguments of a call. Version 2 uses all of its new features."""
        random = Random(number)
        module = node.module
        objects: dict[str, Any] = node.replica.objects
        ledger, store = objects["Ledger"], objects["KeyValue"]
        key, ttl = random.choice("abc"), random.choice((None, 0.3, 2.0))
        note = module.Note("from a program", random.choice([*module.Color]))
        calls: list[tuple[Any, dict[str, Any]]] = [
            (ledger.write, {"call": str(number), "note": note}),
            (ledger.write, {"call": str(number), "note": note}),
            (ledger.fail, {"call": str(number)}),
            (store.put, {"key": key, "value": number, "ttl": ttl}),
            (store.delete, {"key": key}),
        ]
        if module is _NEW:
            calls[1][1]["factor"] = 2
            calls[2:3] = [(ledger.weigh, {"call": str(number - 1)})]
            calls[4:5] = [(objects["Counter"].add, {})]
        return random.choice(calls)

    async def _read(self, app: _Application, random: Random) -> None:
        """Check that reads after a refresh are not stale."""
        node = app.node
        pause = node.runner.new_signal()
        while not self._is_finished:
            await pause.wait(node.now() + random.expovariate(1 / _THINK_S))
            index_min = self._acknowledged
            with contextlib.suppress(RequestError):
                await app.refresh()
                if node.replica.index < index_min:
                    raise Violation("stale", f"after a refresh, {app.id} is at {node.replica.index}, not {index_min}")

    async def _hold_lock(self, app: _Application, random: Random) -> None:
        """Check mutual exclusion of a lock."""
        node = app.node
        pause = node.runner.new_signal()

        async def hold(lease: Lease) -> None:
            self._leases[app.id] = lease
            for _ in range(random.randrange(10)):
                holders = [holder for holder, held in self._leases.items() if held.is_held]
                if len(holders) > 1 and self._has_accurate_clocks:
                    raise Violation("lock", f"{' and '.join(holders)} hold the same lock")
                if self._is_finished:
                    break
                await pause.wait(node.now() + 0.1)
            del self._leases[app.id]

        while not self._is_finished:
            app.in_flight += 1
            with contextlib.suppress(RequestError, CommandError):
                await app.run_on_one("work", hold)
            app.in_flight -= 1
            await pause.wait(node.now() + random.expovariate(1 / _THINK_S))

    # --- faults -------------------------------------------------------------------------------------------------------

    def change(self, peer: SimulatedPeer, random: Random) -> None:
        """Choose the code version for a peer's next start."""
        self.versions[peer.id] = random.choice((_OLD, _NEW, _NEW, _NEW))

    def corrupt_state(self, peer: SimulatedPeer) -> bool:
        """Corrupt a peer's state if the other members can detect it. Return whether it was corrupted."""
        node = self._nodes[peer.id]
        members = [self._nodes[member] for member in peer.running.raft.configuration.urls if member in self._nodes]
        if len(members) < 3 or any(member.is_corrupted or member.failure is not None for member in members):
            return False
        ledger: Any = node.replica.objects["Ledger"]
        ledger.notes["altered"] = node.module.Note("altered")
        node.is_corrupted = self._has_corrupted = True
        return True

    # --- checks -------------------------------------------------------------------------------------------------------

    async def _watch(self, node: _Node) -> None:
        """Check the state of an observer after each change."""
        changed = node.runner.new_signal()
        with node.watching(changed.set):
            while await changed.wait():
                self._check(node)

    def _check(self, node: _Node, last_index: float = math.inf) -> None:
        """Check a process after it has applied an entry. For a peer, ``last_index`` is the index of that entry."""
        replica, index = node.replica, node.replica.index
        agreement = replica.agreement
        if node.module is _NEW and agreement.versions.get("Ledger") == 2 and self._upgraded_at == math.inf:
            self._upgraded_at = index
            schemas = [
                agreement.schemas[peer_id] for peer_id in agreement.configured or () if peer_id in agreement.schemas
            ]
            if any(schema["versions"]["Ledger"] < 2 for schema in schemas):
                raise Violation("replicas", f"at entry {index}, version 2 is used although a member has version 1")
        if node.is_corrupted:
            return
        if node.failure is not None:
            if self._has_corrupted:
                return  # with only two members left, the correct replica may be the one that fails
            if node.module is _NEW:
                raise Violation("replica", f"after entry {index}, the objects of {replica.id} fail: {node.failure}")
            self._rejected_at = min(self._rejected_at, last_index)
            return
        if index % _COMPARE_INTERVAL:
            return
        state = b"".join(replica.snapshot())
        first_id, first = self._states.setdefault((index, node.module.__name__), (replica.id, state))
        if state != first:
            raise Violation(
                "replicas", f"after entry {index}, the objects of {replica.id} differ from those of {first_id}"
            )

    def finish(self) -> None:
        """Upgrade all remaining peers, and check that the applications recover."""
        cluster = self._cluster
        leader = cluster.leader()
        assert leader is not None
        members = [peer for peer in cluster.alive if peer.id in leader.running.raft.configuration.urls]
        # If a corrupted state was the reference for a while, the correct replicas have failed.
        for peer in sorted(members, key=lambda peer: not self._nodes[peer.id].is_corrupted):
            node = self._nodes[peer.id]
            has_lost = self._has_corrupted and node.failure is not None
            if self.versions[peer.id] is _OLD or node.is_corrupted or has_lost:
                self.versions[peer.id] = _NEW
                cluster.kill(peer.id)
                cluster.start(peer.id)
            self._wait(lambda peer=peer: self._nodes[peer.id].is_ready, f"the application on {peer.id}")  # type: ignore[misc]
        nodes = [self._nodes[peer.id] for peer in members]
        # Detecting corruption takes a correct majority, and one member may be down permanently.
        if 2 * (len(members) - 1) > len(leader.running.raft.configuration.urls) and self._random.random() < 0.3:
            self.corrupt_state(self._random.choice(members))
            self._wait(
                lambda: not any(node.is_corrupted for node in nodes), "a comparison that detects the corrupted state"
            )
        self._is_finished = True
        self._end_observer()
        nodes.append(self._observe(_NEW))
        self._wait(lambda: not self._unknown, "the outcome of all calls")
        self._wait(lambda: not any(node.calls.in_flight for node in nodes), "the end of all calls")
        self._wait(lambda: all(node.is_ready for node in nodes), "the observer")
        self._wait(
            # Locks of dead processes are removed after a day.
            lambda: all((node.replica.next_expiry() or math.inf) > node.replica.time_us / 1e6 + 3600 for node in nodes),
            "the end of all leases and expiring keys",
        )
        self._wait(lambda: len({node.replica.index for node in nodes}) == 1, "the same state everywhere")
        for node in nodes:
            self._check_ledger(node)
        if self._rejected_at < self._upgraded_at:
            raise Violation(
                "replicas",
                f"version 1 fails at entry {self._rejected_at}, although the members agreed "
                f"on version 2 only at {self._upgraded_at}",
            )

    def _check_ledger(self, node: _Node) -> None:
        """Check that every acknowledged write was applied exactly once."""
        ledger: Any = node.replica.objects["Ledger"]
        if lost := self._written - ledger.notes.keys():
            raise Violation("lost", f"{node.replica.id} lost the writes of calls {', '.join(sorted(lost))}")
        if ledger.problems:
            raise Violation("objects", f"{node.replica.id}: {'; '.join(ledger.problems)}")

    def close(self) -> None:
        """Cancel all tasks at the end of the run."""
        for runner in self._runners:
            runner.close()

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        self._cluster.run_until(condition, _RECOVERY_S, what)
