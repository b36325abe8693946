"""``zmqraft log`` and ``zmqraft status`` against a real peer, including their behavior in pipelines."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.command import assert_fails_in_one_line, free_ports, printed, run_command, write_config
from support.missing import linux_only
from support.network.tcp_proxy import Links
from support.process import ZMQRAFT, Process, running_peer
from zmqraft.protocol.request_id import new_request_id
from zmqraft.testing import LocalCluster
from zmqraft.utils import NO_RESPONSE

SECRET = "sésame"


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The configuration file of a running cluster of one peer. All tests share it and its log."""
    directory = tmp_path_factory.mktemp("pipes")
    port, pub_port = free_ports(2)
    peers = [{"id": "a", "url": f"tcp://127.0.0.1:{port}", "pub": f"tcp://127.0.0.1:{pub_port}"}]
    path = write_config(directory, peers, secret=SECRET, id="a")
    with running_peer(path):
        yield path


def url_of(config: Path) -> str:
    url: str = json.loads(config.read_text())["raft"]["peers"][0]["url"]
    return url


def append(config: Path, content: bytes, *arguments: str) -> list[int]:
    """Append lines, and return their indexes."""
    return [int(line) for line in printed("log", "append", "-c", config, *arguments, input=content).splitlines()]


CONTENT = "first\n\n  \tünï\r\n\0binary\xff\nno newline at the end".encode("latin-1")


def test_file_round_trip(config: Path) -> None:
    indexes = append(config, CONTENT)
    assert indexes == list(range(indexes[0], indexes[0] + 5))
    window = ("-c", config, "--from", str(indexes[0]), "--count", "5")
    assert printed("log", "read", "--raw", *window) == CONTENT
    assert printed("log", "read", *window) == CONTENT + b"\n"
    assert printed("log", "read", "-f", "--raw", *window) == CONTENT


def test_tail(config: Path) -> None:
    append(config, b"a\nb\nc\n")
    read = ("log", "read", "-c", config)
    assert printed(*read, "--tail", "2") == b"b\nc\n"
    assert printed(*read, "--tail", "2", "-f", "--count", "1") == b"b\n"
    assert printed(*read, "--tail", "0") == b""
    assert printed(*read, "--tail", "1000000") == printed(*read)
    assert run_command(*read, "--tail", "1", "--from", "1").returncode == 2


@pytest.mark.slow
def test_tail_counts_only_printed_entries() -> None:
    with LocalCluster(size=2) as cluster:
        client = cluster.client()
        for data in (b"a", b"b", b"c"):
            index = client.request_update(None, data)
            client.transfer_leadership()
        assert client.read_index() > index
        assert printed("log", "read", "-c", cluster.config, "--tail", "2") == b"b\nc\n"


@linux_only("TCP_INFO")
@pytest.mark.slow
@pytest.mark.parametrize("command", ["log read --tail 1", "backup {}/file"])
def test_transfer_outlasts_the_timeout_while_data_arrives(tmp_path: Path, command: str) -> None:
    with LocalCluster(size=1) as cluster, Links() as links:
        cluster.client().request_update(data := b"x" * (4 << 20))
        link = links.open(int(cluster.leader().url.rpartition(":")[2]))
        link.chunk_delay_s = 0.06
        options = ("-c", cluster.config, "-u", f"127.0.0.1:{link.port}", "--timeout", "3")
        result = run_command(*command.format(tmp_path).split(), *options)
    assert result.returncode == 0, result.stderr
    assert data in (result.stdout if "--tail" in command else (tmp_path / "file").read_bytes())


def test_start_beyond_end(config: Path) -> None:
    (index,) = append(config, b"x")
    assert printed("log", "read", "-c", config, "--from", str(index + 1)) == b""
    assert_fails_in_one_line(run_command("log", "read", "-c", config, "--from", str(index + 2)), "it ends at entry")


def test_argument_is_one_entry(config: Path) -> None:
    options = ("-u", url_of(config), "--secret", SECRET, "--json")
    sent = json.loads(printed("log", "append", *options, "two\nlines"))
    entry = json.loads(printed("log", "read", *options, "--from", str(sent["index"])))
    assert entry.pop("term") >= 1
    assert entry == {**sent, "type": "STATE", "timestamp": int(sent["requestId"][:8], 16), "data": "two\nlines"}


