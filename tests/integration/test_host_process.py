"""An embedded peer shares its process with an application (docs/process.md, "Process-wide side effects")."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import zmqraft.asyncio
from support.clusters.variants import Words
from zmqraft import KeyValue, Peer, ZmqRaft


@pytest.fixture
def restore_switch_interval() -> Iterator[None]:
    interval = sys.getswitchinterval()
    yield
    sys.setswitchinterval(interval)


@pytest.mark.usefixtures("restore_switch_interval")
@pytest.mark.parametrize("layer", ["log", "objects"])
@pytest.mark.parametrize(("before", "after"), [(0.005, 0.001), (0.0005, 0.0005)])
def test_peer_only_lowers_switch_interval(tmp_path: Path, layer: str, before: float, after: float) -> None:
    sys.setswitchinterval(before)
    peer = ZmqRaft.local(Words(), tmp_path) if layer == "log" else Peer.local(KeyValue(), tmp_path)
    with peer:
        assert sys.getswitchinterval() == pytest.approx(after)


def process_state() -> dict[str, object]:
    umask = os.umask(0o022)
    os.umask(umask)
    loggers = [logging.getLogger(), logging.getLogger("zmqraft")]
    return {
        "umask": umask,
        "directory": Path.cwd(),
        "environment": dict(os.environ),
        "random": random.getstate(),
        "collector": (gc.isenabled(), gc.get_threshold()),
        "signals": [signal.getsignal(number) for number in signal.Signals],
        "logging": [(logger.level, list(logger.handlers)) for logger in loggers],
    }


def test_peer_leaves_other_process_state_alone(tmp_path: Path) -> None:
    before = process_state()
    with Peer.local(kv := KeyValue(), tmp_path) as peer:
        peer.apply(kv.incr, "visits")
        assert process_state() == before
    assert process_state() == before


def test_objects_need_no_default_executor(tmp_path: Path) -> None:
    async def scenario() -> None:
        await asyncio.get_running_loop().shutdown_default_executor()
        async with zmqraft.asyncio.Peer.local(kv := KeyValue(), tmp_path) as peer:
            assert await peer.apply(kv.incr, "visits") == 1

    asyncio.run(scenario())


def test_log_needs_no_default_executor_in_any_event_loop(tmp_path: Path) -> None:
    peer = zmqraft.asyncio.ZmqRaft.local(Words(), tmp_path)
    with asyncio.Runner() as own, asyncio.Runner() as other:
        for runner in (own, other):
            runner.run(runner.get_loop().shutdown_default_executor())
        own.run(peer.start())
        try:
            assert own.run(peer.apply(b"tea")) == b"1"
            assert other.run(peer.apply(b"tea")) == b"2"
            assert other.run(peer.query(b"tea")) == b"2"
        finally:
            own.run(peer.close())
