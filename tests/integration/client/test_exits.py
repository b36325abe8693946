"""Programs that end without closing their producer or client still deliver their updates."""

from __future__ import annotations

import itertools
import shutil
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import free_url, wait_for
from support.process import Process, run_process, run_program, run_python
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
if sys.version_info[:2] != (3, 12):  # That version starts no thread during its exit, so the constructor raises.
    PROGRAMS["first import in an exit hook"] = "import atexit; atexit.register(produce)"
PROGRAMS["handler that logging flushes"] = """
import functools, logging.handlers
producer = functools.cache(lambda: zmqraft.ZmqRaftProducer.from_config("cluster.yaml"))
target = logging.Handler()
target.emit = lambda record: producer().send(record.msg)
buffer = logging.handlers.MemoryHandler(2 * len(EVENTS), target=target)
for event in EVENTS:
    buffer.handle(logging.makeLogRecord({"msg": event, "levelno": logging.INFO}))
producer()
"""
PROGRAMS["closing generator"] = PROGRAMS["abandoned generator"].format(steps=3)
PROGRAMS["abandoned generator"] = PROGRAMS["abandoned generator"].format(steps=0)
PROGRAMS["exit in another task"] = PROGRAMS["block in another task"].format(end="sys.exit()")
PROGRAMS["block in another task"] = PROGRAMS["block in another task"].format(end="pass")
CELERY = """
import celery
app = celery.Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), "broker")

def send_at_shutdown():
    # The first writer connects the receiver of zmqraft.
    zmqraft.ZmqRaftProducer.from_config("cluster.yaml").close()
    celery.signals.worker_process_shutdown.connect(lambda **_: produce(), weak=False)

@app.task(name="send")
def send():
    {task}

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


@pytest.mark.parametrize("task", ["produce()", "send_at_shutdown()"])
def test_celery_worker_waits(task: str, cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "broker").mkdir()
    (tmp_path / "tasks.py").write_text(HEAD + CELERY.format(task=task))
    # The child process ends right after its task.
    arguments = ("-A", "tasks", "worker", "--concurrency", "1", "--max-tasks-per-child", "1")
    with Process(sys.executable, "-m", "celery", *arguments, cwd=tmp_path, group=True):
        wait_for(lambda: logged(cluster) == [*range(COUNT)], "all updates")


@pytest.mark.parametrize("moment", ["early", "thread", "finalizer", "later finalizer"])
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_worker_waits(method: str, moment: str, cluster: LocalCluster, tmp_path: Path) -> None:
    result = run_program("exiting_worker", method, moment, cwd=tmp_path)
    assert logged(cluster) == [*range(100)], result.stderr


WRITERS = ["producer", "asyncio producer", "client", "asyncio client", "peer", "asyncio peer"]
#: By ending: the exit status in a working cluster, or None if it does not wait. Then the status during an outage, and
#: what standard error says for a producer and for the futures.
ENDINGS = {
    "block": (0, 1, "ProducerError", "RequestTimeoutError"),
    "exception": (1, 1, "3 update(s)", "3 submitted update(s)"),
    "exit": (0, 1, "3 update(s)", "3 submitted update(s)"),
    "interrupt": (None, -signal.SIGINT, "3 update(s)", "3 submitted update(s)"),
    "close": (0, 1, "ProducerError", "RequestTimeoutError"),
    "close in hook": (0, 0, "ProducerError", "RequestTimeoutError"),
    "unclosed": (0, 120, "exits with 3 update(s)", "stops with 3 submitted update(s)"),
    "send in hook": (0, 120, "exits with 3 update(s)", "stops with 3 submitted update(s)"),
    "signal": (None, -signal.SIGTERM, "", ""),
}
#: These need the writer's event loop, which has ended before the hooks run.
OMITTED = [
    ("asyncio client", "close in hook"),
    ("asyncio client", "send in hook"),
    ("asyncio producer", "send in hook"),
]
CASES = [case for case in itertools.product(WRITERS, ENDINGS) if case not in OMITTED]


@pytest.mark.parametrize(("writer", "ending"), CASES)
def test_table_of_endings(writer: str, ending: str, tmp_path: Path) -> None:
    status, outage_status, producer_text, futures_text = ENDINGS[ending]
    if status is not None:
        result = run_program("ending", writer, ending, 1e6, free_url(), cwd=tmp_path)
        assert (result.returncode, result.stdout.split()) == (status, ["1", "2", "3"]), result.stderr
        assert "update(s)" not in result.stderr

    urls = [free_url() for _ in range(3)]
    result = run_program("ending", writer, ending, 1e6 if status is None else 0.1, *urls, cwd=tmp_path)
    assert result.returncode == outage_status, result.stderr
    assert (producer_text if "producer" in writer else futures_text) in result.stderr
    assert "ImportError" not in result.stderr


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_outage_delays_the_exit_of_a_worker_once(method: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(f"""
import multiprocessing, zmqraft
from zmqraft.client.io import endings, stalls
def work():
    endings.STALL_TIMEOUT_S = 0.1
    endings.Stall = lambda ask: print("waiting", flush=True) or stalls.Stall(ask)
    zmqraft.ZmqRaftProducer("{free_url()}").send(b"event")
