"""`Peer.local` and `Client.local`."""

from __future__ import annotations

import asyncio
import shutil
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zmqraft.asyncio
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_url, run_command
from support.process import run_process
from zmqraft import Client, KeyValue, Observer, Peer, Replicated
from zmqraft.config.loading import load_settings
from zmqraft.errors import ConfigurationError, SchemaError
from zmqraft.protocol.url import host_and_port
from zmqraft.replicated.agent.hosting import RealAgentPlatform
from zmqraft.storage import lock_directory


def url_of(directory: Path) -> str:
    return load_settings(directory / "zmqraft.json").url


@pytest.mark.quick
def test_workers_and_scripts_share_the_state(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def worker() -> None:
        async with zmqraft.asyncio.Peer.local(kv := KeyValue(), tmp_path) as peer:
            await peer.apply(kv.put, "worker", 1)

    with Peer.local(kv := KeyValue(), tmp_path) as peer, Client.local(tmp_path) as client:
        asyncio.run(worker())
        client.apply(KeyValue.put, "script", 2)
        peer.refresh()
        assert (kv.get("worker"), kv.get("script")) == (1, 2)
    assert sum("not replicated" in message for message in caplog.messages) == 1
    assert "new, empty cluster" not in caplog.text
    assert (tmp_path / "zmqraft.json").stat().st_mode & 0o777 == 0o600


def test_refused_rename_shows_how_to_convert_and_how_to_start_over(tmp_path: Path) -> None:
    def local_peer(**attributes: int) -> Peer:
        vars(shop := type("Shop", (Replicated,), {})()).update(attributes)
        return Peer.local(shop, tmp_path)

    with local_peer(dollars=12) as peer:
        peer.refresh()
    with pytest.raises(SchemaError, match=r"`self\.cents = self\.dollars`.*To start over") as raised:
        local_peer(cents=0).start()
    directory = Path(str(raised.value).rpartition("delete ")[2])
    assert directory.is_relative_to(tmp_path.resolve())
    shutil.rmtree(directory)
    with local_peer(cents=0) as peer:
        assert peer.ready


def test_concurrent_first_starts_agree(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        configs = pool.map(lambda _: Peer.local(KeyValue(), tmp_path / "data")._agent.config, range(8))
        assert len({(config.secret, *config.peers.values()) for config in configs}) == 1


@pytest.fixture
def used(tmp_path: Path) -> Path:
    """A directory with one key, and a snapshot that has the peer's address."""
    with Peer.local(kv := KeyValue(), tmp_path / "data") as peer:
        peer.apply(kv.put, "key", "old")
        assert peer._agent.peer is not None
        peer._agent.peer.compact(force=True, timeout=WAIT_TIMEOUT_S)
    return tmp_path / "data"


def test_moves_away_from_a_port_that_is_taken(used: Path) -> None:
    with socket.create_server(host_and_port(url_of(used))), Client.local(used) as client, Peer.local(KeyValue(), used):
        assert client.query(KeyValue.get, "key") == "old"
        status = run_process(sys.executable, "-m", "zmqraft", "member", "list", "-c", used / "zmqraft.json")
        assert url_of(used) in status.stdout


def test_copy_is_independent(used: Path) -> None:
    copy, url = shutil.copytree(used, used.with_name("copy")), url_of(used)
    with Peer.local(kv := KeyValue(), used) as peer, Client.local(copy) as client, Peer.local(KeyValue(), copy):
        assert client.query(KeyValue.get, "key") == "old"
        client.apply(KeyValue.put, "key", "new")
        peer.refresh()
        assert (kv.get("key"), url_of(used)) == ("old", url)


def test_file_of_a_copy_never_leads_to_the_original(used: Path) -> None:
    config = shutil.copytree(used, used.with_name("copy")) / "zmqraft.json"
    with Peer.local(kv := KeyValue(), used) as peer:
        assert_fails_in_one_line(run_command("kv", "delete", "key", "-c", config), "is a copy of", "Peer.local()")
        for load in (Client.from_config, load_settings):
            with pytest.raises(ConfigurationError, match="is a copy of"):
                load(config)
        peer.refresh()
        assert kv.get("key") == "old"


def test_file_is_usable_through_a_link_or_without_the_data(used: Path) -> None:
    link = used.with_name("link")
    link.symlink_to(used)
    shutil.copy(used / "zmqraft.json", used.parent)
    assert url_of(link) == url_of(used.parent) == url_of(used)


def test_refuses_directory_that_is_in_use_under_another_path(used: Path) -> None:
    # To the newcomer, this looks like a container's mount: the lock is held, and the recorded path does not exist.
    with lock_directory(used / "local"), socket.create_server(host_and_port(url_of(used))):
        mounted = used.rename(used.with_name("mounted"))
        for connect in (lambda: Peer.local(KeyValue(), mounted), lambda: Client.local(mounted)):
            with pytest.raises(ConfigurationError, match="under another path"):
                connect()
    with Peer.local(kv := KeyValue(), mounted):
        assert kv.get("key") == "old"
    assert not used.exists()


def test_refuses_peer_in_another_network(used: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.server.runtime.local._WAIT_TIMEOUT", 0.05)
    with lock_directory(used / "local"), pytest.raises(ConfigurationError, match="not reachable"):
        Peer.local(KeyValue(), used)


def test_refuses_directory_of_real_cluster(tmp_path: Path) -> None:
    with Peer("a", {"a": free_url()}, KeyValue(), data_dir=tmp_path, secret="real"):
        for directory in (tmp_path, tmp_path / "a"):
            with pytest.raises(ConfigurationError, match="belongs to another cluster"):
                Peer.local(KeyValue(), directory)
    assert not [*tmp_path.rglob("zmqraft.*")]


def test_misuse_creates_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigurationError, match=r"start Peer\.local\(\) first"):
        Client.local(tmp_path / "data")
    with pytest.raises(TypeError, match=r"use Peer\.local"):
        Observer.local(KeyValue(), tmp_path / "data")
    monkeypatch.setenv("ZMQRAFT_PEERS", "a=10.0.0.1:8047")
    with pytest.raises(ConfigurationError, match="ZMQRAFT_PEERS configures a real cluster"):
        Peer.local(KeyValue(), tmp_path / "data")
    assert not [*tmp_path.iterdir()]


def test_keys_have_expired_after_a_long_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Peer.local(kv := KeyValue(), tmp_path) as peer:
        peer.apply(kv.put, "count", 5, ttl=600)
    monkeypatch.setattr(RealAgentPlatform, "wall_seconds", staticmethod(lambda: time.time() + 31 * 86400))
    with Peer.local(kv := KeyValue(), tmp_path) as peer:
        assert peer.apply(kv.incr, "count") == 1
