"""Clients work on systems without fork, file locks and resource limits, such as Windows. Peers raise an error."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import zmqraft.asyncio
from support.local_cluster import running_cluster
from support.process import run_python
from zmqraft.errors import ConfigurationError

#: Removes what Windows does not have.
WITHOUT_POSIX = """
import os, sys
for module in ("fcntl", "grp", "pwd", "resource", "termios", "tty"):
    sys.modules[module] = None
for name in ("O_DIRECTORY", "fchmod", "fdatasync", "fork", "posix_fallocate", "pread", "pwrite", "register_at_fork",
             "sched_getaffinity", "statvfs"):
    if hasattr(os, name):
        delattr(os, name)
"""
CLIENTS = """
import asyncio
import zmqraft.asyncio
import zmqraft.cli.commands, zmqraft.cli.status, zmqraft.common, zmqraft.monitor, zmqraft.utils
from zmqraft.protocol import new_request_id
from zmqraft.client import ZmqRaftClient

with ZmqRaftClient({url!r}, secret="sekret") as client:
    print(client.request_update(new_request_id(), b"one"))

async def main():
    async with zmqraft.asyncio.ZmqRaftClient({url!r}, secret="sekret") as client:
        print(await client.request_update(new_request_id(), b"two"))

asyncio.run(main())
"""
PEER = """
from zmqraft import KeyValue, Peer
with Peer("a", {"a": "127.0.0.1:1"}, KeyValue(), data_dir="data", secret="sekret"):
    pass
"""


def test_clients(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1) as (peer,):
        done = run_python(WITHOUT_POSIX + CLIENTS.format(url=peer.url), tmp_path)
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


def test_peer_reports_unsupported_platform(tmp_path: Path) -> None:
    done = run_python(WITHOUT_POSIX + PEER, tmp_path)
    assert done.returncode == 1
    assert "ConfigurationError: a peer and its files need Linux or macOS; on other systems, use a client" in done.stderr
