"""``zmqraft data inspect``, ``dump`` and ``verify`` on intact and corrupt files of zmqraft and zmq-raft."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, printed, run_command
from support.missing import linux_only
from support.storage.logs import batch_of, make_entry
from zmqraft.cli.output import decode_msgpack
from zmqraft.constants import ENTRY_HEADER_SIZE
from zmqraft.protocol import EntryType, LogEntry
from zmqraft.storage import FileLog, RaftPersistence, SnapshotFile
from zmqraft.testing import LocalCluster

COMPAT = Path(__file__).parents[2] / "compat" / "data"
EXPECTED: dict[str, Any] = json.loads((COMPAT / "expected.json").read_text())
TOOLS = ("inspect", "dump", "verify")
#: The MessagePack form of {"a": [1, nil]}.
PACKED = b"\x81\xa1a\x92\x01\xc0"
INDEX_FILE = "log/00000/00/00/00000000000008.rlog"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data directory with a snapshot of entry 2, entries 3 to 12 in two files, and the state files."""
    path = tmp_path / "data"
    path.mkdir(0o700)
    SnapshotFile.create(path / "snap", 2, 1, [b"state\xff"]).close()
    log = FileLog.open(path / "log", path / "snap", capacity=8)
    entries = [make_entry(index, 1 + index // 6, PACKED) for index in range(3, 11)]
    log.append(batch_of(*entries, LogEntry.checkpoint(11, 4), make_entry(12, 4, b"text", EntryType.CONFIG)))
    log.sync()
    log.close()
    state = RaftPersistence.open(path / "raft.pers", peer_id="a", cluster=b"secret")
    state.update_vote(4, "b")
    state.update_peers([("a", "tcp://127.0.0.1:8047")], bytes(12), 12)
    state.close()
    return path


def output_lines(*arguments: str | Path, status: int = 0) -> list[str]:
    """Return the lines that the command prints. Standard error must be empty, unless the status is not 0."""
    result = run_command("data", *arguments)
    assert result.returncode == status
    assert status or not result.stderr
    return result.stdout.decode().splitlines()


def objects(*arguments: str | Path, status: int = 0) -> list[dict[str, Any]]:
    return [json.loads(line) for line in output_lines(*arguments, "--json", status=status)]


def corrupt(path: Path, needle: bytes) -> int:
    """Change a byte where ``needle`` last occurs in a file. Return its offset."""
    content = bytearray(path.read_bytes())
    offset = content.rindex(needle)
    content[offset] ^= 1
    path.write_bytes(content)
    return offset


# --- inspect --------------------------------------------------------------------------------------------------------


def test_inspect_directory(data: Path) -> None:
    directory, log, snapshot, *_, state = objects("inspect", data)
    assert directory == {"path": str(data), "kind": "data directory", "lockedBy": None}
    assert (snapshot["index"], snapshot["term"], snapshot["dataSize"], snapshot["checksums"]) == (2, 1, 6, True)
    assert [segment["token"] for segment in snapshot["segments"]] == ["SNAP", "META", "CRCS", "DATA"]
    assert (log["kind"], log["files"], log["firstIndex"], log["lastIndex"]) == ("log", 2, 3, 12)
    assert (state["currentTerm"], state["votedFor"], state["peerId"]) == (4, "b", "a")
    assert (state["peers"], state["peersIndex"]) == ([["a", "tcp://127.0.0.1:8047"]], 12)
    lines = output_lines("inspect", data)
    assert f"{data / 'raft.pers'}: state file" in lines
    assert '  votedFor: "b"' in lines


def test_inspect_index_file(data: Path) -> None:
    (record,) = objects("inspect", data / INDEX_FILE)
    assert (record["firstIndex"], record["lastIndex"], record["entries"], record["capacity"]) == (8, 12, 5, 8)
    assert (record["state"], record["checksums"], record["leftovers"]) == ("closed", True, 0)
    assert set(record["meta"]) == {"created", "hostname"}
    assert record["fileSize"] == (data / INDEX_FILE).stat().st_size


def test_inspect_zmq_raft_files() -> None:
    (state,) = objects("inspect", COMPAT / "raft.pers")
    expected = EXPECTED["raft.pers"]
    assert {name: state[name] for name in ("currentTerm", "votedFor", "peersIndex")} == {
        name: expected[name] for name in ("currentTerm", "votedFor", "peersIndex")
    }
    assert (state["checksums"], state["tornAt"]) == (False, None)
    _, log, snapshot, *_ = objects("inspect", COMPAT / "installed")
    assert (snapshot["index"], snapshot["checksums"], log["firstIndex"], log["lastIndex"]) == (50, False, 51, 53)


def test_inspect_corrupt_header(data: Path) -> None:
    corrupt(data / INDEX_FILE, b"RLOG")
    _, log, *_, index_file, state = objects("inspect", data, status=1)
    assert (log["lastIndex"], state["currentTerm"]) == (7, 4)
    assert index_file["errorOffset"] == 0
    assert "where b'RLOG' is expected" in index_file["error"]
    assert any('error: "begins with' in line for line in output_lines("inspect", data, status=1))


def test_inspect_file_table(data: Path) -> None:
    rows = [line.split() for line in output_lines("inspect", data)[-5:]]
    assert rows[0] == ["file", "state", "first", "last", "entries", "data", "bytes", "file", "bytes"]
    assert [row[:5] for row in rows[1:]] == [
        ["snap", "ok", "-", "-", "-"],
        ["log/00000/00/00/00000000000003.rlog", "continued", "3", "7", "5"],
        [INDEX_FILE, "closed", "8", "12", "5"],
        ["raft.pers", "ok", "-", "-", "-"],
    ]
    records = objects("inspect", data)[2:]
    assert [record["fileSize"] for record in records] == [Path(record["path"]).stat().st_size for record in records]


def test_inspect_file_states(data: Path) -> None:
    corrupt(data / INDEX_FILE, b"RLOG")
    corrupt(data / "snap", b"state")
    with open(data / "raft.pers", "ab") as file:
        file.write(b"\x82\xa5")
    states = [record["state"] for record in objects("inspect", data, status=1)[2:]]
    assert states == ["CORRUPT", "continued", "CORRUPT", "torn"]
    assert {record["state"] for record in objects("inspect", COMPAT / "multifile")[2:]} == {"unknown"}


# --- dump -----------------------------------------------------------------------------------------------------------


def test_dump_formats(data: Path) -> None:
    def dumped(*arguments: str) -> bytes:
        return printed("data", "dump", data, *arguments)

    ids = {index: make_entry(index, term).request_id.hex() for index, term in ((10, 2), (12, 4))}
    assert dumped("--range", "10:").decode().splitlines() == [
        f"10 2 STATE {ids[10]} {PACKED.hex()}",
        f"11 4 CHECKPOINT {bytes(12).hex()} c0",
        f"12 4 CONFIG {ids[12]} {b'text'.hex()}",
    ]
    assert dumped("--range", "10:", "--format", "raw") == PACKED + b"\xc0text"
    packed = dumped("--range", "10:", "--format", "msgpack").decode().splitlines()
    assert [line.split(maxsplit=4)[4] for line in packed] == ['{"a": [1, null]}', "null", b"text".hex()]
    (entry,) = map(json.loads, dumped("--range", "10", "--format", "msgpack", "--json").splitlines())
    assert entry == {
        "index": 10,
        "term": 2,
        "type": "STATE",
        "requestId": ids[10],
        "checksum": True,
        "data": {"a": [1, None]},
        "encoding": "msgpack",
    }
    raw = [json.loads(line) for line in dumped("--range", "10,12", "--format", "raw", "--json").splitlines()]
    assert [entry["data"] for entry in raw] == ["gaFhkgHA", "text"]
    assert [entry.get("encoding") for entry in raw] == ["base64", None]


@pytest.mark.parametrize("name", sorted(name for name, value in EXPECTED.items() if "entries" in value))
def test_dump_zmq_raft_files(name: str) -> None:
    expected = EXPECTED[name]
    entries = objects("dump", COMPAT / name, "--range", f"{expected['first_index']}:")
    assert [
        {
            "index": entry["index"],
            "term": entry["term"],
            "type": int(EntryType[entry["type"]]),
            "request_id": entry["requestId"],
            "data": entry["data"],
        }
        for entry in entries
    ] == [{key: entry[key] for key in ("index", "term", "type", "request_id", "data")} for entry in expected["entries"]]
    assert {entry["checksum"] for entry in entries} == {False}


@pytest.mark.parametrize(
    ("ranges", "indexes"),
    [
        ("3:5", [3, 4, 5]),
        (":4", [3, 4]),
        ("11:", [11, 12]),
        (":", list(range(3, 13))),
        ("12,3,4:5,5:6", [3, 4, 5, 6, 12]),
        ("6:9", [6, 7, 8, 9]),
        ("12:100", [12]),
    ],
)
def test_dump_ranges(data: Path, ranges: str, indexes: list[int]) -> None:
    assert [entry["index"] for entry in objects("dump", data, "--range", ranges)] == indexes
    assert [int(line.split()[0]) for line in output_lines("dump", data / "log", "--range", ranges)] == indexes


@pytest.mark.parametrize(
    "ranges", ["", ",", "5:3", "0:4", "0", "x", "1:2:3", "-1", "1,", "1-2", "9007199254740992", "9" * 5000, "\u0661"]
)
def test_dump_rejects_invalid_ranges(data: Path, ranges: str) -> None:
    result = run_command("data", "dump", data, "--range", ranges)
    assert_fails_in_one_line(result, "is not a range of indexes")
    assert len(result.stderr) < 300


def test_dump_reports_empty_ranges(data: Path) -> None:
    result = run_command("data", "dump", data, "--range", "1:3,50:60,70:")
    assert [line.split()[0] for line in result.stdout.splitlines()] == [b"3"]
    assert result.stderr.decode().splitlines() == [
        f"zmqraft: {data}: no entries in the range 50:60",
        f"zmqraft: {data}: no entries in the range 70:",
    ]


@pytest.mark.parametrize(
    ("lost_size", "indexes", "repair"), [(19, [1, 2], b"restoring one bit"), (120, [1], b"removing")]
)
def test_dump_shows_what_the_next_start_keeps(
    tmp_path: Path, lost_size: int, indexes: list[int], repair: bytes
) -> None:
    """A crash has lost the term of the last entry, which looks like a bit flip, or all of that entry."""
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", capacity=8)
    # The second entry starts 19 bytes before the end of a sector.
    for index, size in ((1, 301), (2, 100)):
        log.append(batch_of(LogEntry(index, 4, EntryType.STATE, bytes(12), b"%d" % index * size)))
        log.sync()
    (path,) = (tmp_path / "log").rglob("*.rlog")
    content = bytearray(path.read_bytes())
    log.close()
    start = content.index(b"2" * 100) - ENTRY_HEADER_SIZE
    content[start : start + lost_size] = bytes(lost_size)
    path.write_bytes(content)
    result = run_command("data", "dump", tmp_path, "--json")
    assert (result.returncode, repair in result.stderr) == (0, True), result.stderr
    assert [json.loads(line)["index"] for line in result.stdout.splitlines()] == indexes
    assert path.read_bytes() == content


def test_dump_skips_corrupt_entries(data: Path) -> None:
    offset = corrupt(data / INDEX_FILE, PACKED)
    result = run_command("data", "dump", data)
    assert [int(line.split()[0]) for line in result.stdout.splitlines()] == [3, 4, 5, 6, 7, 8, 9, 11, 12]
    (line,) = result.stderr.decode().splitlines()
    assert f"{data / INDEX_FILE}: entry 10 at offset {offset - ENTRY_HEADER_SIZE} does not match its checksum" in line
    bad = [entry for entry in objects("dump", data, status=1) if "error" in entry]
    assert [(entry["index"], entry["offset"]) for entry in bad] == [(10, offset - ENTRY_HEADER_SIZE)]


def test_dump_snapshot_and_state_file(data: Path) -> None:
    def dumped(*arguments: str | Path, status: int = 0) -> bytes:
        result = run_command("data", "dump", *arguments)
        assert result.returncode == status
        return result.stdout

    assert dumped(data / "snap", "--format", "raw") == b"state\xff"
    assert dumped(data / "snap") == b"state\xff".hex().encode() + b"\n"
    assert json.loads(dumped(data / "snap", "--json")) == {"offset": 0, "data": "7374617465ff", "encoding": "hex"}
    first, second = map(json.loads, dumped(data / "raft.pers", "--json").splitlines())
    assert first["offset"] == 0
    assert (first["record"]["currentTerm"], first["record"]["votedFor"], first["checksum"]) == (4, "b", True)
    assert second["record"]["peersIndex"] == 12
    dumped(data / "snap", "--range", "1:", status=2)
    dumped(data / "snap", "--format", "msgpack", status=2)
    corrupt(data / "snap", b"state")
    assert dumped(data / "snap", status=1) == b""
    corrupt(data / "raft.pers", b"peers")
    assert len(dumped(data / "raft.pers", status=1).splitlines()) == 1


@pytest.mark.parametrize(
    ("data", "value"),
    [
        (b"\xc4\x02\xff\x00", {"$base64": "/wA="}),
        (b"\xcb\x7f\xf0\0\0\0\0\0\0", {"$float": "inf"}),
        (b"\x82\x01\xa1a\xa1b\x02", {"$map": [[1, "a"], ["b", 2]]}),
        (b"\xd4\x05x", {"$ext": 5, "data": "eA=="}),
        (b"\xd6\xff\0\0\0\x07", {"$timestamp": [7, 0]}),
        (b"\xcf" + b"\xff" * 8, 2**64 - 1),
    ],
)
def test_decode_msgpack_types_without_json_equivalent(data: bytes, value: object) -> None:
    assert decode_msgpack(data) == value
    json.dumps(value, allow_nan=False)


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x01\x02", b"\xa1\xff", b"\x91" * 200 + b"\x01", b"\x91" * 5000])
def test_decode_msgpack_rejects_invalid_data(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"MessagePack|deep"):
        decode_msgpack(data)


# --- verify ---------------------------------------------------------------------------------------------------------


def test_verify_intact_directory(data: Path) -> None:
    lines = output_lines("verify", data)
    assert [line.split(": ")[1] for line in lines] == ["ok"] * 4
    assert f"{data / INDEX_FILE}: ok: index file, firstIndex 8, lastIndex 12, dataSize" in lines[2]
    assert [(record["kind"], record["state"], record["findings"]) for record in objects("verify", data)] == [
        ("snapshot", "ok", []),
        ("index file", "ok", []),
        ("index file", "ok", []),
        ("state file", "ok", []),
    ]


def test_verify_locates_all_corruption(data: Path) -> None:
    offset = corrupt(data / INDEX_FILE, PACKED)
    second = corrupt(data / INDEX_FILE, b"text")
    corrupt(data / "snap", b"state")
    with open(data / "raft.pers", "ab") as file:
        file.write(b"\x82\xa5")
    result = run_command("data", "verify", data)
    lines = [line for line in result.stdout.decode().splitlines() if INDEX_FILE in line]
    assert len(lines) == 2
    for line, index, at in zip(lines, (10, 12), (offset, second), strict=True):
        where = f"entry {index} at offset {at - ENTRY_HEADER_SIZE}"
        assert line.startswith(f"{data / INDEX_FILE}: bad: {where} does not match its checksum")
    (line,) = result.stderr.decode().splitlines()
    assert line.startswith(f"zmqraft: corrupt: {data / 'snap'}, {data / INDEX_FILE}; ")
    records = objects("verify", data, status=1)
    assert [record["state"] for record in records] == ["bad", "ok", "bad", "torn"]
    assert [(found["index"], found["offset"]) for found in records[2]["findings"]] == [
        (10, offset - ENTRY_HEADER_SIZE),
        (12, second - ENTRY_HEADER_SIZE),
    ]


def test_verify_zmq_raft_files_are_unknown(tmp_path: Path) -> None:
    data = shutil.copytree(COMPAT / "multifile", tmp_path / "data")
    shutil.copy(COMPAT / "raft.pers", data)
    data.chmod(0o755)
    result = run_command("data", "verify", data)
    assert (result.returncode, f"{data} is world-readable;" in result.stderr.decode()) == (0, True)
    data.chmod(0o700)
    lines = output_lines("verify", data)
    assert all(": unknown: offset " in line for line in lines)
    assert len(lines) == 6


# --- all commands ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("tool", TOOLS)
def test_invalid_path_is_one_line(tool: str, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("hello\n")
    (tmp_path / "nothing").write_text("")
    (tmp_path / "empty").mkdir(0o700)
    os.mkfifo(tmp_path / "pipe")
    assert_fails_in_one_line(run_command("data", tool, tmp_path / "pipe"), "pipe: neither a file nor a directory")
    assert_fails_in_one_line(run_command("data", tool, tmp_path / "empty"), "empty: not the data directory")
    assert_fails_in_one_line(run_command("data", tool, tmp_path / "text"), "begins with b'hell'")
    assert run_command("data", tool, tmp_path / "nothing").returncode == 1
    assert run_command("data", tool, tmp_path / "missing").returncode == 2


@linux_only("/proc/locks")
def test_tools_work_on_running_peer() -> None:
    with LocalCluster(None, 1) as cluster:
        peer = cluster.leader()
        path = cluster.config.parent / peer.id
        peer.submit(b"1").result(WAIT_TIMEOUT_S)
        assert objects("inspect", path)[0]["lockedBy"] == os.getpid()
        assert {record["state"] for record in objects("inspect", path)[2:]} == {"ok", "open"}
        assert [record["data"] for record in objects("dump", path) if record["type"] == "STATE"] == [b"1".hex()]
        result = run_command("data", "verify", path, "--json")
        assert f"in use by process {os.getpid()}" in result.stderr.decode()
        assert {json.loads(line)["state"] for line in result.stdout.splitlines()} == {"ok"}
        peer.submit(b"2").result(WAIT_TIMEOUT_S)


@pytest.mark.parametrize("tool", TOOLS)
def test_tools_are_read_only(tool: str, data: Path, tmp_path: Path) -> None:
    """The tools do not repair corrupt, torn or incomplete files."""
    corrupt(data / INDEX_FILE, PACKED)
    content = (data / "log/00000/00/00/00000000000003.rlog").read_bytes()
    (data / "log/00000/00/00/00000000000003.rlog").write_bytes(content[:-3])
    with open(data / "raft.pers", "ab") as file:
        file.write(b"\x82\xa5")
    shutil.copytree(COMPAT / "truncated", tmp_path / "zmq-raft")
    before = {file: (file.stat().st_mtime_ns, file.read_bytes()) for file in tmp_path.rglob("*") if file.is_file()}
    run_command("data", tool, data)
    run_command("data", tool, tmp_path / "zmq-raft")
    assert before == {
        file: (file.stat().st_mtime_ns, file.read_bytes()) for file in tmp_path.rglob("*") if file.is_file()
    }
