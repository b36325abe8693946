"""Our threads import nothing. A process that forks during such an import inherits a lock that nobody releases."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, free_url, write_config
from support.process import program, run_process, run_python
from zmqraft import CommandError, KeyValue, LogEntry, Peer, SnapshotBase, StateMachineBase, ZmqRaft
from zmqraft.cli.keys import create_key
from zmqraft.protocol.url import with_key


class Picky(StateMachineBase):
    def apply(self, entry: LogEntry) -> None:
        if entry.data == b"bad":
            raise CommandError("rejected")

    def snapshot(self) -> bytes:
        return b"state"

    def restore(self, snapshot: SnapshotBase) -> None:
        raise AssertionError("the only member never restarts")


def named_url() -> str:
    return free_url().replace("127.0.0.1", "localhost")


def configure(directory: Path, ids: str) -> Path:
    """Write the configuration file of a cluster with keys and host names."""
    create_key(directory / "keys" / "admin", "admin")
    keys = {each: create_key(directory / "keys" / each, "peer") for each in ids}
    peers = [{"id": each, "url": with_key(named_url(), key), "pub": named_url()} for each, key in keys.items()]
    return write_config(directory, peers, keys="keys")


def check_no_imports(scenario: str, config: Path) -> None:
    done = run_process(sys.executable, program("thread_imports"), scenario, config, named_url(), cwd=config.parent)
    assert done.returncode == 0, done.stderr
    assert not done.stdout, done.stdout


@pytest.fixture(scope="module")
def log_config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    config = configure(tmp_path_factory.mktemp("log"), "a")
    with ZmqRaft.from_config(config, Picky, id="a") as peer:
        peer.apply(b"x", timeout=WAIT_TIMEOUT_S)
        peer.compact(force=True)
        yield config


@pytest.mark.parametrize(
    "scenario", ["log_client", "producer", "subscriber", "unreachable_client", "asyncio_log_clients"]
)
def test_log_clients(log_config: Path, scenario: str) -> None:
    check_no_imports(scenario, log_config)


@pytest.mark.parametrize("scenario", ["object_client", "asyncio_object_client", "observer"])
def test_object_clients(tmp_path: Path, scenario: str) -> None:
    config = configure(tmp_path, "a")
    with Peer.from_config(config, KeyValue(), id="a", timeout=WAIT_TIMEOUT_S):
        check_no_imports(scenario, config)


def test_cluster_with_a_snapshot_transfer_and_a_failure(tmp_path: Path) -> None:
    check_no_imports("peers", configure(tmp_path, "abc"))


@pytest.mark.parametrize("scenario", ["asyncio_peer", "object_peer", "asyncio_object_peer", "monitor"])
def test_peer(tmp_path: Path, scenario: str) -> None:
    check_no_imports(scenario, configure(tmp_path, "a"))


def test_fork_waits_for_a_name_lookup(tmp_path: Path) -> None:
    """The child would inherit the locks that the C library holds during a lookup, like that of an import."""
    code = """
import os, socket, threading, time, zmqraft, zmqraft._process
zmqraft._process._FORK_WAIT_S = 1e6
has_begun, is_forking, has_ended = threading.Event(), threading.Event(), threading.Event()
def look_up(*_, **__):
    has_begun.set()
    is_forking.wait()
    time.sleep(0.1)
    has_ended.set()
    return []
socket.getaddrinfo = look_up
zmqraft.ZmqRaftProducer("tcp://localhost:1").send(b"event")
os.register_at_fork(before=is_forking.set)
has_begun.wait()
if os.fork() == 0:
    print(has_ended.is_set(), flush=True)
else:
    os.wait()
os._exit(0)
"""
    assert run_python(code, tmp_path).stdout == "True\n"
