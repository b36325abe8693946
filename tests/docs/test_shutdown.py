"""The recipes of docs/log-clients.md, "When a producer fails" and "Shutting down", lose no update in silence."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

import zmqraft.asyncio
from support.clusters.local_cluster import free_url
from support.docs.markdown import code_of
from support.process import PYTHON, Process
from zmqraft import ZmqRaftProducer
from zmqraft.testing import LocalCluster

GUIDE = (Path(__file__).parents[2] / "docs/log-clients.md").read_text(encoding="utf-8")
SERVE = """
import time
def serve(producer):
    producer.send(b"tea")
    print("serving", flush=True)
    while True:
        time.sleep(0.01)
"""
ASYNCIO_SERVICE = """
import asyncio, contextlib, signal
from zmqraft.asyncio import ZmqRaftProducer
async def main():
    loop = asyncio.get_running_loop()
    {handler}
    producer = ZmqRaftProducer.from_config("cluster.yaml")
    try:
        await producer.send(b"tea")
        print("serving", flush=True)
        await asyncio.Future()
    finally:
        await producer.close(timeout=10)
with contextlib.suppress(asyncio.CancelledError):
    asyncio.run(main())
"""


def block(text: str) -> str:
    (found,) = [each for each in code_of(GUIDE, "python") if text in each]
    return found


def logged(cluster: LocalCluster) -> list[bytes]:
    return [entry.data for entry in cluster.client().request_entries(0) if entry.is_state]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with contextlib.chdir(tmp_path), LocalCluster(size=1) as cluster:
        shutil.copy(cluster.config, "cluster.yaml")
        yield cluster


@pytest.fixture(params=["blocking", "asyncio"])
def service(request: pytest.FixtureRequest) -> str:
    if request.param == "blocking":
        return re.sub("def serve.*", SERVE, block("serve(producer)"))
    (handler,) = re.findall(r"`(loop.add_signal_handler.*?)`", GUIDE)
    return ASYNCIO_SERVICE.format(handler=handler)


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, TimeoutError])
@pytest.mark.parametrize("method", ["send", "flush", "close"])
def test_interrupted_deliver_keeps_its_events(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, method: str, error: type[BaseException]
) -> None:
    original = getattr(ZmqRaftProducer, method)

    def interrupted(*arguments: Any, **keywords: Any) -> None:
        try:
            original(*arguments, **keywords)
        finally:
            raise error

    names: dict[str, Any] = {}
    exec(block("def deliver"), names)
    cluster.crash(cluster.leader().id)
    monkeypatch.setattr(ZmqRaftProducer, method, interrupted)
    events = [(None, b"tea"), (None, b"milk")]
    outbox = events.copy()
    with pytest.raises(error):
        names["deliver"]("cluster.yaml", outbox, timeout=0.01)
    duplicates = events[:1] if method == "send" else []
    assert outbox == duplicates + events


def test_script(cluster: LocalCluster) -> None:
    exec(block('print("committed")'), {})
    assert logged(cluster) == [b"tea", b"milk", b"sugar"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_service_waits_for_its_updates(cluster: LocalCluster, service: str, number: signal.Signals) -> None:
    peer_id = cluster.leader().id
    cluster.crash(peer_id)
    with Process(*PYTHON, "-c", service.replace("timeout=10", "timeout=1000")) as process:
        process.readline()
        process.send_signal(number)
        cluster.restart(peer_id)
        assert process.finish() == (0 if number == signal.SIGTERM else -number), process
    assert logged(cluster) == [b"tea"]


def test_service_fails_if_the_outage_lasts(cluster: LocalCluster, service: str) -> None:
    cluster.crash(cluster.leader().id)
    with Process(*PYTHON, "-c", service.replace("timeout=10", "timeout=0.01")) as process:
        process.readline()
        assert process.stop() == 1
        assert process.has_logged("ProducerError:"), process


def test_exit_of_click_reports_a_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.client.io.endings.EXIT_WAIT_S", 0.01)

    @click.command()
    def command() -> None:
        with ZmqRaftProducer(free_url()) as producer:
            producer.send(b"tea")
            click.get_current_context().exit()

    assert isinstance(CliRunner().invoke(command).exception, zmqraft.ProducerError)
