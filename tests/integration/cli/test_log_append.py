"""``zmqraft log append``: how it splits its input, and what it says about the lines after a failure."""

from __future__ import annotations

import json
import math
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from support.command import printed, run_command
from support.process import ZMQRAFT, Process
from zmqraft.cli import appender
from zmqraft.cli.appender import Appender, Committed, read_lines
from zmqraft.client.session.requests import Request
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import DiskFullError
from zmqraft.testing import LocalCluster

LINES = [b"line %d\n" % number for number in range(1, 10_001)]
UNREACHABLE = "tcp://127.0.0.1:1"


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(size=1, settings={"maxLogEntryDataSize": 2000}) as cluster:
        yield cluster


def in_doubt(lines: str, last: int) -> str:
    return (
        f"zmqraft: line(s) {lines} may or may not be in the log; all others up to line {last} are committed, and no "
        "later line was sent"
    )


@pytest.mark.parametrize("read_size", [1, 2, 3, 7, 100])
def test_lines_do_not_depend_on_the_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read_size: int) -> None:
    monkeypatch.setattr(appender, "BATCH_SIZE_MAX", read_size)
    (path := tmp_path / "input").write_bytes(b"one\r\nt\rwo\n\nlast\r")
    with path.open("rb") as file:
        lines = [line for chunk in read_lines(file.fileno(), chomp=False) for line in chunk]
    assert lines == [b"one\r\n", b"t\rwo\n", b"\n", b"last\r"]
    lines.clear()
    with path.open("rb") as file, pytest.raises(click.ClickException, match="line 3 is empty"):
        lines.extend(line for chunk in read_lines(file.fileno(), chomp=True) for line in chunk)
    assert lines == [b"one", b"t\rwo"]


def test_each_line_gets_its_index_and_request_id(cluster: LocalCluster) -> None:
    sent = printed("log", "append", "-c", cluster.config, "--json", input=b"".join(LINES)).splitlines()
    entries = [json.loads(line) for line in printed("log", "read", "-c", cluster.config, "--json").splitlines()]
    assert [entry["data"].encode() for entry in entries] == LINES
    assert [*map(json.loads, sent)] == [{"index": each["index"], "requestId": each["requestId"]} for each in entries]


def test_line_that_the_client_refuses_ends_the_input(cluster: LocalCluster) -> None:
    content = b"".join([*LINES[:1000], b"x" * (11 << 20), b"\nnever\n"])
    result = run_command("log", "append", "-c", cluster.config, input=content)
    assert (result.returncode, len(result.stdout.splitlines())) == (1, 1000)
    assert re.fullmatch(rb"zmqraft: the update has \d+ bytes, but data_size_max is \d+\n", result.stderr)
    assert printed("log", "read", "-c", cluster.config) == b"".join(LINES[:1000])


def test_line_that_the_leader_refuses_is_named(cluster: LocalCluster) -> None:
    content = b"".join([*LINES[:50], b"x" * 3000 + b"\n", *LINES[50:100]])
    result = run_command("log", "append", "-c", cluster.config, input=content)
    assert (result.returncode, len(result.stdout.splitlines())) == (1, 50)
    assert result.stderr.decode().splitlines()[0] == in_doubt("51", 101)
    assert printed("log", "read", "-c", cluster.config) == b"".join(LINES[:100])


def test_lost_leader_names_the_lines_in_doubt(cluster: LocalCluster) -> None:
    with Process(*ZMQRAFT, "log", "append", "-c", cluster.config, "--timeout", "3") as process:
        process.send("one")
        process.readline()
        cluster.crash("a")
        process.send("two\nthree\nfour")
        assert (process.finish(), len(process.output)) == (1, 1)
    report, error = process.log
    assert report == in_doubt("2 to 4", 4)
    assert re.search("request id [0-9a-f]{24} timed out, and may or may not have been committed", error)


def test_interrupt_names_the_lines_in_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    start = ClientSession.start

    def start_and_interrupt(session: ClientSession, request: Request, now: float) -> None:
        start(session, request, now)
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(ClientSession, "start", start_and_interrupt)
    result = run_command("log", "append", "-u", UNREACHABLE, "--timeout", "inf", input=b"".join(LINES[:3]))
    assert (result.returncode, result.stdout) == (130, b"")
    assert result.stderr.decode().strip() == in_doubt("1 to 3", 3)


def test_outage_stops_the_reading() -> None:
    result = run_command("log", "append", "-u", UNREACHABLE, "--timeout", "0.3", input=b"".join(LINES))
    report, _ = result.stderr.decode().splitlines()
    last = int(re.findall(r"\d+", report)[-1])
    assert report == in_doubt(f"1 to {last}", last)
    assert last < len(LINES) / 2


def test_gaps_are_named(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    requests: list[Request] = []
    full = DiskFullError("full")

    def start(_session: ClientSession, request: Request, _now: float) -> None:
        requests.append(request)
        if len(requests) == 5:
            requests[4].sink.set_result(range(30, 32))
            requests[3].sink.set_exception(full)
            requests[2].sink.set_result(range(20, 22))
            requests[1].sink.set_exception(full)
            requests[0].sink.set_result(range(10, 12))

    monkeypatch.setattr(ClientSession, "start", start)
    committed: list[Committed] = []
    with Appender([UNREACHABLE]) as client, pytest.raises(DiskFullError):
        client.append_all([LINES[:2]] * 5, None, committed.append)
    assert [each.indexes for each in committed] == [range(10, 12)]
    assert capsys.readouterr().err.strip() == in_doubt("3 to 4, 7 to 8", 10)


def test_commit_restarts_the_timeout_of_later_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    requests: list[Request] = []
    deadlines = []

    def start(_session: ClientSession, request: Request, _now: float) -> None:
        requests.append(request)
        if len(requests) == 2:
            request.deadline = 0
            requests[0].sink.set_result(1)
            deadlines.append(request.deadline)
            request.sink.set_result(2)

    monkeypatch.setattr(ClientSession, "start", start)
    with Appender([UNREACHABLE], timeout=10) as client:
        client.append_all([LINES[:1]] * 2, None, lambda _: None)
    assert 0 < deadlines[0] < math.inf
