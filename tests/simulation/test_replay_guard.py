"""A peer stops if its replay rejects an entry that it had accepted, and in no other case."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import PurePath
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from simulator.cluster import SimulatedCluster
from simulator.disk import SimulatedDisk
from zmqraft.api import StateMachineBase
from zmqraft.errors import CommandError, PeerFailedError
from zmqraft.protocol import EntryBatch, LogEntry, new_request_id
from zmqraft.server.host.replay_guard import ReplayGuard

OLD = {b"bid"}.__contains__
NEW = {b"bid", b"cancel"}.__contains__


class Auction(StateMachineBase):
    def __init__(self, accepts: Callable[[bytes], bool], result: bytes) -> None:
        self._accepts = accepts
        self._result = result
        self._history: list[bytes] = []

    def apply(self, entry: LogEntry) -> bytes:
        if not self._accepts(entry.data):
            raise CommandError("unknown command")
        self._history.append(entry.data)
        return self._result

    def query(self, data: bytes) -> bytes:
        return b" ".join(self._history)


class StoredAuction(Auction):
    """Commits each update to ``rows``, which outlives it. It crashes on a refund if it lacks the cancellation."""

    def __init__(self, accepts: Callable[[bytes], bool], rows: dict[int, bytes]) -> None:
        super().__init__(accepts, b"ok")
        self._rows = rows
        self._history = [*rows.values()]

    @property
    def last_applied(self) -> int:
        return max(self._rows, default=0)

    def apply(self, entry: LogEntry) -> bytes:
        if entry.data == b"refund" and b"cancel" not in self._history:
            raise KeyError("cancel")
        result = super().apply(entry)
        self._rows[entry.index] = entry.data
        return result


class Service(SimulatedCluster):
    def __init__(self, size: int = 3) -> None:
        super().__init__(size)
        self.crash_handler = lambda peer, failure: None
        self.deploy(NEW)

    def deploy(self, accepts: Callable[[bytes], bool], *ids: str, result: bytes = b"ok") -> None:
        self.restart_with(lambda: Auction(accepts, result), *ids)

    def restart_with(self, make_machine: Callable[[], StateMachineBase], *ids: str) -> None:
        self.make_machine = lambda peer: make_machine()
        for peer_id in ids or self.ids:
            self.kill(peer_id)
        self.start(*ids)

    def update(self, *updates: bytes) -> None:
        peer = self.peers["1"]
        for data in updates:
            self.run_until(peer.host.local_updates.submit(data, new_request_id(peer.wall_seconds()), None).done)
        self.run(1.5)

    def answers(self) -> dict[str, bytes]:
        futures = {peer.id: peer.host.local_updates.submit_query(b"", None, stale=True) for peer in self.alive}
        self.run(3.0)
        return {peer_id: future.result() for peer_id, future in futures.items() if future.done()}

    def refusals(self) -> dict[str, str]:
        return {peer.id: str(peer.failure) for peer in self.peers.values() if peer.failure}


def test_refusal_names_restore_before_it_offers_to_give_up_updates() -> None:
    """The guard cannot tell a rollback from a snapshot that has lost a part of the state."""
    service = Service(1)
    service.update(b"cancel")
    service.deploy(OLD)
    assert service.answers() == {}
    refusal = service.refusals()["1"]
    assert refusal.index("restore()") < refusal.index("To give up")


def test_rollback_of_all_peers_is_refused_until_rolled_forward() -> None:
    service = Service()
    service.update(b"bid", b"cancel")
    for _ in ("the rollback", "the restart by a supervisor"):
        service.deploy(OLD)
        assert service.answers() == {}
        assert len(service.refusals()) >= 2  # The last one may be left without a quorum before its replay.
    for words in ("entry 3 ", "unknown command", "start the code that accepts it", "delete /data/log.accepted"):
        assert all(words in refusal for refusal in service.refusals().values())
    service.deploy(NEW)
    assert service.answers() == dict.fromkeys("123", b"bid cancel")


@pytest.mark.parametrize("is_running", [False, True])
def test_deleting_the_file_gives_up_the_update(is_running: bool) -> None:
    """A peer that a supervisor has restarted may have read the file already, and wait for a quorum."""
    service = Service(1)
    service.update(b"bid", b"cancel")
    service.deploy(OLD)
    service.peers["1"].disk.unlink("/data/log.accepted")
    if not is_running:
        service.deploy(OLD)
    for _ in range(2):
        assert service.answers() == {"1": b"bid"}
        service.deploy(OLD)


def test_rolling_rollback_stops_only_the_first_peer() -> None:
    service = Service()
    service.update(b"cancel")
    service.deploy(OLD, "3")
    assert service.answers() == dict.fromkeys("12", b"cancel")
    assert service.refusals().keys() == {"3"}
    service.update(b"bid")
    assert service.answers() == dict.fromkeys("12", b"cancel bid")


def test_state_on_disk_stores_nothing_after_a_refused_entry() -> None:
    """Otherwise, a crash later in the batch would hide the rejection, and the next start would resume after it."""
    rows: dict[int, bytes] = {}
    service = Service(1)
    service.restart_with(lambda: StoredAuction(bool, rows))
    service.update(b"bid", b"cancel", b"bid", b"refund")
    rows.clear()  # The old release rebuilds its database.
    service.restart_with(lambda: StoredAuction(OLD, rows))
    assert service.answers() == {}
    service.restart_with(lambda: StoredAuction(bool, rows))
    assert service.answers() == {"1": b"bid cancel bid refund"}


def test_deadline_that_reads_the_clock_is_refused() -> None:
    service = Service(1)
    service.deploy(lambda _: service.now < 5)
    service.update(b"bid")
    service.run(5.0)
    service.deploy(lambda _: service.now < 5)
    assert service.answers() == {}
    assert "make apply() deterministic" in service.refusals()["1"]


@pytest.mark.parametrize("result", [b"ok", b"another format"])
def test_junk_and_new_results_are_harmless(result: bytes) -> None:
    service = Service()
    service.update(b"junk", b"bid", b"junk")
    service.deploy(OLD, result=result)
    assert service.answers() == dict.fromkeys("123", b"bid")


@pytest.mark.parametrize("is_wrapped_at_start", [False, True])
def test_rejection_that_apply_entries_turns_into_a_result_is_harmless(is_wrapped_at_start: bool) -> None:
    class Lenient(Auction):
        def apply_leniently(self, entries: EntryBatch, term: int) -> list[Any]:
            results = super().apply_entries(entries, term) or []
            return [b"no" if isinstance(each, CommandError) else each for each in results]

        if not is_wrapped_at_start:
            apply_entries = apply_leniently

        def start(self, peer: object) -> None:
            if is_wrapped_at_start:
                vars(self)["apply_entries"] = self.apply_leniently

    service = Service(1)
    service.restart_with(lambda: Lenient(NEW, b"ok"))
    service.update(b"junk", b"bid")
    service.restart_with(lambda: Lenient(NEW, b"ok"))
    assert service.answers() == {"1": b"bid"}


def test_replay_cures_a_peer_that_was_upgraded_too_late() -> None:
    service = Service()
    service.may_diverge = True
    service.deploy(OLD, "3")
    service.update(b"cancel")
    assert service.answers()["3"] == b""
    service.deploy(NEW, "3")
    assert service.answers()["3"] == b"cancel"
    service.deploy(OLD, "3")
    assert "3" not in service.answers()


class Data:
    """The disk of one peer, and as much of its log as the guard uses."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk()
        self.disk.mkdir("/data")
        self.disk.sync_directory("/")
        self.snapshot = SimpleNamespace(index=0)
        self.term = 1
        self.incarnation = "first"

    def term_at(self, index: int) -> int | None:
        return self.term if index >= self.snapshot.index else None

    def restart(self: Any, last_applied: int = 0) -> None:
        self.guard = ReplayGuard(self.disk, PurePath("/data"), self, self.incarnation)
        self.guard.resume_after(last_applied)

    def apply(self, first: int, last: int, rejected: Any = ()) -> None:
        values = [CommandError() if index in rejected else None for index in range(first, last + 1)]
        try:
            self.guard.check(SimpleNamespace(first_index=first, last_index=last), values)
        finally:
            self.guard.store()

    def refuses(self, index: int) -> bool:
        self.restart()
        try:
            self.guard.check(SimpleNamespace(first_index=index, last_index=index), [CommandError()])
        except PeerFailedError:
            return True
        return False


