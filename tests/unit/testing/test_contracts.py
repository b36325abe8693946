"""The storage contracts detect each violated guarantee."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from zmqraft.api import LogBase, PersistenceBase, SnapshotBase
from zmqraft.protocol import EntryBatch
from zmqraft.storage import MemoryLog, MemoryPersistence, MemorySnapshot
from zmqraft.storage.log.indexed_log import TermRuns
from zmqraft.testing.contracts.log import LogContract
from zmqraft.testing.contracts.persistence import PersistenceContract
from zmqraft.testing.contracts.snapshot import SnapshotContract


class Logs(LogContract):
    seeds = range(2)
    kind: type[MemoryLog] = MemoryLog

    def __init__(self) -> None:
        self.logs: dict[str, MemoryLog] = {}

    def open_log(self, name: str, snapshot: tuple[int, int, bytes] = (0, 0, b"")) -> LogBase:
        if name in self.logs:
            log = self.logs[name].crash()
            log.__class__ = self.kind
        else:
            log = self.kind(snapshot=MemorySnapshot(*snapshot))
        self.logs[name] = log
        return log


class States(PersistenceContract):
    kind: type[MemoryPersistence] = MemoryPersistence

    def __init__(self) -> None:
        self.states: dict[str, MemoryPersistence] = {}

    def open_state(self, name: str) -> PersistenceBase:
        state = self.kind()
        if name in self.states:
            vars(state).update(vars(self.states[name].crash()))
        self.states[name] = state
        return state


class Snapshots(SnapshotContract):
    kind: type[MemorySnapshot] = MemorySnapshot

    def make_snapshot(self, index: int, term: int, data: bytes) -> SnapshotBase:
        return self.kind(index, term, data)


def run_contract(contract: type[Any]) -> None:
    for name in dir(contract):
        if name.startswith("test_"):
            getattr(contract(), name)()


@pytest.mark.parametrize("contract", [Logs, States, Snapshots])
def test_memory_implementations_pass(contract: type[Any]) -> None:
    run_contract(contract)


class SyncsNothing(MemoryLog):
    def sync(self) -> None:
        pass

    def begin_sync(self) -> Callable[[], None] | None:
        return None


class ReadsTooMuch(MemoryLog):
    def read(self, first: int, last: int, size_max: int) -> EntryBatch:
        return super().read(first, last, size_max + 1)


class ReadsNothing(MemoryLog):
    def read(self, first: int, last: int, size_max: int) -> EntryBatch:
        batch = super().read(first, last, max(size_max, 40))
        return batch if batch.size <= size_max else EntryBatch.empty(first)


class KeepsTruncatedConfigs(MemoryLog):
    def truncate_after(self, index: int) -> None:
        configs = self.config_indexes()
        super().truncate_after(index)
        self._indexes.configs = configs


class DropsIdsOnTruncate(MemoryLog):
    def truncate_after(self, index: int) -> None:
        if index < self.last_index:
            self._indexes.requests = type(self.request_index)(None)
        super().truncate_after(index)


class AcceptsAnyIndex(MemoryLog):
    def append(self, batch: EntryBatch) -> None:
        super().append(batch.with_first_index(self.last_index + 1))


class OmitsSnapshotTerm(MemoryLog):
    def term_at(self, index: int) -> int | None:
        return super().term_at(index) if index >= self.first_index else None


class SkipsCompaction(MemoryLog):
    def compact(self, snapshot: SnapshotBase) -> None:
        self._check_compaction(snapshot)


class SkipsCompactionCheck(MemoryLog):
    def _check_compaction(self, snapshot: SnapshotBase) -> None:
        pass


class SkipsActivation(MemoryLog):
    def begin_compaction(self, snapshot: SnapshotBase) -> Callable[[], None]:
        super().begin_compaction(snapshot)
        return lambda: None


class DropsIdsOnCompact(MemoryLog):
    def compact(self, snapshot: SnapshotBase) -> None:
        super().compact(snapshot)
        self._indexes.requests = type(self.request_index)(None)


class KeepsEntriesOnInstall(MemoryLog):
    def install(self, snapshot: SnapshotBase) -> None:
        frames = self._frames
        super().install(snapshot)
        self._frames = frames


class InstallIsNotDurable(MemoryLog):
    def install(self, snapshot: SnapshotBase) -> None:
        before = self._durable_snapshot
        super().install(snapshot)
        self._durable_snapshot = before


class DropsSuffixOnInstall(MemoryLog):
    def install(self, snapshot: SnapshotBase) -> None:
        self._indexes.terms = TermRuns([(snapshot.index, snapshot.term + 1)])
        super().install(snapshot)


class SkipsInstallCheck(MemoryLog):
    def install(self, snapshot: SnapshotBase) -> None:
        assert self._receiver is not None
        self._receiver.received = snapshot
        super().install(snapshot)


class DropsIdsOnInstall(MemoryLog):
    def install(self, snapshot: SnapshotBase) -> None:
        super().install(snapshot)
        self._indexes.requests = type(self.request_index)(None)


class ActivatesStaleSnapshot(MemoryLog):
    def begin_compaction(self, snapshot: SnapshotBase) -> Callable[[], None]:
        super().begin_compaction(snapshot)

        def activate() -> None:
            self._durable_snapshot = snapshot

        return activate


class ChangesVotes(MemoryPersistence):
    def update_vote(self, current_term: int, voted_for: str | None) -> None:
        self.voted_for = None
        super().update_vote(current_term, voted_for)


class LosesVotes(MemoryPersistence):
    def crash(self) -> MemoryPersistence:
        state = super().crash()
        state.voted_for = None
        return state


class SharesPeers(MemoryPersistence):
    def update_peers(self, peers: Any, request_id: bytes | None, index: int | None) -> None:
        super().update_peers(peers, request_id, index)
        self._peers = peers


class ClampsReadOffset(MemorySnapshot):
    def read(self, offset: int, size: int) -> bytes:
        return super().read(min(offset, self.size - 1), size)


CONTRACTS = {MemoryLog: Logs, MemoryPersistence: States, MemorySnapshot: Snapshots}
#: All classes above that violate a guarantee.
BROKEN = [each for kind in CONTRACTS for each in kind.__subclasses__() if each.__module__ == __name__]


@pytest.mark.parametrize("broken", BROKEN)
def test_detects_violation(broken: type) -> None:
    contract = next(contract for kind, contract in CONTRACTS.items() if issubclass(broken, kind))
    derived = type("Broken", (contract,), {"kind": broken})
    with pytest.raises(AssertionError, match=r": expected .*, (found|returned|raised) "):
        run_contract(derived)
