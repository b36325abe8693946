"""Clusters under steady writes, on disks of the size that docs/sizing.md asks for.

All sizes and rates shrink by one factor, so that the fixed margins keep their share of the disk. Times do not change.
"""

from __future__ import annotations

import contextlib
import itertools
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any, Final

from simulator.applications import _RaftPeer
from simulator.callers import Application, SimulatedObjectPeer
from simulator.cluster import SECRET, SimulatedCluster
from simulator.environment import Violation
from simulator.peer import SimulatedPeer
from simulator.runner import Process
from simulator.thresholds import Thresholds, default_of
from zmqraft import KeyValue, LogEntry, constants
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.config.settings import CompactSettings, DataSettings, ObjectLimits
from zmqraft.errors import DiskFullError, RequestTimeoutError
from zmqraft.replicated.agent.agent import Agent, AgentConfig
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.agent.member import Member
from zmqraft.server.engine.disk_space import disk_size_needed
from zmqraft.server.runtime.parts import NoStateMachine
from zmqraft.storage.fs.failure import is_disk_full

#: The bytes that stand for one MiB. With fewer, headers would distort the sizes.
MIB: Final = 1024
#: The bytes of one write. A small log file holds two.
WRITE_SIZE: Final = 15 * MIB
#: In bytes per second.
WRITE_RATE: Final = 30 * MIB
#: The writes that are sent together.
_BATCH_LENGTH: Final = 2
#: The writer waits while so many entries are uncommitted.
_IN_FLIGHT_MAX: Final = 4
#: The allowance for the request ids in a snapshot, in bytes.
_REQUEST_IDS_SIZE: Final = 8 * MIB
#: The most bytes that a transaction adds to its value.
_TRANSACTION_OVERHEAD: Final = 200
_AFTER_BYTES: Final = 64 * MIB
#: The sizes that affect disk usage, by owner.
_SCALED: Final = {
    "Limits": ("apply_size_max", "catch_up_margin"),
    "constants": ("SMALL_INDEX_FILE_SIZE", "INDEX_FILE_DATA_SIZE_MAX"),
    "protocol.part_size": ("PART_SIZE_MAX",),
    "replicated.leader.executor": ("_ENTRY_SIZE", "_ENTRY_SIZE_MIN", "_UNCOMMITTED_SIZE_MAX"),
    "replicated.messages": ("BATCH_SIZE",),
    "server.engine.clients.entry_streams": ("ITERATION_SIZE_MAX", "_BOOST_SIZE_MAX"),
    "server.engine.clients.log_readers": ("_SNAPSHOT_SIZE_MIN",),
    "server.engine.clients.requests": ("UNCOMMITTED_SIZE_MAX",),
    "server.engine.clients.stream_window": ("WINDOW_SIZE_MAX",),
    "server.engine.disk_space": ("_FILE_MARGIN", "_RESERVE", "_NOTICE_ROOM"),
    "server.host.compaction_policy": ("_GAIN_MIN", "_ESTIMATE_MIN"),
    "server.host.host": ("_APPLY_QUEUE_SIZE_MAX", "_APPLY_STEP_SIZE_MAX"),
    "storage.fs.data_directory": ("_RESERVE_MAX",),
    "storage.log.file_log": ("_EARLY_ROLLOVER_SIZE",),
}


@dataclass(frozen=True)
class Setup:
    """The settings and the hardware of a cluster.

    Attributes:
        kept_mib: ``keepBytes``, or ``historySize`` for objects.
        state_mib: The size of the state.
        apply_speed: The rate at which peers apply entries, as a multiple of the write rate.
        link_speed: The rate at which a peer sends to each of the others, as a multiple of the write rate.
        snapshot_s: The seconds that it takes to write a snapshot.
    """

    kept_mib: int
    state_mib: int = 0
    apply_speed: float = 2.0
    link_speed: float = 20.0
    snapshot_s: float = 0.0

    @property
    def interval_size(self) -> int:
        """The approximate bytes of entries between two snapshots."""
        return max(self.kept_mib * MIB, self.state_mib * MIB, _AFTER_BYTES)


