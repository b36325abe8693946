"""A blocked log handler blocks nothing else."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import zmqraft
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url
from support.process import PYTHON, program, run_checked, run_process
from zmqraft import Client, KeyValue, Peer
from zmqraft._logging import LOG_QUEUE, get_logger

logger = get_logger("zmqraft.test")


class BlockedHandler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.entered, self.unblocked = threading.Event(), threading.Event()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.entered.set()
        self.unblocked.wait(2 * WAIT_TIMEOUT_S)
        self.messages.append(record.getMessage())


@pytest.fixture
def handler() -> Iterator[BlockedHandler]:
    parent = logging.getLogger("zmqraft")
    parent.addHandler(handler := BlockedHandler())
    parent.setLevel(logging.DEBUG)
    logger.warning("first")
    assert handler.entered.wait(WAIT_TIMEOUT_S)
    yield handler
    handler.unblocked.set()
    wait_for(LOG_QUEUE.flush, "the queued records")
    parent.setLevel(logging.NOTSET)
    parent.removeHandler(handler)


@pytest.mark.slow
def test_blocked_handler_does_not_stop_peer(handler: BlockedHandler, tmp_path: Path) -> None:
    peers = {"a": free_url()}
    with Peer("a", peers, kv := KeyValue(), data_dir=tmp_path, secret="s"), Client(peers, secret="s") as client:
        with client.lock("x"):
            client.apply(KeyValue.put, "k", 1)
        wait_for(lambda: kv.get("k") == 1, "the replica")
    assert not handler.messages
    handler.unblocked.set()
    wait_for(lambda: any("created a new, empty cluster" in each for each in handler.messages), "the peer's records")


def test_full_queue_drops_and_counts(handler: BlockedHandler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft._logging._QUEUE_LENGTH_MAX", 10)
    assert not LOG_QUEUE.flush(0.1)
    dropped, numbers = LOG_QUEUE.dropped, [0]
    for numbers[0] in range(100):
        logger.error("%s", numbers)
    logger.critical("fail-stop")
    count = LOG_QUEUE.dropped - dropped
    assert 90 <= count < 100
    handler.unblocked.set()
    wait_for(LOG_QUEUE.flush, "the queued records")
    handler.messages.remove(f"dropped {count} log records: a log handler was blocked or slow")
    assert handler.messages == ["first", *(f"[{number}]" for number in range(100 - count)), "fail-stop"]


def test_caplog_sees_other_threads_at_once(caplog: pytest.LogCaptureFixture) -> None:
    seen: list[str] = []

    def log() -> None:
        logger.warning("hello")
        seen.extend(caplog.messages)

    assert LOG_QUEUE.is_synchronous
    (thread := threading.Thread(target=log)).start()
    thread.join()
    assert seen == ["hello"]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["exit", "os._exit"])
def test_slow_handler_gets_last_records(tmp_path: Path, ending: str) -> None:
    done = run_process(*PYTHON, program("slow_log_handler"), ending, free_url(), tmp_path, str(WAIT_TIMEOUT_S))
    assert done.returncode == 0, done.stderr
    assert "last words" in done.stderr


@pytest.mark.slow
def test_fork_waits_for_handler() -> None:
    """The child would inherit the locks that the handler holds, such as that of a buffered stream."""
    run_checked(*PYTHON, program("fork_during_logging"), str(WAIT_TIMEOUT_S))


@pytest.mark.slow
def test_multiprocessing_child_keeps_last_records() -> None:
    code = """
import logging, multiprocessing, time
from zmqraft import _logging
logging.lastResort.addFilter(lambda record: time.sleep(0.3) or True)
multiprocessing.get_context("fork").Process(target=_logging.get_logger("zmqraft.test").error, args=["last"]).start()
"""
    assert b"last\n" in subprocess.run([*PYTHON, "-c", code], capture_output=True, check=True).stderr


def server_command(tmp_path: Path, url: str) -> list[str]:
    config = tmp_path / "zmqraft.toml"
    config.write_text(f'[raft]\nsecret = "s"\ndata.path = "{tmp_path}"\n[[raft.peers]]\nid = "a"\nurl = "{url}"\n')
    return [*PYTHON, "-m", "zmqraft", "kv", "run", "-c", str(config), "--log-level", "debug", "a"]


def check_serves_and_stops(server: subprocess.Popen[bytes], url: str) -> None:
    with Client({"a": url}, secret="s", timeout=WAIT_TIMEOUT_S) as client:
        client.apply(KeyValue.put, "k", 1)
    server.terminate()
    assert server.wait(WAIT_TIMEOUT_S) == 0


@pytest.mark.slow
def test_server_runs_and_stops_with_unread_stderr(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, b"x" * 4096)
    os.set_blocking(writer, True)
    command = server_command(tmp_path, url := free_url())
    with open(reader), open(writer, "w"), subprocess.Popen(command, stderr=writer) as server:
        try:
            check_serves_and_stops(server, url)
        finally:
            server.kill()


@pytest.mark.slow
def test_server_outlives_reader_of_its_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    command = server_command(tmp_path, url := free_url())
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as server:
        try:
            assert server.stdout is not None
            assert f"{url}\n".encode() in server.stdout
            server.stdout.close()
            check_serves_and_stops(server, url)
        finally:
            server.kill()


def test_all_modules_use_the_queue() -> None:
    sources = Path(zmqraft.__file__).parent.rglob("*.py")
    assert [path for path in sources if re.search(r"= logging\.getLogger\(", path.read_text("utf-8"))] == [
        Path(zmqraft._logging.__file__)
    ]


def test_records_are_escaped(caplog: pytest.LogCaptureFixture) -> None:
    logger.error("the key %s", "\x1b[2J%s\nERROR forged", exc_info=ValueError("\x9b"))
    wait_for(LOG_QUEUE.flush, "the record")
    assert caplog.text.endswith("the key \\u001b[2J%s\n  ERROR forged\nValueError: \\u009b\n")
