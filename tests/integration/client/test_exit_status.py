"""The promises of docs/log-clients.md, "The exit status"."""

from __future__ import annotations

import signal
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from support.clusters.local_cluster import free_url
from support.process import pytest_command, run_process, run_python

HEAD = """
import asyncio, atexit, concurrent.futures, gc, io, logging.config, multiprocessing, os, sys, time
from contextlib import suppress
import zmqraft, zmqraft.asyncio
from zmqraft import ZmqRaftClient, ZmqRaftProducer, ZmqRaftError
from zmqraft.client.io import endings, submissions
endings.STALL_TIMEOUT_S = submissions.STALL_TIMEOUT_S = 0.05

def sending():
    producer = ZmqRaftProducer(URL)
    producer.send(b"event")
    return producer

def submitting(timeout=None):
    client = ZmqRaftClient(URL, timeout=timeout)
    return client, client.submit_update(b"event")

def until(condition):
    while not condition():
        gc.collect()
        time.sleep(0.01)

def failed_producer():
    producer = sending()
    producer._driver.post(lambda _: 1 / 0)
    until(lambda: producer._pipeline.has_outcome)
    return producer

class Machine(zmqraft.StateMachineBase):
    def apply(self, entry): pass

def failed_peer():
    peer = zmqraft.ZmqRaft("a", MEMBERS, Machine, data_dir="data", secret="test")
    peer.start()
    peer.submit(b"event", timeout=None)
    peer.call_soon(lambda: 1 / 0)
    peer.wait_closed()
    return peer

async def submit_in_loop(timeout=None):
    client = zmqraft.asyncio.ZmqRaftClient(URL, timeout=timeout)
    return client, await client.submit_update(b"event")
"""
EXPLANATION = "may be lost, so the exit status is 120"
LOSSES = {
    "producer": "sending()",
    "client": "kept = submitting()",
    "other status": "sending(); sys.exit(3)",
    "failure during the wait": "endings.STALL_TIMEOUT_S = 1e9; client = submitting(0.3)[0]",
    "earlier failure": "client, future = submitting(0.01); until(future.done)",
    "collected client": """
submitting(0.01)
until(lambda: not endings._writers)
""",
    "failed producer": "kept = failed_producer()",
    "collected producer": "failed_producer(); until(lambda: not endings._writers)",
    "failed peer": "peer = failed_peer()",
    "end of the loop": "asyncio.run(submit_in_loop()); gc.collect()",
    "update after a timeout": """
producer = sending()
with suppress(ZmqRaftError): producer.flush(0.01)
producer.send(b"later")
""",
    "timeout of another future": """
client, future = submitting()
client.submit_update(b"other")
with suppress(TimeoutError): future.result(0.01)
""",
    "dictConfig": "sending(); logging.config.dictConfig({'version': 1})",
    "disabled logging": "sending(); logging.disable()",
}
#: Programs that know what has become of their updates.
NOTICED = {
    "flush timeout": "producer = sending()\nwith suppress(ZmqRaftError): producer.flush(0.01)",
    "send timeout": """
producer = ZmqRaftProducer(URL, in_flight_max=1)
with suppress(ZmqRaftError):
    while True: producer.send(b"event", timeout=0.01)
""",
    "asyncio timeout": """
async def main():
    producer = zmqraft.asyncio.ZmqRaftProducer(URL)
    await producer.send(b"event")
    with suppress(TimeoutError): await asyncio.wait_for(producer.flush(), 0.01)
asyncio.run(main())
""",
    "raised failure": "producer = failed_producer()\nwith suppress(ZmqRaftError): producer.send(b'later')",
    "closed producer": "with suppress(ZmqRaftError): sending().close(timeout=0)",
    "result timeout": "client, future = submitting()\nwith suppress(TimeoutError): future.result(0.01)",
    "failure after a result timeout": """
client, future = submitting(0.3)
with suppress(TimeoutError): future.exception(0)
until(future.done)
del future
""",
    "retrieved error": "client, future = submitting(0.01); future.exception()",
    "error retrieved in an exit hook": """
atexit.register(lambda: future.exception())
client, future = submitting(0.01)
until(future.done)
""",
    "error retrieved after the loop": """
submissions.STALL_TIMEOUT_S = 1e9
client, future = asyncio.run(submit_in_loop(0.3))
future.exception()
""",
    "cancelled future": "client, future = submitting(); future.cancel()",
    "abandoned updates": "client, future = submitting(); client.close(wait=False)",
    "closed after the loop": "client, future = asyncio.run(submit_in_loop()); asyncio.run(client.close(wait=False))",
    "closed failed peer": "failed_peer().close(wait=False)",
}