class Service(SimulatedCluster):
    """Three peers and a writer. No disk may fill, and no write may be refused. Use it within its `thresholds`."""

    #: The choices for `Setup.kept_mib` and `Setup.state_mib`.
    SIZES: tuple[tuple[int, int], ...]
    _FILE_SIZE = 32 * MIB

    def __init__(self, seed: int, setup: Setup, trace_kept: int | None) -> None:
        self.setup = setup
        self.is_writing = True
        #: The bytes that the writer has sent.
        self.written_size = 0
        self._numbers = itertools.count()
        super().__init__(
            seed=seed,
            trace_kept=trace_kept,
            index_file_capacity=self._FILE_SIZE // (4 * MIB),
            max_log_entry_data_size=16 * MIB,
            peer_msg_data_size=32 * MIB,
            election_timeout_min=3.0,
            election_timeout_max=4.0,
            append_entries_heartbeat_interval=1.2,
        )
        self.limits.uncommitted_count_max = 64
        self.limits.append_size_max = 32 * MIB
        self.limits.fragment_size_min = 64 * MIB
        self.make_machine = self._make_slow_machine
        self.apply_handler = lambda peer, batch: peer.occupy("applier", batch.size / WRITE_RATE / setup.apply_speed)
        self.call_at(0.0, self._keep_writing)

    @classmethod
    def thresholds(cls) -> Thresholds:
        """Return the sizes that affect disk usage, at the scale of `MIB`."""
        scaled = {(owner, name): default_of(owner, name) * MIB >> 20 for owner in _SCALED for name in _SCALED[owner]}
        return scaled | {("storage.log.file_log:FileLog.open", "data_size_max"): cls._FILE_SIZE}

    def add(self, peer_id: str, members: Any) -> SimulatedPeer:
        peer = super().add(peer_id, members)
        data = DataSettings("/data", compact=self._compact_settings())
        peer.settings = replace(peer.settings, data=data, max_log_entry_data_size=16 * MIB)
        peer.disk.capacity = self.disk_size()
        peer.allocation_size = default_of("storage.log.file_log", "_ALLOCATION_SIZE") * MIB >> 20
        # All receivers share a sender's bandwidth.
        for sender_id in self.peers:
            self.network.bandwidth[sender_id] = (len(self.peers) - 1) * self.setup.link_speed * WRITE_RATE
        return peer

    def disk_size(self) -> int:
        """Return the documented size of a disk."""
        return self._size_for(self._compact_settings())

    def end(self) -> None:
        """Release what the run has left."""

    def write_burst(self, size: int) -> None:
        """Send ``size`` bytes to the leader at once. It may refuse them."""
        if (leader := self.leader()) is not None:
            for _ in range(size // WRITE_SIZE):
                self._write(leader, next(self._numbers))

    def _size_for(self, compact: CompactSettings) -> int:
        snapshot_size = self.setup.state_mib * MIB + _REQUEST_IDS_SIZE
        return disk_size_needed(compact, entry_size=WRITE_SIZE, snapshot_size=snapshot_size, write_rate=WRITE_RATE)

    def _compact_settings(self) -> CompactSettings:
        return CompactSettings(after_bytes=_AFTER_BYTES, keep_bytes=self.setup.kept_mib * MIB)

    def _new_machine(self, peer: SimulatedPeer) -> Any:
        return _Checksum(_State(), self.setup.state_mib * MIB)

    def _make_slow_machine(self, peer: SimulatedPeer) -> Any:
        def slow_snapshot(snapshot: Callable[[], object]) -> object:
            peer.occupy("compaction", self.setup.snapshot_s)
            return snapshot()

        machine = self._new_machine(peer)
        if self.setup.state_mib:
            machine.snapshot = partial(slow_snapshot, machine.snapshot)
        return machine

    def _fail(self, peer: SimulatedPeer, failure: BaseException) -> None:
        if is_disk_full(failure):
            raise Violation("disk full", f"{peer.id} stopped: {failure}")
        super()._fail(peer, failure)

    def _check_state(self, peer: SimulatedPeer) -> None:
        if isinstance(peer.machine, _Checksum):
            self.invariants.check_replica_state(peer, peer.machine.state.index, peer.machine.state.checksum)

    def _keep_writing(self) -> None:
        self.call_at(self.now + _BATCH_LENGTH * WRITE_SIZE / WRITE_RATE, self._keep_writing)
        leader = self.leader()
        if leader is None or not self.is_writing:
            return
        if shortage := leader.running.disk.cluster_shortage(leader.now()):
            raise Violation("refused write", shortage.reason)
        if self._count_in_flight(leader) < _IN_FLIGHT_MAX:
            for _ in range(_BATCH_LENGTH):
                self._write(leader, next(self._numbers))
                self.written_size += WRITE_SIZE

    def _count_in_flight(self, leader: SimulatedPeer) -> int:
        return leader.log.last_index - leader.running.raft.commit_index

    def _write(self, leader: SimulatedPeer, number: int) -> None:
        request_id = int(leader.wall_seconds()).to_bytes(4) + number.to_bytes(8)
        leader.host.local_updates.submit(b"x" * (WRITE_SIZE - constants.ENTRY_HEADER_SIZE), request_id, 2.0)


@dataclass
class _State:
    index: int = 0
    checksum: int = 0


class _Checksum(StateMachineBase):
    """Has a snapshot of constant size."""

    def __init__(self, state: _State, snapshot_size: int) -> None:
        self.state = state
        self._snapshot_size = snapshot_size

    def apply(self, entry: LogEntry) -> None:
        self.state.index = entry.index
        self.state.checksum = zlib.crc32(entry.request_id, self.state.checksum)

    def snapshot(self) -> bytes:
        return (b"%d" % self.state.checksum).ljust(self._snapshot_size)

    def restore(self, snapshot: SnapshotBase) -> None:
        self.state.index = snapshot.index
        self.state.checksum = int(b"".join(snapshot.chunks()).strip())


class _StoredChecksum(_Checksum):
    @property
    def last_applied(self) -> int:
        return self.state.index


class PlainLog(Service):
    """A log with ``discard``."""

    SIZES = ((64, 0), (400, 0), (640, 0))

    def _compact_settings(self) -> CompactSettings:
        return replace(super()._compact_settings(), discard=True)

    def _new_machine(self, peer: SimulatedPeer) -> StateMachineBase:
        return NoStateMachine()


class StateInMemory(Service):
    """A state machine that replays its log at each start, with a number in ``keepBytes``."""

    SIZES = ((64, 1), (128, 400), (256, 1), (768, 1))


class StateOnDisk(StateInMemory):
    """A state machine that resumes where it stopped. Its own files are on another disk."""

    def __init__(self, seed: int, setup: Setup, trace_kept: int | None) -> None:
        super().__init__(seed, setup, trace_kept)
        self._states: dict[str, _State] = {}

    def wipe(self, peer_id: str) -> None:
        super().wipe(peer_id)
        del self._states[peer_id]

    def _new_machine(self, peer: SimulatedPeer) -> StateMachineBase:
        return _StoredChecksum(self._states.setdefault(peer.id, _State()), self.setup.state_mib * MIB)


class Defaults(Service):
    """A state machine with the default settings, and therefore with large files."""

    SIZES = ((32, 1), (32, 150), (32, 600))
    _FILE_SIZE = 1024 * MIB - 1

    def disk_size(self) -> int:
        return self._size_for(super()._compact_settings()) + 1024 * MIB

    def _compact_settings(self) -> CompactSettings:
        return CompactSettings(after_bytes=_AFTER_BYTES)


class Objects(Service):
    """A `KeyValue` store whose keys are overwritten in turn."""

    SIZES = ((32, 15), (32, 320), (512, 15))

    def __init__(self, seed: int, setup: Setup, trace_kept: int | None) -> None:
        super().__init__(seed, setup, trace_kept)
        self._processes: list[Process] = []
        self._applications: dict[str, Application] = {}

    def disk_size(self) -> int:
        return (4 * self.setup.state_mib + 5 * self.setup.kept_mib + 200) * MIB + 4 * WRITE_RATE

    def end(self) -> None:
        for process in self._processes:
            process.close()

    def _compact_settings(self) -> CompactSettings:
        return CompactSettings()

    def _new_machine(self, peer: SimulatedPeer) -> Member:
        process = Process(self, peer, f"member {peer.id}", Random(f"{self.seed} process {len(self._processes)}"))
        process.incarnation = peer.incarnation
        self._processes.append(process)
        limits = ObjectLimits(history_size=self.setup.kept_mib * MIB)
        urls = dict(peer.settings.peer_urls)
        config = AgentConfig(peer.id, urls, SECRET, lambda *_: _RaftPeer(peer, lambda: None), limits=limits)
        store = KeyValue()
        agent = Agent(config, catalog_of({"KeyValue": store}, []), process)
        self._applications[peer.id] = Application(process, 1, SimulatedObjectPeer(process, agent), store, agent)
        process.call_later(0.0, agent.start)
        agent.open_peer(lambda: False)
        assert agent._opened is not None
        return agent._opened[0]

    def _count_in_flight(self, leader: SimulatedPeer) -> int:
        return self._applications[leader.id].pending

    def _write(self, leader: SimulatedPeer, number: int) -> None:
        key = str(number % (self.setup.state_mib * MIB // WRITE_SIZE))
        value = Random(number).randbytes(WRITE_SIZE - _TRANSACTION_OVERHEAD)

        async def update(application: Application) -> None:
            with contextlib.suppress(RequestTimeoutError, DiskFullError):
                await application.caller._apply(application.bank.update, ({key: value},), {})

        self._applications[leader.id].spawn(update)
