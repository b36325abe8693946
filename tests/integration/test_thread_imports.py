"""Our threads import nothing. A process that forks during such an import inherits a lock that nobody releases."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, free_url, write_config
from support.process import program, run_process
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
