"""Programs that end without closing their producer or client still deliver their updates."""

from __future__ import annotations

import shutil
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import free_url, wait_for
from support.process import Process, run_process, run_python
from zmqraft import LogEntry, ProducerError, StateMachineBase
from zmqraft.testing import LocalCluster

COUNT = 3000
HEAD = f"""
import asyncio, sys, zmqraft, zmqraft.asyncio
EVENTS = [b"%d" % number for number in range({COUNT})]

def produce():
    producer = zmqraft.ZmqRaftProducer.from_config("cluster.yaml")
    for event in EVENTS:
        producer.send(event)

async def produce_in_block(last_step):
    async with zmqraft.asyncio.ZmqRaftProducer.from_config("cluster.yaml") as producer:
        for event in EVENTS:
            await producer.send(event)
        await last_step()
"""
PROGRAMS = {
    "producer": "produce()",
    "client": """
client = zmqraft.ZmqRaftClient.from_config("cluster.yaml")
for event in EVENTS:
    client.submit_update(event)
""",
    "process pool": """
import concurrent.futures, multiprocessing
with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
    pool.submit(produce).result()
""",
    "asyncio client": """
async def main():
    client = zmqraft.asyncio.ZmqRaftClient.from_config("cluster.yaml")
    for event in EVENTS:
        await client.submit_update(event)
asyncio.run(main())
""",
    "abandoned generator": """
async def steps():
    async with zmqraft.asyncio.ZmqRaftClient.from_config("cluster.yaml") as client:
        for event in EVENTS:
            await client.submit_update(event)
        yield
async def main():
    async for _ in steps():
        break
    for _ in range({steps}):
        await asyncio.sleep(0)
asyncio.run(main())
""",
    "block in another task": """
async def main():
    is_sent = asyncio.Event()
    task = asyncio.create_task(produce_in_block(lambda: is_sent.set() or asyncio.Future()))
    await is_sent.wait()
    {end}
asyncio.run(main())
""",
}
PROGRAMS["closing generator"] = PROGRAMS["abandoned generator"].format(steps=3)
PROGRAMS["abandoned generator"] = PROGRAMS["abandoned generator"].format(steps=0)
PROGRAMS["exit in another task"] = PROGRAMS["block in another task"].format(end="sys.exit()")
PROGRAMS["block in another task"] = PROGRAMS["block in another task"].format(end="pass")
CELERY = """
import celery
app = celery.Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), "broker")

@app.task(name="send")
def send():
    produce()

@celery.signals.worker_ready.connect
def begin(**_):
    send.delay()
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(size=1) as cluster:
        shutil.copy(cluster.config, tmp_path / "cluster.yaml")
        yield cluster


def logged(cluster: LocalCluster) -> list[int]:
    return [int(entry.data) for entry in cluster.client().request_entries(0) if entry.is_state]


@pytest.mark.parametrize("name", PROGRAMS)
def test_exit_waits(name: str, cluster: LocalCluster, tmp_path: Path) -> None:
    result = run_python(HEAD + PROGRAMS[name], tmp_path)
    assert logged(cluster) == [*range(COUNT)], result.stderr


def test_celery_worker_waits(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "broker").mkdir()
    (tmp_path / "tasks.py").write_text(HEAD + CELERY)
    # The child process ends right after its task.
    arguments = ("-A", "tasks", "worker", "--concurrency", "1", "--max-tasks-per-child", "1")
    with Process(sys.executable, "-m", "celery", *arguments, cwd=tmp_path, group=True):
        wait_for(lambda: logged(cluster) == [*range(COUNT)], "all updates")


@pytest.mark.parametrize("end", ["pass", "raise KeyboardInterrupt"])
def test_exit_during_an_outage_logs_an_error(end: str, tmp_path: Path) -> None:
    code = f"""
import logging, zmqraft.client.io.endings
logging.basicConfig()
zmqraft.client.io.endings.STALL_TIMEOUT_S = {0.1 if end == "pass" else 1e9}
producer, client = zmqraft.ZmqRaftProducer("{free_url()}"), zmqraft.ZmqRaftClient("{free_url()}")
producer.send(b"event")
client.submit_update(b"event")
{end}
"""
    errors = run_process(sys.executable, "-c", code, cwd=tmp_path).stderr
    assert "ERROR:zmqraft.client:the process exits with 1 update(s) pending" in errors
    assert "ERROR:zmqraft.client:the client stops with 1 submitted update(s) pending" in errors


def test_producer_that_stops_waiting_leaves_no_update_unsent() -> None:
    may_finish = threading.Event()

    class Stuck(StateMachineBase):
        def apply(self, entry: LogEntry) -> None:
            may_finish.wait()

    with LocalCluster(Stuck, size=1) as cluster:
        try:
            producer = cluster.producer()
            for number in range(COUNT):
                producer.send(b"%d" % number)
            with pytest.raises(ProducerError):
                producer.close(timeout=4)
        finally:
            may_finish.set()
        wait_for(lambda: logged(cluster) == [*range(COUNT)], "all updates")


def test_update_that_fails_during_the_exit_is_logged(tmp_path: Path) -> None:
    code = f"""
import tempfile, zmqraft
client = zmqraft.ZmqRaftClient("{free_url()}", timeout=0.5)
directory = tempfile.TemporaryDirectory()  # From its exit hook on, weakref calls no finalizer.
client.submit_update(b"event")
"""
    assert "nobody has retrieved" in run_process(sys.executable, "-c", code, cwd=tmp_path).stderr
