"""An embedded peer waits for its data directory, which the old worker of a reloading web server still holds."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url
from support.missing import linux_only
from support.process import Process, program
from zmqraft import KeyValue, Peer, ZmqRaft
from zmqraft.errors import ClosedError, ConfigurationError, RequestTimeoutError
from zmqraft.server.runtime import peer as runtime
from zmqraft.server.runtime.parts import NoStateMachine

WAITING = "to release the data directory"
HOLD = "import sys; from zmqraft.storage import lock_directory; lock = lock_directory(sys.argv[1]); input('held\\n')"


@pytest.fixture
def old_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Process]:
    # A wait that nothing ends must fail its test.
    monkeypatch.setattr(runtime, "_LOCK_TIMEOUT", 3600.0)
    with Process(sys.executable, "-c", HOLD, tmp_path / "a") as process:
        process.readline()
        yield process


def new_peer(directory: Path, peer_type: Any = ZmqRaft) -> Any:
    return peer_type("a", {"a": free_url()}, NoStateMachine(), data_dir=directory, secret="s")


@pytest.mark.quick("release")
@pytest.mark.parametrize("ending", ["release", "close"])
def test_start_waits(tmp_path: Path, old_worker: Process, caplog: pytest.LogCaptureFixture, ending: str) -> None:
    peer = new_peer(tmp_path)
    with ThreadPoolExecutor() as executor:
        start = executor.submit(peer.start)
        try:
            wait_for(lambda: WAITING in caplog.text or start.done(), "the warning")
            if ending == "release":
                old_worker.close()
                start.result(WAIT_TIMEOUT_S)
                assert peer.read_index(timeout=WAIT_TIMEOUT_S)
        finally:
            peer.close()
    assert isinstance(start.exception(), ClosedError) == (ending == "close")


@pytest.mark.usefixtures("old_worker")
def test_wait_has_time_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RequestTimeoutError, match="holds the data directory"):
        new_peer(tmp_path).start(timeout=0.2)
    monkeypatch.setattr(runtime, "_LOCK_TIMEOUT", 0.2)
    with pytest.raises(ConfigurationError, match="Only one process can run a peer"):
        new_peer(tmp_path).start()


@pytest.mark.usefixtures("old_worker")
def test_cancellation_ends_the_wait(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def cancel_start() -> None:
        start = asyncio.create_task(new_peer(tmp_path, zmqraft.asyncio.ZmqRaft).start())
        await asyncio.to_thread(wait_for, lambda: WAITING in caplog.text or start.done(), "the warning")
        start.cancel()
        await start

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cancel_start())


@pytest.mark.usefixtures("old_worker")
def test_ctrl_c_ends_the_wait(tmp_path: Path) -> None:
    code = (
        "import signal, sys, zmqraft; signal.signal(signal.SIGINT, signal.default_int_handler);"
        "zmqraft.ZmqRaft('a', {'a': sys.argv[1]}, object, data_dir=sys.argv[2], secret='s').start()"
    )
    with Process(sys.executable, "-c", code, free_url(), tmp_path) as worker:
        worker.wait_logged(WAITING)
        worker.stop(signal.SIGINT)
        assert worker.has_logged("KeyboardInterrupt")
        assert not worker.has_logged("Only one process")


@linux_only("/proc/locks")
@pytest.mark.parametrize("kind", ["blocking", "asyncio", "objects", "asyncio objects"])
def test_waits_for_a_worker_of_the_same_server(tmp_path: Path, old_worker: Process, kind: str) -> None:
    """Both workers are children of this process, as they are of gunicorn's master."""
    with Process(sys.executable, program("new_worker"), kind, free_url(), tmp_path) as worker:
        if "objects" in kind:
            assert worker.readline() == "standby"
        else:
            worker.wait_until(lambda: sum("still waiting" in line for line in worker.log) >= 2, "repeated warnings")
            assert worker.has_logged(f"process {old_worker.pid}")
        old_worker.close()
        assert worker.readline() == "runs"


def test_second_peer_of_a_process_does_not_wait(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with new_peer(tmp_path), pytest.raises(ConfigurationError, match="in use"):
        new_peer(tmp_path).start()
    assert WAITING not in caplog.text


def test_standby_names_the_holder_of_its_directory(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Two clusters use the same id and data directory by mistake."""
    url = free_url()
    with (
        Peer("a", {"a": url}, KeyValue(), data_dir=tmp_path, secret="first"),
        Peer("a", {"a": free_url()}, KeyValue(), data_dir=tmp_path, secret="second", wait=False),
    ):
        wait_for(lambda: f"process {os.getpid()}, whose peer is at {url}, holds" in caplog.text, "the warning")
