"""zmqraft and zmq-raft open, extend, truncate and compact each other's data directories."""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import itertools
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any

import msgpack
import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import read_log
from support.storage.logs import compact_to
from support.zmq_raft.files import COMPAT, DIRECTORIES, EXPECTED, recorded_entries
from support.zmq_raft.node import NodeProcess
from support.zmq_raft.node_clients import entry_of
from zmqraft.api import SnapshotContext
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, new_request_id, request_id_to_base64
from zmqraft.server import FileLog, RaftPersistence
from zmqraft.storage.recovery.verification import Severity, verify

CAPACITY = 8
#: zmq-raft stores integers from 2^31 on as float64 in MessagePack.
TERMS = [1, 2**31 - 1, 2**31, 2**31 + 5, 2**32 + 1, 2**45, 2**53 - 1]


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    with NodeProcess("data.js") as process:
        yield process
        assert process.stop() == 0, process


@contextlib.contextmanager
def python_log(data: Path) -> Iterator[FileLog]:
    data.mkdir(exist_ok=True)
    with contextlib.closing(FileLog.open(data / "log", data / "snap", capacity=CAPACITY)) as log:
        yield log


@contextlib.contextmanager
def node_log(node: NodeProcess, data: Path) -> Iterator[dict[str, Any]]:
    data.mkdir(exist_ok=True)
    info = node.call("openLog", directory=str(data), options={"indexFileCapacity": CAPACITY})
    try:
        yield info
    finally:
        node.call("closeLog")


class SharedLog:
    """A log that either side opens for each operation, with the expected entries."""

    def __init__(self, node: NodeProcess, data: Path) -> None:
        self.node = node
        self.data = data
        data.mkdir(exist_ok=True)
        self.entries: list[LogEntry] = []
        self.snapshot = (0, 0, b"")

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.snapshot[0]

    def append(self, by_node: bool, entries: Sequence[LogEntry]) -> None:
        """Append entries. If their indexes exist already, replace the old ones."""
        index = entries[0].index
        if by_node:
            frames = [base64.b64encode(entry.to_bytes()).decode() for entry in entries]
            with node_log(self.node, self.data):
                self.node.call("append", entries=frames, index=index)
        else:
            with python_log(self.data) as log:
                if index <= log.last_index:
                    log.truncate_after(index - 1)
                log.append(EntryBatch.from_entries(entries))
                log.sync()
        self.entries = [entry for entry in self.entries if entry.index < index] + list(entries)

    def compact(self, by_node: bool, index: int, content: bytes) -> None:
        term = next(entry.term for entry in self.entries if entry.index == index)
        if by_node:
            with node_log(self.node, self.data):
                self._install(index, term, content, compaction=True)
        else:
            with python_log(self.data) as log:
                compact_to(log, index, SnapshotContext(None, 0, log.packed_requests(index)), content)
        self.snapshot = (index, term, content)
        self.entries = [entry for entry in self.entries if entry.index > index]

    def install(self, by_node: bool, index: int, term: int, content: bytes) -> None:
        """Install a leader's snapshot over a log that does not match."""
        if by_node:
            with node_log(self.node, self.data):
                self._install(index, term, content, compaction=False)
            # zmq-raft reports success before the new log has its file. If another process opens the log first, it
            # creates the same file.
            name = f"{index + 1:014x}.rlog"
            wait_for(lambda: list((self.data / "log").rglob(name)), f"zmq-raft to create {name}")
        else:
            with python_log(self.data) as log:
                receiver = log.begin_receive(index, term, len(content), SnapshotContext())
                receiver.write(content)
                log.install(receiver.finish())
        self.snapshot = (index, term, content)
        self.entries = []

    def _install(self, index: int, term: int, content: bytes, compaction: bool) -> None:
        data = base64.b64encode(content).decode()
        self.node.call("install", index=index, term=term, data=data, compaction=compaction)

    def check(self) -> None:
        """Check that both sides read the expected entries without errors."""
        check_both_read(self.node, self.data, self.entries, self.snapshot)


def check_both_read(
    node: NodeProcess,
    data: Path,
    entries: Sequence[LogEntry],
    snapshot: tuple[int, int, bytes],
    *,
    ids: bool = True,
) -> None:
    """Check that both sides read these entries. With ``ids``, zmq-raft must also find them by their request ids."""
    index, term, content = snapshot
    last = (entries[-1].index, entries[-1].term) if entries else (index, term)
    with node_log(node, data) as info:
        assert (info["firstIndex"], info["lastIndex"], info["lastTerm"]) == (index + 1, *last)
        assert info["snapshot"] == {"index": index, "term": term, "size": len(content)}
        assert [entry_of(value) for value in node.call("entries")] == list(entries)
        assert base64.b64decode(node.call("snapshotData")) == content
        for entry in entries[-20:]:
            if ids and not entry.is_checkpoint:
                assert node.call("find", id=entry.request_id.hex()) == entry.index
    # These directories have no state file, which `verify` reports.
    bad = [report for report in verify(data) if report.severity is Severity.BAD and Path(report.path).exists()]
    assert bad == []
    with python_log(data) as log:
        assert (log.first_index, log.last_index, log.last_term) == (index + 1, *last)
        assert (log.snapshot.index, log.snapshot.term) == (index, term)
        assert b"".join(log.snapshot.chunks()) == content
        for entry in entries:
            if not entry.is_checkpoint:
                assert log.find_request(entry.request_id) == entry.index
    assert read_log(data) == list(entries)


