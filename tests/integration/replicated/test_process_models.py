"""Forks, gunicorn's --preload, and green threads."""

from __future__ import annotations

import importlib.util
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, free_ports, free_url, write_config
from support.local_cluster import wait_for
from support.process import Process, run_python
from zmqraft import KeyValue, Peer

PRELUDE = f"""
import asyncio, contextlib, multiprocessing, os, sys
import zmqraft.asyncio
from zmqraft import *

CONFIG, TIMEOUT = "zmqraft.json", {WAIT_TIMEOUT_S}

def in_child(function):
    (child := multiprocessing.get_context("fork").Process(target=function)).start()
    child.join()
    assert child.exitcode == 0
"""


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[KeyValue]:
    """The store of a running peer, whose configuration file is in ``tmp_path``."""
    with Peer.from_config(write_config(tmp_path, [["a", free_url()]]), kv := KeyValue(), id="a"):
        yield kv


def run(source: str, directory: Path) -> list[str]:
    result = run_python(PRELUDE + source, directory)
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def get(port: int, path: str = "/") -> str | None:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=WAIT_TIMEOUT_S) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        error.close()
        return None
    except OSError:
        return None


def test_client_works_after_fork(tmp_path: Path, kv: KeyValue) -> None:
    """With a shared session, the calls of the processes would be mistaken for retries of each other."""
    source = """
client = Client.from_config(CONFIG, timeout=TIMEOUT)
handle, watch = client.options(timeout=TIMEOUT), KeyValue.watch(client, "child", timeout=0.2)
for _ in range(100):  # opens the direct path
    client.apply(KeyValue.put, "before", 1)
with contextlib.suppress(RequestTimeoutError):
    next(watch)  # leaves a request in flight

def child():
    handle.apply(KeyValue.put, "child", 1)
    while True:
        with contextlib.suppress(RequestTimeoutError):
            assert next(watch).key == "child"
            break
    with client.lock("other"):
        in_child(lambda: client.apply(KeyValue.put, "grandchild", 1))
    client.close()

with client.lock("parent", ttl=60):
    in_child(child)
    in_child(client.close)
    assert [*client.locks()] == ["parent"]
client.apply(KeyValue.put, "after", 1)
"""
    run(source, tmp_path)
    wait_for(lambda: kv.items().keys() == {"before", "child", "grandchild", "after"}, "all writes")


@pytest.mark.parametrize("acquire", ["lock('name', ttl=600)", "lease(ttl=600)"])
@pytest.mark.usefixtures("kv")
def test_forked_child_does_not_hold_lease(tmp_path: Path, acquire: str) -> None:
    """The child would not notice when the parent releases or loses it."""
    source = f"""
def child():
    assert not held.is_held and held.wait_lost()
    try:
        held.__exit__(None, None, None)
    except LeaseLostError as error:
        print(error)

with Client.from_config(CONFIG, timeout=TIMEOUT) as client, client.{acquire} as held:
    in_child(child)
    assert held.is_held
"""
    assert "the parent process" in run(source, tmp_path)[0]


def test_asyncio_client_works_after_fork(tmp_path: Path, kv: KeyValue) -> None:
    source = """
async def main():
    async with zmqraft.asyncio.Client.from_config(CONFIG, timeout=TIMEOUT) as client:
        await client.apply(KeyValue.put, "before", 1)
        in_child(lambda: asyncio.run(client.apply(KeyValue.put, "child", 1)))
        in_child(lambda: asyncio.run(client.close()))
        await client.apply(KeyValue.put, "after", 1)

asyncio.run(main())
"""
    run(source, tmp_path)
    wait_for(lambda: kv.items().keys() == {"before", "child", "after"}, "all writes")


def test_forked_child_does_not_hold_monitor_port(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    write_config(tmp_path, [{"id": "a", "url": free_url(), "www": f"http://127.0.0.1:{port}"}])
    source = """
(hold, release), (started, report) = os.pipe(), os.pipe()
with Peer.from_config(CONFIG, [], id="a"):
    if os.fork() == 0:
        os.close(release)
        os.write(report, b".")
        os.read(hold, 1)
        os._exit(0)
    os.read(started, 1)
with Peer.from_config(CONFIG, [], id="a"):
    pass
"""
    run(source, tmp_path)


@pytest.mark.parametrize("starts_after_fork", [False, True])
def test_gunicorn_preload(tmp_path: Path, starts_after_fork: bool) -> None:
    port, www = free_ports(2)
    write_config(tmp_path, [{"id": "a", "url": free_url(), "www": f"http://127.0.0.1:{www}"}])
    application = """
peer = Peer.from_config(CONFIG, kv := KeyValue(), id="a", wait=False, timeout=TIMEOUT)

def app(environ, start_response):
    start_response("200 OK", [])
    try:
        kv.items()
        peer.apply(kv.put, "worker", os.getpid())
        return [str(kv.get("worker")).encode()]
    except ClosedError as error:
        return [str(error).encode()]
"""
    hook = "def post_fork(server, worker):\n    from app import peer\n    peer.start()\n"
    (tmp_path / "app.py").write_text(PRELUDE + application + ("" if starts_after_fork else "peer.start()\n"))
    (tmp_path / "gunicorn.conf.py").write_text(hook if starts_after_fork else "")
    command = (sys.executable, "-m", "gunicorn", "--preload", "-w", "2", "-b", f"127.0.0.1:{port}", "app:app")
    with Process(*command, cwd=tmp_path, group=True):
        wait_for(lambda: get(www, "/readyz") and get(port), "the application")
        if starts_after_fork:
            workers: set[int] = set()
            wait_for(lambda: workers.add(int(get(port) or "")) or len(workers) == 2, "writes of both workers")
        else:
            assert "remove --preload, or start it in the post_fork hook" in (get(port) or "")


@pytest.mark.parametrize(
    ("library", "patch"),
    [
        ("gevent", "from gevent import monkey; monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
)
def test_green_threads_fail_at_once(tmp_path: Path, library: str, patch: str) -> None:
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    write_config(tmp_path, [["a", free_url()]])
    source = """
from zmqraft.server import build_peer
from zmqraft.server.config.loading import load_settings

for start in (
    lambda: Client.from_config(CONFIG),
    Observer.from_config(CONFIG, []).start,
    Peer.from_config(CONFIG, [], id="a").start,
    lambda: asyncio.run(zmqraft.asyncio.Peer.from_config(CONFIG, [], id="a").start()),
    lambda: build_peer(load_settings(CONFIG, id="a")).start(),
):
    try:
        start()
    except ConfigurationError as error:
        print(error)
"""
    result = run_python(patch + PRELUDE + source, tmp_path)
    assert [f"{library} has monkey-patched" in line for line in result.stdout.splitlines()] == [True] * 5, result.stderr
