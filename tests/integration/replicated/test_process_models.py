"""Forks, gunicorn's --preload, and green threads."""

from __future__ import annotations

import importlib.util
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, write_config
from support.process import Process, program_text, run_program
from zmqraft import KeyValue, Peer


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[KeyValue]:
    """The store of a running peer, whose configuration file is in ``tmp_path``."""
    with Peer.from_config(write_config(tmp_path, [["a", free_url()]]), kv := KeyValue(), id="a"):
        yield kv


def run(name: str, directory: Path, *arguments: str) -> list[str]:
    result = run_program(f"process_models/{name}", *arguments, cwd=directory)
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
    run("forked_client", tmp_path)
    wait_for(lambda: kv.items().keys() == {"before", "child", "grandchild", "after"}, "all writes")


@pytest.mark.parametrize("acquire", ["lock", "lease"])
@pytest.mark.usefixtures("kv")
def test_forked_child_does_not_hold_lease(tmp_path: Path, acquire: str) -> None:
    """The child would not notice when the parent releases or loses it."""
    assert "the parent process" in run("forked_lease", tmp_path, acquire)[0]


def test_asyncio_client_works_after_fork(tmp_path: Path, kv: KeyValue) -> None:
    run("forked_asyncio_client", tmp_path)
    wait_for(lambda: kv.items().keys() == {"before", "child", "after"}, "all writes")


def test_forked_child_does_not_hold_monitor_port(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    write_config(tmp_path, [{"id": "a", "url": free_url(), "www": f"http://127.0.0.1:{port}"}])
    run("forked_monitor", tmp_path)


@pytest.mark.parametrize("starts_after_fork", [False, True])
def test_gunicorn_preload(tmp_path: Path, starts_after_fork: bool) -> None:
    port, www = free_ports(2)
    write_config(tmp_path, [{"id": "a", "url": free_url(), "www": f"http://127.0.0.1:{www}"}])
    hook = "def post_fork(server, worker):\n    from app import peer\n    peer.start()\n"
    application = program_text("process_models/preloaded_app")
    (tmp_path / "common.py").write_text(program_text("process_models/common"))
    (tmp_path / "app.py").write_text(application + ("" if starts_after_fork else "peer.start()\n"))
    (tmp_path / "gunicorn.conf.py").write_text(hook if starts_after_fork else "")
    command = (sys.executable, "-m", "gunicorn", "--preload", "-w", "2", "-b", f"127.0.0.1:{port}", "app:app")
    with Process(*command, cwd=tmp_path, group=True):
        wait_for(lambda: get(www, "/readyz") and get(port), "the application")
        if starts_after_fork:
            workers: set[int] = set()
            wait_for(lambda: workers.add(int(get(port) or "")) or len(workers) == 2, "writes of both workers")
        else:
            assert "remove --preload, or start it in the post_fork hook" in (get(port) or "")


@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_green_threads_fail_at_once(tmp_path: Path, library: str) -> None:
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    write_config(tmp_path, [["a", free_url()]])
    result = run_program("process_models/green_threads", library, cwd=tmp_path)
    assert [f"{library} has monkey-patched" in line for line in result.stdout.splitlines()] == [True] * 5, result.stderr