def run(code: str, directory: Path) -> CompletedProcess[str]:
    members = {name: free_url() for name in "abc"}
    return run_python(f"URL = {free_url()!r}; MEMBERS = {members}{HEAD}{code}", directory)


@pytest.mark.quick("producer")
@pytest.mark.parametrize("name", LOSSES)
def test_unnoticed_loss_fails_the_exit(name: str, tmp_path: Path) -> None:
    result = run(LOSSES[name], tmp_path)
    assert (result.returncode, result.stderr.count(EXPLANATION)) == (120, 1), result.stderr


@pytest.mark.parametrize("name", NOTICED)
def test_noticed_loss_keeps_the_status(name: str, tmp_path: Path) -> None:
    result = run(NOTICED[name] + "\nsys.exit(3)", tmp_path)
    assert (result.returncode, EXPLANATION in result.stderr) == (3, False), result.stderr


def test_count_is_logged_after_dict_config(tmp_path: Path) -> None:
    assert "exits with 1 update(s) pending" in run(LOSSES["dictConfig"], tmp_path).stderr


@pytest.mark.parametrize(
    "change",
    [
        "pass",
        "sys.stderr = None",
        "sys.stderr.close()",
        "os.close(2)",
        "sys.stderr = io.StringIO()",
        "sys.stderr = object()",
    ],
)
def test_failed_exit_still_finalizes_with_any_standard_error(change: str, tmp_path: Path) -> None:
    code = f"sending(); file = open('file', 'w'); file.write('buffered'); print('buffered'); {change}"
    result = run(code, tmp_path)
    assert (result.returncode, result.stdout, (tmp_path / "file").read_text()) == (120, "buffered\n", "buffered")


def test_application_can_still_flush_standard_error(tmp_path: Path) -> None:
    result = run(
        "sending(); atexit._run_exitfuncs(); print('one', file=sys.stderr, flush=True); print('two')", tmp_path
    )
    assert (result.returncode, result.stderr.splitlines()[-1], result.stdout) == (120, "one", "two\n")


def test_interrupt_keeps_its_status(tmp_path: Path) -> None:
    assert run("sending(); raise KeyboardInterrupt", tmp_path).returncode == -signal.SIGINT


def test_forked_child_does_not_answer_for_its_parent(tmp_path: Path) -> None:
    code = f"""{LOSSES["collected client"]}
kept = sending(), submitting()
if os.fork():
    print(os.waitstatus_to_exitcode(os.wait()[1]))
else:
    ZmqRaftProducer(URL).close()
"""
    result = run(code, tmp_path)
    assert (result.returncode, result.stdout) == (120, "0\n"), result.stderr


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_worker_keeps_its_status(method: str, tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(f"URL = {free_url()!r}{HEAD}")
    code = f"""
import multiprocessing, work
worker = multiprocessing.get_context("{method}").Process(target=work.sending)
worker.start()
worker.join()
print(worker.exitcode)
"""
    result = run_python(code, tmp_path)
    assert (result.returncode, result.stdout) == (0, "0\n"), result.stderr
    assert result.stderr.count("never closed may be lost\n") == 1


def test_celery_worker_keeps_its_status(tmp_path: Path) -> None:
    result = run("import celery.signals; sending(); celery.signals.worker_process_shutdown.send(None)", tmp_path)
    assert (result.returncode, result.stderr.count("never closed may be lost\n")) == (0, 1), result.stderr


def test_pytest_passes_if_its_tests_expect_the_errors(tmp_path: Path) -> None:
    (tmp_path / "test_outage.py").write_text(f"""URL = {free_url()!r}{HEAD}
import pytest
def test_outage():
    with pytest.raises(zmqraft.RequestTimeoutError):
        sending().flush(0.01)
    with pytest.raises(TimeoutError):
        submitting()[1].result(0.01)
""")
    result = run_process(*pytest_command(tmp_path), cwd=tmp_path, env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})
    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 update(s) pending" in result.stderr
