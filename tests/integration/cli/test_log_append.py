"""``zmqraft log append``: how it splits its input, and what it says about the lines after a failure."""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import click
import pytest

from support.clusters.local_cluster import wait_for
from support.command import printed, run_command
from support.network.fake_peers import SECRET, FakePeers, Frames, fake_peers
from support.process import ZMQRAFT, Process
from zmqraft.cli import appender
from zmqraft.cli.appender import append_all, read_lines
from zmqraft.client import bulk
from zmqraft.client.bulk import BulkProducer
from zmqraft.client.io.producer import Committed
from zmqraft.client.io.stalls import ApplyBacklog, Stall
from zmqraft.client.session.requests import Request
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import OutcomeUnknownError
from zmqraft.protocol import Protocols
from zmqraft.testing import LocalCluster

LINES = [b"line %d\n" % number for number in range(1, 10_001)]
UNREACHABLE = "tcp://127.0.0.1:1"


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(size=1, settings={"maxLogEntryDataSize": 2000}) as cluster:
        yield cluster


@pytest.fixture
def scripted() -> Iterator[FakePeers]:
    with fake_peers(1) as running:
        yield running


def in_doubt(lines: str) -> str:
    return (
        f"zmqraft: lines {lines} may or may not be in the log; all earlier lines are committed, and no later line was "
        "sent"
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
    report, error = result.stderr.decode().splitlines()
    assert report == "zmqraft: all lines up to line 1000 are committed, and no later line was sent"
    assert re.fullmatch(r"zmqraft: line 1001: the update has \d+ bytes, but data_size_max is \d+", error)
    assert printed("log", "read", "-c", cluster.config) == b"".join(LINES[:1000])


def test_empty_line_reports_the_lines_before_it(cluster: LocalCluster) -> None:
    result = run_command("log", "append", "-c", cluster.config, "--chomp", input=b"one\ntwo\n\nnever\n")
    report, error = result.stderr.decode().splitlines()
    assert report == "zmqraft: all lines up to line 2 are committed, and no later line was sent"
    assert (result.returncode, "line 3 is empty" in error) == (1, True)
    assert printed("log", "read", "-c", cluster.config) == b"one\ntwo\n"


def test_line_that_the_leader_refuses_leaves_no_gap(cluster: LocalCluster) -> None:
    content = b"".join([*LINES[:50], b"x" * 3000 + b"\n", *LINES[50:100]])
    result = run_command("log", "append", "-c", cluster.config, input=content)
    assert (result.returncode, len(result.stdout.splitlines())) == (1, 50)
    report, error = result.stderr.decode().splitlines()
    assert report == in_doubt("51 to 101")
    assert "line 51: the update has 3001 bytes" in error
    assert printed("log", "read", "-c", cluster.config) == b"".join(LINES[:50])


def test_lost_leader_names_the_lines_in_doubt(cluster: LocalCluster) -> None:
    with Process(*ZMQRAFT, "log", "append", "-c", cluster.config, "--timeout", "3") as process:
        process.send("one")
        process.readline()
        cluster.crash("a")
        process.send("two\nthree\nfour")
        assert (process.finish(), len(process.output)) == (1, 1)
    report, error = process.log
    assert report == in_doubt("2 to 4")
    assert re.search("request id [0-9a-f]{24} may or may not have been committed", error)


def test_interrupt_names_the_lines_in_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    start = ClientSession.start

    def start_and_interrupt(session: ClientSession, request: Request, now: float) -> None:
        start(session, request, now)
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(ClientSession, "start", start_and_interrupt)
    result = run_command("log", "append", "-u", UNREACHABLE, "--timeout", "inf", input=b"".join(LINES[:3]))
    assert (result.returncode, result.stdout) == (130, b"")
    assert result.stderr.decode().strip() == in_doubt("1 to 3")


def test_outage_stops_the_reading() -> None:
    result = run_command("log", "append", "-u", UNREACHABLE, "--timeout", "0.3", input=b"".join(LINES))
    report, _ = result.stderr.decode().splitlines()
    last = int(re.findall(r"\d+", report)[-1])
    assert report == in_doubt(f"1 to {last}")
    assert last < len(LINES) / 2


def test_full_disk_is_named_at_the_timeout(scripted: FakePeers) -> None:
    refusal = Protocols.REQUEST_UPDATE.encode_response(False, None, "the disk is nearly full")
    scripted["1"].script[b"="] = lambda _: [refusal]
    result = run_command("log", "append", "-u", scripted.urls[0], "--secret", SECRET.decode(), "--timeout", "2", "x")
    assert (result.returncode, result.stdout) == (1, b"")
    assert re.search("the disk is nearly full. Timed out after 2 s: .* request id", result.stderr.decode())


@pytest.fixture
def long_waits(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Count each wait of the reader as one second. The mock records these waits."""
    add_wait = Stall.add_wait
    waits = Mock(side_effect=lambda stall: add_wait(stall, 1))
    monkeypatch.setattr(Stall, "add_wait", lambda stall, _: waits(stall))
    monkeypatch.setattr(bulk, "SIGNAL_CHECK_INTERVAL_S", 0.001)
    return waits


def test_timeout_restarts_with_each_commit_and_ignores_a_pause_of_the_input(
    scripted: FakePeers, long_waits: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    committed: list[Committed] = []
    stalls: list[Stall] = []
    long_waits.side_effect = stalls.append

    def commit_after_a_wait(arguments: Frames) -> list[Frames]:
        wait_for(lambda: len({*stalls}) > len(scripted.log), "a new stall")
        return [Protocols.REQUEST_UPDATE.encode_response(True, scripted.commit(arguments[0]))]

    def chunks() -> Iterator[list[bytes]]:
        wait_for(lambda: commits.get.call_count > 10, "idle waits")
        assert not stalls
        yield LINES[:3]

    scripted["1"].script[b"="] = commit_after_a_wait
    producer = BulkProducer(scripted.urls, secret=SECRET, timeout=1000, rpc_timeout=100)
    commits = Mock(wraps=producer._commits)
    monkeypatch.setattr(producer, "_commits", commits)
    append_all(producer, chunks(), None, committed.append)
    assert [index for each in committed for index in each.indexes] == [1, 2, 3]


@pytest.mark.parametrize("is_stuck", [False, True])
def test_long_batch_times_out_only_if_the_state_machine_is_stuck(
    scripted: FakePeers, long_waits: Mock, is_stuck: bool
) -> None:
    timeout = 50
    committed: list[Committed] = []
    backlog = ApplyBacklog(last_applied=0, commit_index=1, last_index=1, stall_s=timeout if is_stuck else 0)

    def commit_late(arguments: Frames) -> list[Frames]:
        wait_count = math.inf if is_stuck else 2 * timeout
        wait_for(lambda: producer.unconfirmed() is not None or long_waits.call_count > wait_count, "a long wait")
        return [Protocols.REQUEST_UPDATE.encode_response(True, scripted.commit(arguments[0]))]

    scripted["1"].script[b"="] = commit_late
    producer = BulkProducer(scripted.urls, secret=SECRET, timeout=timeout, rpc_timeout=100)
    producer._pipeline.ask_backlog = lambda on_backlog: on_backlog(backlog)
    with pytest.raises(OutcomeUnknownError) if is_stuck else contextlib.nullcontext():
        append_all(producer, [LINES[:1]], None, committed.append)
    assert len(committed) == (0 if is_stuck else 1)


def test_blocked_output_stops_the_reading(scripted: FakePeers, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(side_effect=time.monotonic)

    def block(_: Committed) -> None:
        wait_for(lambda: len(scripted.log) > 1, "a second commit")
        count = clock.call_count
        wait_for(lambda: clock.call_count > count + 200, "the sender to keep waiting")
        raise BrokenPipeError

    monkeypatch.setattr(bulk, "_SLACK_COUNT", 0)
    monkeypatch.setattr(BulkProducer, "_now", clock)
    monkeypatch.setattr(bulk, "SIGNAL_CHECK_INTERVAL_S", 0.001)
    with pytest.raises(BrokenPipeError):
        append_all(BulkProducer(scripted.urls, secret=SECRET, in_flight_max=2), itertools.repeat([b"x"]), None, block)
    assert len(scripted.log) < 10


def test_failed_output_reports_the_lines_that_were_sent(
    scripted: FakePeers, capsys: pytest.CaptureFixture[str]
) -> None:
    producer = BulkProducer(scripted.urls, secret=SECRET, in_flight_max=8)
    with pytest.raises(OSError, match="full"):
        append_all(producer, [LINES], None, Mock(side_effect=OSError("full")))
    count = len(scripted.log)
    assert [entry.data for entry in scripted.log] == LINES[:count]
    report = f"zmqraft: all lines up to line {count} are committed, and no later line was sent\n"
    assert capsys.readouterr().err == report
