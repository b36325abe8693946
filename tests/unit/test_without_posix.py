"""Clients work on systems without fork, file locks and resource limits, such as Windows. Peers raise an error."""

from __future__ import annotations

import asyncio
import runpy
import sys
from pathlib import Path, PurePosixPath, PureWindowsPath

import pytest
import zmq

import zmqraft.asyncio
from support.clusters.embedded import EmbeddedCluster
from support.clusters.local_cluster import WITH_SECRET
from support.process import program, run_python
from zmqraft import KeyValue
from zmqraft.errors import ConfigurationError
from zmqraft.protocol import outgoing
from zmqraft.replicated.store.codec import Codec, kinds, registry
from zmqraft.storage import SnapshotFile
from zmqraft.testing import LocalCluster

#: Removes what Windows does not have.
WITHOUT_POSIX = """
import os, sys
for module in ("fcntl", "grp", "pwd", "resource", "termios", "tty"):
    sys.modules[module] = None
for name in ("O_DIRECTORY", "fchmod", "fdatasync", "fork", "geteuid", "major", "posix_fallocate", "pread",
             "pwrite", "register_at_fork", "sched_getaffinity", "statvfs"):
    if hasattr(os, name):
        delattr(os, name)
del os.pipe  # Windows has pipes, but cannot poll them.
"""
#: Runs a program with ``arguments`` as its command line.
RUN_PROGRAM = """
import runpy
sys.argv = {arguments!r}
runpy.run_path(sys.argv[0], run_name="__main__")
"""


class WindowsPath(PureWindowsPath):
    """Stands in for the class of pathlib, which only Windows can instantiate."""


@pytest.mark.slow
def test_clients(tmp_path: Path) -> None:
    with LocalCluster(None, 1, settings=WITH_SECRET) as cluster:
        arguments = [str(program("both_clients")), cluster.leader().url]
        done = run_python(WITHOUT_POSIX + RUN_PROGRAM.format(arguments=arguments), tmp_path)
    assert done.returncode == 0, done.stderr
    first, second = map(int, done.stdout.split())
    assert 0 < first < second


def test_asyncio_client_rejects_proactor_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """The default loop of Windows cannot watch the sockets of ZeroMQ."""
    monkeypatch.setattr(asyncio, "ProactorEventLoop", asyncio.SelectorEventLoop, raising=False)

    async def main() -> None:
        zmqraft.asyncio.ZmqRaftClient("tcp://127.0.0.1:1", secret="s")

    with pytest.raises(ConfigurationError, match="ProactorEventLoop"):
        asyncio.run(main())


@pytest.mark.slow
def test_program_of_the_windows_job(tmp_path: Path) -> None:
    path = Path(__file__).parents[1] / "windows_client.py"
    with EmbeddedCluster(tmp_path, "a", has_keys=True) as cluster:
        cluster.start(KeyValue)
        key_file = tmp_path / "copied-key"
        key_file.write_bytes((tmp_path / "keys" / "writer").read_bytes())
        key_file.chmod(0o666)  # as Windows reports for every file
        arguments = [str(path), cluster.urls["a"], str(key_file)]
        done = run_python(WITHOUT_POSIX + RUN_PROGRAM.format(arguments=arguments), tmp_path)
    assert done.returncode == 0, done.stderr
    assert "OK (skipped=1)" in done.stderr


@pytest.mark.parametrize(("platform", "is_set"), [("linux", True), ("win32", False)])
def test_option_that_wine_lacks(monkeypatch: pytest.MonkeyPatch, platform: str, is_set: bool) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        options = runpy.run_path(outgoing.__file__)["DEAD_CONNECTION_TIMEOUTS"]
    assert zmq.TCP_KEEPALIVE in options
    assert (zmq.TCP_MAXRT in options) == is_set


def test_paths_keep_their_syntax_between_systems(monkeypatch: pytest.MonkeyPatch) -> None:
    linux = Codec([])
    monkeypatch.setattr(registry, "STANDARD_KINDS", kinds.path_kinds(WindowsPath))
    windows = Codec([])

    # As Windows paths, these would be one key.
    from_linux = {Path("a/b"): 1, Path("a\\b"): 2, Path("A/b"): 3, PurePosixPath("c"): 4}
    data = linux.encode(from_linux)
    on_windows = windows.decode(data)
    assert on_windows == from_linux
    assert not any(isinstance(path, Path) for path in on_windows)
    assert windows.encode(on_windows) == data

    from_windows = WindowsPath("C:/a/b")
    data = windows.encode(from_windows)
    assert data == linux.encode(PureWindowsPath("C:/a/b"))
    assert data == windows.encode(PureWindowsPath("C:/a/b"))
    assert windows.decode(data) == from_windows
    assert type(windows.decode(data)) is WindowsPath


def test_files_of_peer_are_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "resource", None)
    with pytest.raises(ConfigurationError, match="Linux or macOS"):
        SnapshotFile.open(tmp_path / "snap")