@pytest.fixture
def data() -> Data:
    data = Data()
    data.restart()
    data.apply(1, 9, rejected={2})
    assert data.refuses(5)
    data.restart()
    return data


def test_file_stays_small_and_exact_across_snapshots(data: Data) -> None:
    random = Random(1)
    rejected = {*random.sample(range(60_000), 9000)}
    for first in range(10, 60_000, 2500):
        data.snapshot.index = max(first - 9000, 0)
        data.apply(first, first + 2499, rejected)
        if random.random() < 0.2:
            data.restart()
    assert len(data.disk.content("/data/log.accepted")) <= 5 * 512
    for index in [*range(50_330, 50_340), *range(data.snapshot.index + 1, 60_010, 53)]:
        assert data.refuses(index) == (index not in rejected)


@pytest.mark.parametrize("change", [{"term": 7}, {"term": None}, {"incarnation": "second"}], ids=str)
def test_file_of_another_history_is_ignored(data: Data, change: dict[str, object]) -> None:
    vars(data).update(change)
    assert not data.refuses(5)


def test_damage_causes_no_refusal(data: Data) -> None:
    for offset in range(512):
        data.disk.flip("/data/log.accepted", offset, 2)
        assert not data.refuses(2)
        data.disk.flip("/data/log.accepted", offset, 2)


def test_full_disk_only_delays_the_record(data: Data, caplog: pytest.LogCaptureFixture) -> None:
    data.disk.is_full = True
    data.apply(1, 5000, rejected={2})
    assert "a rollback could undo updates unnoticed" in caplog.text
    data.disk.is_full = False
    data.guard.store()
    assert data.refuses(5000)


def test_file_that_is_deleted_during_a_start_stays_deleted(data: Data) -> None:
    """A supervisor keeps restarting a refused peer, so the operator often deletes the file during its ``restore``."""
    with pytest.raises(PeerFailedError):
        data.apply(1, 9, rejected={2, 5})
    data.restart()
    data.disk.unlink("/data/log.accepted")
    data.guard.store()
    data.apply(1, 9, rejected={2, 5})
    assert not data.refuses(5)
    assert data.refuses(6)


def test_refused_replay_adds_no_accepted_entries(data: Data) -> None:
    data.apply(1, 4)
    with pytest.raises(PeerFailedError):
        data.apply(5, 9, rejected={5})
    assert not data.refuses(2)


def test_state_on_disk_cannot_resume_after_a_refused_entry(data: Data) -> None:
    with pytest.raises(PeerFailedError):
        data.apply(1, 9, rejected={2, 5})
    with pytest.raises(PeerFailedError, match="entry 5, but the state machine may have stored a replay"):
        data.restart(last_applied=9)
    data.restart()
    data.apply(1, 6, rejected={2})
    data.restart(last_applied=6)
