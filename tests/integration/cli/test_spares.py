"""Clients and commands find a cluster whose only running members are listed as spares."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import yaml

from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, printed, run_command, write_config
from zmqraft import Client, KeyValue, Observer, Peer, ZmqRaftClient, ZmqRaftProducer
from zmqraft import asyncio as aio
from zmqraft.cli.keys import create_key
from zmqraft.config.loading import load_settings

TIMEOUT = ("--timeout", str(WAIT_TIMEOUT_S))


@pytest.fixture(params=["secret", "keys"])
def config(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A file with the peer "1", and the spares "2" to "4"."""
    keys = None
    if request.param == "keys":
        keys = tmp_path / "keys"
        create_key(keys / "admin", "admin")
    first, *spares = ({"id": each.id, "url": each.url} for each in cluster_settings(tmp_path, 4, keys=keys))
    return write_config(tmp_path, [first], spares=spares, secret=SECRET.decode(), keys=keys and str(keys))


@pytest.fixture
def grown(config: Path) -> Iterator[Path]:
    """That file, after "2" and "3" were added, and "1" has stopped."""
    with SteadyCluster(load_settings(config, id=peer_id) for peer_id in "123") as cluster:
        with ZmqRaftClient.from_config(config, timeout=WAIT_TIMEOUT_S) as client:
            for peer_id in "23":
                client.add_member(peer_id, cluster.peers[peer_id].url)
        cluster.wait_applied()
        cluster.peers["1"].close()
        yield config


def test_log_clients_and_commands(grown: Path, tmp_path: Path) -> None:
    async def append() -> None:
        async with aio.ZmqRaftClient.from_config(grown, timeout=WAIT_TIMEOUT_S) as client:
            await client.request_update(b"two")

    def doctor() -> str:
        return run_command("doctor", "-c", grown, "--json").stdout.decode()

    with ZmqRaftProducer.from_config(grown, timeout=WAIT_TIMEOUT_S) as producer:
        producer.send(b"one")
    asyncio.run(append())
    with mock.patch.dict(os.environ):
        assert printed("console", "-c", grown, *TIMEOUT, input=b"log read\n") == b"one\ntwo\n"
    assert run_command("backup", "-c", grown, *TIMEOUT, tmp_path / "backup").returncode == 0
    wait_for(lambda: b'"3"' in run_command("status", "-c", grown, "--json").stdout, "the status of the spares")
    assert '"4"' not in doctor()

    removal = run_command("member", "remove", "1", "-c", grown, *TIMEOUT)
    _, _, lists = removal.stderr.decode().partition("Update it on every host:")
    spares = json.loads(grown.read_text())["raft"]["spares"]
    assert yaml.safe_load(lists) == {"peers": spares[:2], "spares": spares[2:]}


def test_objects(config: Path) -> None:
    with Peer.from_config(config, KeyValue(), id="2", wait=False):
        with Peer.from_config(config, KeyValue(), id="1", timeout=WAIT_TIMEOUT_S):
            assert run_command("member", "replace", "1", "2", "-c", config, *TIMEOUT).returncode == 0
        with Client.from_config(config, timeout=WAIT_TIMEOUT_S) as client:
            client.apply(KeyValue.put, "key", 1)
        with Observer.from_config(config, store := KeyValue(), timeout=WAIT_TIMEOUT_S):
            assert store.get("key") == 1
