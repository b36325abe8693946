"""The small clients in pipes, against a real peer: the others return what ``update`` has written."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import assert_fails_in_one_line, free_ports, printed, run_command, write_config
from support.local_cluster import wait_for
from support.process import ZMQRAFT, Process, running_peer
from zmqraft.protocol.request_id import new_request_id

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


def updated(config: Path, content: bytes, *arguments: str) -> list[int]:
    """Send lines as updates, and return their indexes."""
    return [int(line) for line in printed("update", "-c", config, *arguments, input=content).splitlines()]


CONTENT = "first\n\n  \tünï\r\n\0binary\xff\nno newline at the end".encode("latin-1")


def test_a_file_comes_back_as_it_was(config: Path, tmp_path: Path) -> None:
    indexes = updated(config, CONTENT)
    assert indexes == list(range(indexes[0], indexes[0] + 5))
    window = ("-c", config, "--from", str(indexes[0]), "--count", "5")
    assert printed("read", "--raw", *window) == CONTENT
    assert printed("read", *window) == CONTENT + b"\n"
    assert printed("subscribe", "--raw", *window) == CONTENT
    (tmp_path / "file").write_bytes(CONTENT)
    again = updated(config, b"", "--file", str(tmp_path / "file"))
    assert again == list(range(again[0], again[0] + 5))


def test_one_argument_is_one_entry(config: Path) -> None:
    options = ("-u", url_of(config), "--secret", SECRET, "--json")
    sent = json.loads(printed("update", *options, "two\nlines"))
    entry = json.loads(printed("read", *options, "--from", str(sent["index"])))
    assert entry.pop("term") >= 1
    assert entry == {**sent, "type": "STATE", "data": "two\nlines"}


def test_an_update_can_be_repeated_with_its_request_id(config: Path) -> None:
    arguments = ("update", "-c", config, "--request-id", new_request_id().hex())
    first = printed(*arguments, "once")
    assert printed(*arguments, "once") == first
    assert printed("read", "-c", config, "--from", first.decode().strip()) == b"once\n"


def test_newlines_can_be_left_out_but_then_no_line_may_be_empty(config: Path) -> None:
    indexes = updated(config, b"a\nb\n", "--chomp")
    assert printed("read", "-c", config, "--raw", "--from", str(indexes[0])) == b"ab"
    assert_fails_in_one_line(run_command("update", "-c", config, "--chomp", input=b"\n"), "line 1 is empty")


def test_many_lines_are_in_their_order(config: Path) -> None:
    content = b"".join(b"%d\n" % number for number in range(2000))
    indexes = updated(config, content, "--in-flight", "100")
    assert indexes == list(range(indexes[0], indexes[0] + 2000))
    assert printed("read", "-c", config, "--from", str(indexes[0]), "--count", "2000") == content


def test_all_shows_what_no_client_wrote(config: Path) -> None:
    updated(config, b"x")
    lines = printed("read", "-c", config, "--json", "--all", "--encoding", "hex").splitlines()
    entries = [json.loads(line) for line in lines]
    assert [entry["index"] for entry in entries] == list(range(1, len(entries) + 1))
    assert (entries[0]["type"], entries[0]["data"], entries[0]["encoding"]) == ("CHECKPOINT", "c0", "hex")
    lines = printed("read", "-c", config, "--json").splitlines()
    assert {json.loads(line)["type"] for line in lines} == {"STATE"}


def test_an_index_comes_out_before_the_next_line_goes_in(config: Path) -> None:
    with Process(*ZMQRAFT, "update", "-c", config) as process:
        last = 0
        for line in ("one", "two"):
            process.send(line)
            index = int(process.readline())
            assert index > last
            last = index
        # An interrupt ends the command without a traceback.
        assert (process.stop(signal.SIGINT), "".join(process.log)) == (130, "")


def test_a_subscriber_sees_an_update_as_it_comes(config: Path) -> None:
    (index,) = updated(config, b"before\n")
    with Process(*ZMQRAFT, "subscribe", "-c", config, "--from", str(index)) as process:
        assert process.readline() == "before"
        for line in (b"one\n", b"two\n"):
            updated(config, line)
            assert process.readline() == line.decode().strip()
        assert (process.stop(signal.SIGINT), "".join(process.log)) == (130, "")


@pytest.mark.parametrize("command", ["update", "read", "subscribe"])
def test_a_reader_that_goes_away_ends_the_command_quietly(config: Path, command: str) -> None:
    # This is more than fits into a pipe.
    updated(config, (b"x" * 999 + b"\n") * 500)
    reader, writer = os.pipe()
    with Process(*ZMQRAFT, command, "-c", config, stdout=writer) as process:
        os.close(writer)
        process.send("x")
        with open(reader, "rb") as output:
            assert output.readline()
        if command == "update":
            process.send("x")
        assert (process.finish(), process.log) == (141, [])


def test_info_shows_every_peer(config: Path) -> None:
    updated(config, b"x")
    heading, row = printed("info", "-c", config).decode().splitlines()
    assert heading.split()[:4] == ["id", "url", "state", "term"]
    assert row.split()[:3] == ["a", url_of(config), "leader"]
    record = json.loads(printed("info", "-c", config, "--json"))
    assert (record["id"], record["leaderId"], record["isLeader"]) == ("a", "a", True)
    assert record["firstIndex"] == 1
    assert record["commitIndex"] == record["lastApplied"] == record["lastIndex"] > 1
    assert record["peers"] == [["a", url_of(config)]]


def test_the_file_need_not_be_named(config: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("ZMQRAFT_CONFIG", str(config))
    assert url_of(config).encode() in printed("info")
    monkeypatch.delenv("ZMQRAFT_CONFIG")
    monkeypatch.chdir(tmp_path)
    (tmp_path / f"zmqraft{config.suffix}").write_bytes(config.read_bytes())
    assert url_of(config).encode() in printed("info")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_a_file_of_another_user_must_be_named(config: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """In a directory like /tmp, it could send our secret somewhere else."""
    monkeypatch.chdir(tmp_path)
    path = tmp_path / f"zmqraft{config.suffix}"
    path.write_bytes(config.read_bytes())
    os.chown(path, 12345, 12345)
    result = run_command("info")
    assert result.returncode == 2
    assert f"{path.name} belongs to another user".encode() in result.stderr
    assert url_of(config).encode() in printed("info", "-c", path.name)


def test_info_shows_who_does_not_answer(config: Path) -> None:
    silent = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    # The command does not wait for a peer that is down.
    result = run_command("info", "-c", config, "-u", url_of(config), "-u", silent, "--timeout", "1e9")
    assert (result.returncode, result.stderr) == (1, b"")
    _, first, second = result.stdout.decode().splitlines()
    assert (first.split()[2:4], second.split()[2]) == (["no", "answer"], "leader")
    result = run_command("info", "-u", silent, "--json")
    assert json.loads(result.stdout) == {"id": "?", "url": silent, "error": "no answer"}


@pytest.mark.parametrize("arguments", [["update", "x"], ["read"], ["subscribe"]])
def test_a_cluster_that_does_not_answer_is_one_line(config: Path, arguments: list[str]) -> None:
    url = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    result = run_command(*arguments, "-u", url, "--timeout", "0.1")
    assert_fails_in_one_line(result, url, " 0.1 s: ")
    # A peer does not answer a client with a wrong secret either.
    assert_fails_in_one_line(run_command(*arguments, "-c", config, "--secret", "wrong", "--timeout", "0.1"))


#: Shell lines that start the command with a standard stream that is closed or full.
WITHOUT_STREAMS = [
    ("update -c {config} x >&-", 1, "zmqraft: standard output is closed\n"),
    ("read -c {config} >/dev/full", 1, "zmqraft: standard output: No space left on device\n"),
    ("info -c {config} >&-", 1, "zmqraft: standard output is closed\n"),
    ("update -c {config} <&-", 1, "zmqraft: standard input is closed; use DATA or --file\n"),
    ("update -u 127.0.0.1:1:1 x 2>&- >&2", 2, ""),
    ("-h >&-", 0, ""),
]


@pytest.mark.parametrize(("line", "status", "said"), WITHOUT_STREAMS, ids=[case[0] for case in WITHOUT_STREAMS])
def test_a_stream_that_is_closed_or_full_is_no_traceback(config: Path, line: str, status: int, said: str) -> None:
    updated(config, b"x" * 100_000)
    with Process("sh", "-c", f"exec {shlex.join(ZMQRAFT)} " + line.format(config=config)) as process:
        assert (process.finish(), process.output, process.log) == (status, [], said.splitlines())


def test_help_whose_reader_has_gone_is_status_141() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with Process(*ZMQRAFT, "run", "--help", stdout=writer) as process:
        os.close(writer)
        assert (process.finish(), process.log) == (141, [])


def test_no_file_gets_the_number_of_a_closed_stream(tmp_path: Path) -> None:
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


@pytest.mark.parametrize("arguments", [["read"], ["subscribe", "--count", "1", "--all"], ["update", "x"], ["info"]])
def test_a_timeout_can_be_as_long_as_one_likes(config: Path, arguments: list[str]) -> None:
    for timeout in ("inf", "1e300"):
        assert printed(*arguments, "-c", config, "--timeout", timeout)