_lengths = itertools.count(1)


def fresh(first: int, count: int, term: int) -> list[LogEntry]:
    """Return entries with new request ids, each longer than all earlier ones.

    `test_overwrite_with_same_length` covers entries of equal length.
    """
    return [
        LogEntry(index, term, EntryType.STATE, new_request_id(), b"%d " % index + b"x" * next(_lengths))
        for index in range(first, first + count)
    ]


@pytest.fixture(params=[True, False], ids=["node first", "python first"])
def node_first(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


def test_random_alternating_operations(node: NodeProcess, tmp_path: Path, seed: int) -> None:
    """Each side continues where the other one stopped, replaces its entries, and compacts or replaces its log."""
    random = Random(seed)
    for number in range(4):
        log = SharedLog(node, tmp_path / str(number))
        term = 1
        for step in range(40):
            by_node = random.random() < 0.5
            term += random.choice([0, 0, 1, 5])
            chosen = random.random()
            first = log.snapshot[0] + 1
            if chosen < 0.5 or not log.entries:
                log.append(by_node, fresh(log.last_index + 1, random.randrange(1, 30), term))
            elif chosen < 0.8:
                index = random.randrange(first, log.last_index + 1)
                term += 1
                log.append(by_node, fresh(index, random.randrange(1, 30), term))
            elif chosen < 0.95:
                log.compact(
                    by_node, random.randrange(first, log.last_index + 1), random.randbytes(random.randrange(1, 5000))
                )
            else:
                term += 1
                log.install(by_node, log.last_index + random.randrange(1, 100), term, random.randbytes(300_000))
            if step % 5 == 4:
                log.check()


def test_all_entry_types_and_large_terms(node: NodeProcess, tmp_path: Path, node_first: bool) -> None:
    log = SharedLog(node, tmp_path)
    by_node = node_first
    for term in TERMS:
        first = log.last_index + 1
        config = msgpack.packb([["1", "tcp://127.0.0.1:8047"], ["2", "tcp://127.0.0.1:8147"]])
        entries = [
            LogEntry.checkpoint(first, term),
            LogEntry(first + 1, term, EntryType.CONFIG, new_request_id(), config),
            LogEntry(first + 2, term, EntryType.STATE, new_request_id(), b"\x00"),
            LogEntry(first + 3, term, EntryType.STATE, new_request_id(), b"\xff" * 100_000),
        ]
        log.append(by_node, entries)
        by_node = not by_node
        log.check()
    log.compact(by_node, log.last_index - 5, b"state")
    log.check()


def test_detects_corruption_after_zmq_raft_appends(node: NodeProcess, tmp_path: Path) -> None:
    """Entries that zmq-raft has written have no checksum, but those of zmqraft keep theirs."""
    log = SharedLog(node, tmp_path)
    log.append(False, fresh(1, 3, 1))
    log.append(True, fresh(4, 2, 1))
    log.check()
    (path,) = tmp_path.rglob("*.rlog")
    content = bytearray(path.read_bytes())
    content[content.index(b"2 xx")] ^= 1
    path.write_bytes(content)
    assert [report.path for report in verify(tmp_path) if report.severity is Severity.BAD] == [str(path)]
    with pytest.raises(CorruptionError) as caught, python_log(tmp_path) as opened:
        opened.read(2, 2, 1000)
    assert caught.value.index == 2


def test_overwrite_with_same_length(node: NodeProcess, tmp_path: Path) -> None:
    """zmq-raft replaces the last entries of a zmqraft file by the same number of entries of the same length.

    That cannot be distinguished from corruption.
    """
    entries = [LogEntry(index, 1, EntryType.STATE, new_request_id(), b"data") for index in range(1, 6)]
    log = SharedLog(node, tmp_path)
    log.append(False, entries)
    log.append(True, [dataclasses.replace(entries[-1], term=2, request_id=new_request_id())])
    with pytest.raises(CorruptionError, match=r"entry 5 .* does not match its checksum"), python_log(tmp_path):
        pass
    # With one more entry, it can be distinguished.
    log.append(True, fresh(6, 1, 2))
    log.check()


@pytest.mark.parametrize("name", DIRECTORIES)
def test_both_read_recorded_directories(node: NodeProcess, tmp_path: Path, name: str) -> None:
    data = tmp_path / name
    shutil.copytree(COMPAT / name, data)
    snapshot = EXPECTED[name]["snapshot"]
    entries = recorded_entries(name)
    content = bytes.fromhex(snapshot.get("data", ""))
    check_both_read(node, data, entries, (snapshot["index"], snapshot["term"], content), ids=False)


# --- state files ----------------------------------------------------------------------------------------------------

PEERS = [("1", "tcp://127.0.0.1:8047"), ("2", "tcp://127.0.0.1:8147")]
MORE_PEERS = [*PEERS, ("3", "tcp://127.0.0.1:8247")]


@contextlib.contextmanager
def node_state(node: NodeProcess, file: Path) -> Iterator[dict[str, Any]]:
    info = node.call("openState", file=str(file), peers=[{"id": id, "url": url} for id, url in PEERS])
    try:
        yield info
    finally:
        node.call("closeState")


def python_state(file: Path) -> contextlib.closing[RaftPersistence]:
    return contextlib.closing(RaftPersistence.open(file, peer_id="1", cluster=b"secret"))


def plain_peers(value: Any) -> Any:
    """Return a configuration of either side in a common form."""
    if isinstance(value, dict) and "old" in value:
        return {name: plain_peers(value[name]) for name in ("old", "new")}
    return [(peer["id"], peer["url"]) if isinstance(peer, dict) else tuple(peer) for peer in value]


def check_state(
    node: NodeProcess, file: Path, term: int, vote: str | None, peers: Any, request_id: bytes | None, index: int | None
) -> None:
    key = None if request_id is None else request_id_to_base64(request_id)
    with node_state(node, file) as info:
        assert info["currentTerm"] == term
        assert info["votedFor"] == vote
        assert plain_peers(info["peers"]) == plain_peers(peers)
        assert (info["peersUpdateRequest"], info["peersIndex"]) == (key, index)
    with python_state(file) as state:
        assert (state.current_term, state.voted_for) == (term, vote)
        # Until a peer has stored the members, those in the settings apply.
        assert plain_peers(state.peers or PEERS) == plain_peers(peers)
        assert (state.peers_update_request, state.peers_index) == (request_id, index)


def test_alternating_state_file_writes(node: NodeProcess, tmp_path: Path, node_first: bool) -> None:
    file = tmp_path / "raft.pers"
    by_node = node_first
    peers: Any = PEERS
    request_id: bytes | None = None
    index: int | None = None
    for term, vote in zip(TERMS, ["1", None, "2", "1", None, "a peer called \u00e9", "1"], strict=True):
        if by_node:
            with node_state(node, file):
                node.call("updateState", changes={"currentTerm": term, "votedFor": vote})
        else:
            with python_state(file) as state:
                state.update_vote(term, vote)
        check_state(node, file, term, vote, peers, request_id, index)

        peers = {"old": PEERS, "new": MORE_PEERS} if peers == PEERS else PEERS
        request_id = None if request_id else new_request_id()
        index = term
        if by_node:
            key = request_id and request_id_to_base64(request_id)
            changes = {"peers": peers, "peersUpdateRequest": key, "peersIndex": index}
            with node_state(node, file):
                node.call("updateState", changes=changes)
        else:
            with python_state(file) as state:
                state.update_peers(peers, request_id, index)
        check_state(node, file, term, vote, peers, request_id, index)
        by_node = not by_node


@pytest.mark.parametrize("name", ["raft.pers", "raft-torn.pers"])
def test_both_read_recorded_state_files(node: NodeProcess, tmp_path: Path, name: str) -> None:
    file = tmp_path / name
    shutil.copy(COMPAT / name, file)
    expected = EXPECTED[name]
    request_id = bytes.fromhex("65956dd526f27e10dc00000d")
    arguments = (expected["currentTerm"], expected["votedFor"], expected["peers"], request_id, expected["peersIndex"])
    check_state(node, file, *arguments)
    # From now on, both sides write alternately.
    with python_state(file) as state:
        state.update_vote(2**40, "2")
    check_state(node, file, 2**40, "2", *arguments[2:])
    with node_state(node, file):
        node.call("updateState", changes={"currentTerm": 2**41, "votedFor": None})
    check_state(node, file, 2**41, None, *arguments[2:])


def test_log_whose_newest_file_was_deleted_for_space(
    node: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmqraft.storage.log.file_log._EARLY_ROLLOVER_SIZE", 1)
    shared = SharedLog(node, tmp_path)
    shared.append(False, fresh(1, 3, 1))
    shared.compact(False, 3, b"state")
    with python_log(tmp_path) as log:
        assert log.shortage(1 << 60) is not None
        remove = log.begin_prune()
        assert remove is not None
        remove()
        assert [file[1:] for file in log.index_files()] == [(4, 3)]
    shared.check()
    shared.append(True, fresh(4, 20, 1))
    shared.check()