if __name__ == "__main__":
    multiprocessing.get_context("{method}").Process(target=work).start()
""")
    result = run_process(sys.executable, "program.py", cwd=tmp_path)
    assert (result.stdout, result.stderr.count("exits with 1 update(s)")) == ("waiting\n", 1)


def test_os_exit_in_an_ending_worker_does_not_wait(tmp_path: Path) -> None:
    code = f"""
import multiprocessing, os, threading, zmqraft.client.io.endings
zmqraft.client.io.endings.STALL_TIMEOUT_S = 1e9
def work():
    zmqraft.ZmqRaftProducer("{free_url()}").send(b"event")
    threading.Thread(target=lambda: threading.main_thread().join() or os._exit(3)).start()
worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
print(worker.exitcode)
"""
    assert run_python(code, tmp_path).stdout == "3\n"


@pytest.mark.parametrize(
    ("send", "text"),
    [
        ("endings.STALL_TIMEOUT_S = 0.1; zmqraft.ZmqRaftProducer(url).send", "exits with 1 update(s)"),
        ("client = zmqraft.ZmqRaftClient(url, timeout=1); client.submit_update", "nobody has retrieved"),
    ],
)
def test_loss_is_reported_after_logging_has_closed_its_handlers(send: str, text: str, tmp_path: Path) -> None:
    code = f"""
import logging, zmqraft
from zmqraft.client.io import endings
logging.basicConfig(filename="log", filemode="w")
url = "{free_url()}"
{send}(b"event")
"""
    assert text in run_python(code, tmp_path).stderr + (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("writer", "end"),
    [("client.submit", "client.close()"), ("peer.submit", "peer.close()"), ("producer.send", "pass")],
)
def test_long_batch_is_waited_for(writer: str, end: str, tmp_path: Path) -> None:
    """The batch takes twice as long as a stall may, and each of its entries a twentieth."""
    code = f"""
import os, time, zmqraft
from zmqraft.client.io import endings, submissions
endings.STALL_TIMEOUT_S = submissions.STALL_TIMEOUT_S = 3
class Slow(zmqraft.StateMachineBase):
    def apply(self, entry):
        time.sleep(0.15)
        os.write(1, b".")
peer = zmqraft.ZmqRaft.local(Slow, "data")
peer.start()
client = zmqraft.ZmqRaftClient.from_config("data/zmqraft.json", timeout=None)
producer = zmqraft.ZmqRaftProducer.from_config("data/zmqraft.json")
peer.read_index()
futures = [{writer}(b"event") for _ in range(40)]
{end}
"""
    result = run_python(code, tmp_path)
    assert (result.returncode, result.stdout) == (0, "." * 40), result.stderr
    assert "update(s)" not in result.stderr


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