def test_retry_with_request_id(config: Path) -> None:
    arguments = ("log", "append", "-c", config, "--request-id", new_request_id().hex())
    first = printed(*arguments, "once")
    assert printed(*arguments, "once") == first
    assert printed("log", "read", "-c", config, "--from", first.decode().strip()) == b"once\n"


@pytest.mark.parametrize("end", [b"\n", b"\r\n"], ids=["lf", "crlf"])
def test_chomp_strips_line_ends_and_rejects_empty_lines(config: Path, end: bytes) -> None:
    indexes = append(config, b"a" + end + b"b\rc" + end, "--chomp")
    assert printed("log", "read", "-c", config, "--raw", "--from", str(indexes[0])) == b"ab\rc"
    assert_fails_in_one_line(run_command("log", "append", "-c", config, "--chomp", input=end), "line 1 is empty")


def test_preserves_order(config: Path) -> None:
    content = b"".join(b"%d\n" % number for number in range(2000))
    indexes = append(config, content)
    assert indexes == list(range(indexes[0], indexes[0] + 2000))
    assert printed("log", "read", "-c", config, "--from", str(indexes[0]), "--count", "2000") == content


def test_all_includes_checkpoints(config: Path) -> None:
    append(config, b"x")
    lines = printed("log", "read", "-c", config, "--json", "--all").splitlines()
    entries = [json.loads(line) for line in lines]
    assert [entry["index"] for entry in entries] == list(range(1, len(entries) + 1))
    assert (entries[0]["type"], entries[0]["data"], entries[0]["encoding"]) == ("CHECKPOINT", "wA==", "base64")
    lines = printed("log", "read", "-c", config, "--json").splitlines()
    assert {json.loads(line)["type"] for line in lines} == {"STATE"}


def test_append_prints_index_before_next_line(config: Path) -> None:
    with Process(*ZMQRAFT, "log", "append", "-c", config) as process:
        last = 0
        for line in ("one", "two"):
            process.send(line)
            index = int(process.readline())
            assert index > last
            last = index
        # An interrupt ends the command without a traceback. If it hits the printing, the command cannot tell whether
        # the last index has left, so it reports the outcome.
        outcome = "zmqraft: all lines up to line 2 are committed, and no later line was sent"
        assert (process.stop(signal.SIGINT), "".join(process.log)) in [(130, ""), (130, outcome)]


def test_follow_prints_new_entries(config: Path) -> None:
    (index,) = append(config, b"before\n")
    with Process(*ZMQRAFT, "log", "read", "-f", "-c", config, "--from", str(index)) as process:
        assert process.readline() == "before"
        for line in (b"one\n", b"two\n"):
            append(config, line)
            assert process.readline() == line.decode().strip()
        assert (process.stop(signal.SIGINT), "".join(process.log)) == (130, "")


@pytest.mark.parametrize("command", ["append", "read", "read -f"])
def test_broken_pipe_exits_quietly(config: Path, command: str) -> None:
    # This is more than fits into a pipe.
    append(config, (b"x" * 999 + b"\n") * 500)
    reader, writer = os.pipe()
    with Process(*ZMQRAFT, "log", *command.split(), "-c", config, stdout=writer) as process:
        os.close(writer)
        process.send("x")
        with open(reader, "rb") as output:
            assert output.readline()
        if command == "append":
            process.send("x")
        assert (process.finish(), process.log) == (141, [])


def test_status_lists_peers(config: Path) -> None:
    append(config, b"x")
    heading, row = printed("status", "-c", config).decode().splitlines()
    assert heading.split()[:4] == ["id", "url", "state", "term"]
    assert row.split()[:3] == ["a", url_of(config), "leader"]
    assert (heading.split()[-2:], row.split()[-2:]) == (["snapshot", "size"], ["0", "B"])
    record = json.loads(printed("status", "-c", config, "--json"))
    assert (record["id"], record["leaderId"], record["isLeader"]) == ("a", "a", True)
    assert record["firstIndex"] == 1
    assert record["commitIndex"] == record["lastApplied"] == record["lastIndex"] > 1
    assert record["peers"] == [["a", url_of(config)]]


