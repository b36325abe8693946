"""What a backup records about its cluster, and what it keeps of a log that is compacted meanwhile."""

from __future__ import annotations

import io
import warnings
from unittest.mock import Mock

import pytest

from support.storage.backups import scripted_leader
from support.virtual.session_driver import entry_frames
from zmqraft.backup import download as module
from zmqraft.backup.download import Head, download
from zmqraft.backup.file import Backup
from zmqraft.backup.restore import restored_data
from zmqraft.constants import DISCARD_MARKER
from zmqraft.errors import RequestTimeoutError, ZmqRaftError
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk
from zmqraft.protocol.status import read_status

URL = "tcp://10.0.0.1:8047"


@pytest.mark.parametrize(
    ("cluster_id", "suspects", "needs_new_secret"),
    [(None, [], True), ("id", [], False), ("id", ["plain"], True), ("id", ["keyed"], False)],
)
def test_records_the_secret_if_zmq_raft_may_have_run(
    cluster_id: str | None, suspects: list[str], needs_new_secret: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmqraft.backup.download.hash_secret", bytes.upper)  # The real hash is slow by design.
    config = Mock(cluster_id=cluster_id, peers=[("plain", URL), ("keyed", f"{URL}?key=abc")])
    status = read_status({"hasObjects": False, "zmqRaftMembers": suspects})
    head = Head.of(Mock(client_options={"secret": b"secret"}), config, status)
    assert head.secret_hash == (b"SECRET" if needs_new_secret else b"")
    assert head.members == {"plain": URL, "keyed": URL}


def entries(first: int, last: int) -> EntryBatch:
    return EntryBatch.from_frames(first, entry_frames(first, last))


def snapshot(index: int, data: bytes = b"state") -> list[SnapshotChunk]:
    parts = {0: data[:2], 2: data[2:]}
    return [SnapshotChunk(index=index, term=1, offset=at, size=len(data), data=part) for at, part in parts.items()]


def downloaded(items: list[EntriesItem], **status: object) -> Backup:
    """Back up a plain log that ends with entry 5."""
    file = io.BytesIO()
    indexes = [item.index for item in items if isinstance(item, SnapshotChunk) and item.offset == 0]
    with scripted_leader([("a", URL)], 5, items, indexes, hasObjects=False, **status) as cluster:
        download(cluster, file, warn=warnings.warn)
    return Backup(file, "backup")


@pytest.mark.parametrize(
    ("items", "state", "indexes"),
    [
        pytest.param([entries(1, 2), entries(3, 9)], b"", [1, 2, 3, 4, 5], id="growing log"),
        pytest.param([entries(1, 2), *snapshot(3), entries(4, 5)], b"state", [4, 5], id="compacted"),
        pytest.param([snapshot(3)[0], entries(1, 5)], b"", [1, 2, 3, 4, 5], id="abandoned snapshot"),
        pytest.param([*snapshot(2), snapshot(4)[0], entries(3, 5)], b"state", [3, 4, 5], id="abandoned second"),
        pytest.param([SnapshotChunk(3, 1, 0, 9000, bytes(8000)), *snapshot(5)], b"state", [], id="shorter snapshot"),
        pytest.param([snapshot(3)[0], *snapshot(5, b"newer")], b"newer", [], id="replaced snapshot"),
    ],
)
def test_keeps_the_last_complete_snapshot(items: list[EntriesItem], state: bytes, indexes: list[int]) -> None:
    backup = downloaded(items)
    assert b"".join(backup.chunks()) == state
    assert [entry.index for batch in backup.batches() for entry in batch] == indexes


def test_reports_fewer_entries_than_promised() -> None:
    kept = entries(4, 5)
    discarded = [entries(1, 2), *snapshot(3, DISCARD_MARKER), kept]
    assert downloaded(discarded, keepBytes=kept.size).snapshot.index == 3
    with pytest.raises(ZmqRaftError, match="discarded the entries up to 3"):
        downloaded(discarded, keepBytes=kept.size + 1)
    with pytest.warns(UserWarning, match=f"only {kept.size} bytes"):
        downloaded([*snapshot(3), kept], keepBytes=kept.size + 1)


def id_record(first_index: int, count: int = 1) -> bytes:
    return b"request id" + bytes((first_index, 0)) + first_index.to_bytes(7, "little") + bytes((count - 1,))


def downloaded_with_pages(items: list[EntriesItem], pages: list[object], *, is_receiving: bool = False) -> Backup:
    """Back up a log that ends with entry 9. Each page is an error, or a first index and the response to it."""
    remaining = iter(pages)

    def respond(protocol: object, first_index: int = 0, **_: object) -> object:
        if protocol is Protocols.PEER_STATUS:
            return ({"hasObjects": False},)
        page = next(remaining)
        if isinstance(page, Exception):
            raise page
        assert first_index == page[0]
        return (*page[1:], None, ())

    file = io.BytesIO()
    with scripted_leader([("a", URL)], 9, items, []) as cluster:
        cluster.timeout = 1.0
        module.ZmqRaftClient().__enter__().request.side_effect = respond
        module._BackupSubscriber().__enter__().is_receiving = is_receiving
        download(cluster, file)
    return Backup(file, "backup")


@pytest.mark.parametrize(("second", "kept"), [((2, 3), 3), ((2, 6), 3), ((4, 2), 1), ((5, 1), 0)])
def test_compaction_between_pages_of_request_ids_needs_no_restart(second: tuple[int, int], kept: int) -> None:
    pages = [(1, 4, 1000, id_record(1)), (2, 20, 1001, id_record(*second) + id_record(8))]
    head = downloaded_with_pages([*snapshot(4), entries(5, 9)], pages).snapshot
    assert (head.index, head.requests_expired_until) == (4, 1001)
    assert head.request_ids == id_record(1) + (id_record(second[0], kept) if kept else b"")


def test_later_snapshot_needs_only_the_new_request_ids() -> None:
    pages = [(1, 2, 0, id_record(1, 2)), (3, 9, 0, id_record(3)), (4, 9, 0, b"")]
    backup = downloaded_with_pages([*snapshot(2), *snapshot(9)], pages)
    assert backup.snapshot.request_ids == id_record(1, 2) + id_record(3)


@pytest.mark.parametrize("leader_index", [5, 4], ids=["interrupted snapshot", "leader with an older snapshot"])
def test_restarts_are_limited(leader_index: int) -> None:
    def back_up(restart_count: int) -> None:
        items = [snapshot(5)[0]] * restart_count + snapshot(5)
        indexes = [leader_index] * restart_count + [5]
        with scripted_leader([("a", URL)], 5, items, indexes, hasObjects=False) as cluster:
            download(cluster, io.BytesIO())

    back_up(5)
    with pytest.raises(ZmqRaftError, match="started over 5 times"):
        back_up(6)


def test_restart_leaves_a_former_leader() -> None:
    """A former leader still serves the request ids of its older snapshot, but refuses a read index."""
    with scripted_leader([("a", URL)], 5, [], []) as cluster:
        client = module.ZmqRaftClient().__enter__()
        log = module._BackupSubscriber().__enter__()
        log.get_batch.side_effect = lambda: SnapshotChunk(index=5, term=1, offset=0, size=5, data=b"state")

        def respond(protocol: object, *_: object, **__: object) -> object:
            if protocol is Protocols.PEER_STATUS:
                return ({"hasObjects": False},)
            # The leader has changed after the first read index.
            snapshot_index = 5 if client.read_index.call_count > 1 else 4
            return (snapshot_index, 0, b"", None, ())

        client.request.side_effect = respond
        download(cluster, file := io.BytesIO())
    assert Backup(file, "backup").snapshot.index == 5


def test_page_may_wait_behind_the_log_on_a_slow_link() -> None:
    pages = [RequestTimeoutError("no page"), (1, 9, 0, id_record(9))]
    assert downloaded_with_pages(snapshot(9), pages, is_receiving=True).snapshot.request_ids == id_record(9)
    with pytest.raises(RequestTimeoutError, match="no page"):
        downloaded_with_pages(snapshot(9), pages)


def test_restores_only_up_to_an_entry_that_it_has() -> None:
    backup = downloaded([*snapshot(3), entries(4, 5)])
    for before, last_index in ((None, 5), (5, 4), (4, 3)):
        assert restored_data(backup, before)[1] == f"the entries up to {last_index}"
    for before, problem in ((3, "too old"), (6, "too new")):
        with pytest.raises(ZmqRaftError, match=problem):
            restored_data(backup, before)