def test_implicit_config_file(config: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("ZMQRAFT_CONFIG", str(config))
    assert url_of(config).encode() in printed("status")
    monkeypatch.delenv("ZMQRAFT_CONFIG")
    monkeypatch.chdir(tmp_path)
    (tmp_path / f"zmqraft{config.suffix}").write_bytes(config.read_bytes())
    assert url_of(config).encode() in printed("status")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_implicit_config_file_of_other_user_is_rejected(
    config: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """In a directory like /tmp, it could direct the secret to another host."""
    monkeypatch.chdir(tmp_path)
    path = tmp_path / f"zmqraft{config.suffix}"
    path.write_bytes(config.read_bytes())
    os.chown(path, 12345, 12345)
    result = run_command("status")
    assert result.returncode == 2
    assert f"{path.name} belongs to another user".encode() in result.stderr
    assert url_of(config).encode() in printed("status", "-c", path.name)


def test_status_reports_unresponsive_peers(config: Path) -> None:
    silent = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    # The command does not wait for a peer that is down.
    result = run_command("status", "-c", config, "-u", url_of(config), "-u", silent, "--timeout", "1e9")
    assert (result.returncode, result.stderr) == (1, b"")
    _, first, second = result.stdout.decode().splitlines()
    assert (first.split()[2], second.endswith(NO_RESPONSE)) == ("leader", True)
    result = run_command("status", "-u", "127.0.0.1:1", "-u", "127.0.0.1:2", "--json")
    expected = [{"id": url, "url": url, "error": NO_RESPONSE} for url in ("tcp://127.0.0.1:1", "tcp://127.0.0.1:2")]
    assert [json.loads(line) for line in result.stdout.splitlines()] == expected


@pytest.mark.parametrize("arguments", [["log", "append", "x"], ["log", "read"], ["log", "read", "-f"]])
def test_timeout_is_one_line(config: Path, arguments: list[str]) -> None:
    url = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    result = run_command(*arguments, "-u", url, "--timeout", "0.1")
    assert_fails_in_one_line(result, url, " 0.1 s: ")
    # Peers also ignore clients with a wrong secret.
    assert_fails_in_one_line(run_command(*arguments, "-c", config, "--secret", "wrong", "--timeout", "0.1"))


#: Shell lines that start the command with a standard stream that is closed or full.
WITHOUT_STREAMS = [
    ("log append -c {config} x >&-", 1, "zmqraft: standard output is closed\n"),
    ("log read -c {config} >/dev/full", 1, "zmqraft: standard output: No space left on device\n"),
    ("status -c {config} >&-", 1, "zmqraft: standard output is closed\n"),
    ("log append -c {config} <&-", 1, "zmqraft: standard input is closed; pass DATA instead\n"),
    ("log append -u 127.0.0.1:1:1 x 2>&- >&2", 2, ""),
    ("-h >&-", 0, ""),
]


@pytest.mark.parametrize(("line", "status", "message"), WITHOUT_STREAMS, ids=[case[0] for case in WITHOUT_STREAMS])
def test_closed_or_full_stream(config: Path, line: str, status: int, message: str) -> None:
    if "/dev/full" in line and not os.path.exists("/dev/full"):
        pytest.skip("needs /dev/full")
    append(config, b"x" * 100_000)
    with Process("sh", "-c", f"exec {shlex.join(ZMQRAFT)} " + line.format(config=config)) as process:
        assert (process.finish(), process.output, process.log) == (status, [], message.splitlines())


def test_broken_pipe_in_help_exits_141() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with Process(*ZMQRAFT, "run", "--help", stdout=writer) as process:
        os.close(writer)
        assert (process.finish(), process.log) == (141, [])


@linux_only("/proc")
def test_closed_streams_are_reserved(tmp_path: Path) -> None:
    """Otherwise, a library that writes to standard error would write into the log."""
    (port,) = free_ports(1)
    path = write_config(tmp_path, [["a", f"tcp://127.0.0.1:{port}"]])
    with Process("sh", "-c", f"exec {shlex.join(ZMQRAFT)} run -c {path} a <&- >&- 2>&-") as process:
        wait_for(lambda: is_listening(port), "the peer")
        opened = [os.readlink(f"/proc/{process.pid}/fd/{number}") for number in range(3)]
        assert process.stop() == 0
    assert opened == ["/dev/null"] * 3


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize(
    "arguments", [["log", "append", "x"], ["log", "read"], ["log", "read", "-f", "--count", "1", "--all"], ["status"]]
)
def test_accepts_huge_timeouts(config: Path, arguments: list[str]) -> None:
    for timeout in ("inf", "1e300"):
        assert printed(*arguments, "-c", config, "--timeout", timeout)
