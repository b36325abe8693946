"""One configuration for embedded peers, clients and the CLI, and the monitor of an embedded peer."""

from __future__ import annotations

import asyncio
import http.client
import logging
import os
import socket
import sys
from pathlib import Path

import pytest

import zmqraft.asyncio
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, printed, run_command, write_config
from support.process import Process
from zmqraft import Client, ConfigurationError, KeyValue, ObjectLimits, Observer, Peer, QuotaExceededError
from zmqraft.config.loading import load_settings


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("CONFIG", "PEERS", "DATA_DIR", "SECRET", "KEYS", "ID", "BIND", "PUB", "WWW"):
        monkeypatch.delenv(f"ZMQRAFT_{name}", raising=False)


def set_variables(monkeypatch: pytest.MonkeyPatch, **values: object) -> None:
    for name, value in values.items():
        monkeypatch.setenv(f"ZMQRAFT_{name}", str(value))


def init(directory: Path) -> Path:
    assert run_command("init", directory, free_url()).returncode == 0
    return directory / "cluster.yaml"


def http_status(port: int, path: str) -> int | None:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT_S)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except ConnectionError:
        return None
    finally:
        connection.close()


def test_default_client_shares_the_idempotency_keys_of_a_peer(tmp_path: Path) -> None:
    config = init(tmp_path / "cluster")
    with Peer.from_config(config, kv := KeyValue(), id="a") as peer, Client.from_config(config) as client:
        for key, first, second in (("1", peer, client), ("2", client, peer)):
            put = {peer: kv.put, client: KeyValue.put}
            revision = first.options(idempotency_key=key, timeout=WAIT_TIMEOUT_S).apply(put[first], "a", 1)
            assert second.options(idempotency_key=key, timeout=WAIT_TIMEOUT_S).apply(put[second], "a", 1) == revision


@pytest.mark.parametrize("append_id", ["true", "false"])
def test_from_config_starts_from_restored_data(tmp_path: Path, append_id: str) -> None:
    old, new = init(tmp_path / "old"), init(tmp_path / "new")
    new.write_text(new.read_text().replace("appendIdToPath: true", f"appendIdToPath: {append_id}"))
    with Peer.from_config(old, KeyValue(), id="a"), Client.from_config(old, timeout=WAIT_TIMEOUT_S) as client:
        client.apply(KeyValue.put, "color", "red")
        assert run_command("backup", "-c", old, tmp_path / "backup").returncode == 0
    assert run_command("restore", "--copy", "-c", new, tmp_path / "backup", "a").returncode == 0
    with Peer.from_config(new, kv := KeyValue(), id="a"), Observer.from_config(new, copy := KeyValue()):
        assert kv.items() == copy.items() == {"color": "red"}


@pytest.mark.parametrize("has_file", [True, False])
def test_from_env_with_asyncio_and_cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_file: bool) -> None:
    config = init(tmp_path)
    url = load_settings(config, id="a").url
    variables = {"PEERS": f"a={url}", "DATA_DIR": tmp_path / "data", "KEYS": tmp_path / "keys"}
    set_variables(monkeypatch, ID="a", **({"CONFIG": config} if has_file else variables))

    async def write() -> None:
        async with (
            zmqraft.asyncio.Peer.from_env(KeyValue()),
            zmqraft.asyncio.Client.from_env(timeout=WAIT_TIMEOUT_S) as client,
        ):
            await client.apply(KeyValue.put, "color", "red")
            async with zmqraft.asyncio.Observer.from_env(copy := KeyValue()):
                assert copy.get("color") == "red"

    asyncio.run(write())
    with Peer.from_config(config, KeyValue()):
        assert b"red" in printed("kv", "get", "color")
        assert run_command("backup", tmp_path / "backup").returncode == 0
    assert str(tmp_path / "data" / "a") in run_command("restore", tmp_path / "backup").stderr.decode()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"ID": ""}, "ZMQRAFT_ID is not set"),
        ({"PEERS": ""}, "ZMQRAFT_PEERS is not set"),
        ({"DATA_DIR": ""}, "ZMQRAFT_DATA_DIR is not set"),
        ({"SECRET": ""}, "set ZMQRAFT_KEYS .* or ZMQRAFT_SECRET"),
        ({"PEERS": "host:1?key=k"}, "each item must be ID=HOST:PORT, not 'host:1"),
        ({"PEERS": "a=host:port"}, r"ZMQRAFT_\* variables: peers\[0\].url"),
        ({"CONFIG": "cluster.yaml"}, "both ZMQRAFT_CONFIG and ZMQRAFT_PEERS are set"),
    ],
)
@pytest.mark.quick
def test_rejects_invalid_environment(monkeypatch: pytest.MonkeyPatch, changes: dict[str, str], message: str) -> None:
    set_variables(monkeypatch, **{"ID": "a", "PEERS": "a=host:1", "DATA_DIR": "data", "SECRET": "s"} | changes)
    with pytest.raises(ConfigurationError, match=message):
        Peer.from_env([])


@pytest.mark.quick
def test_file_sets_timeouts_and_limits(tmp_path: Path) -> None:
    limits = {"commandTimeout": 1500, "historySize": 4096, "sessionCount": 7}
    config = write_config(tmp_path, [["a", free_url()]], electionTimeoutMax=450, objectLimits=limits)
    with Peer.from_config(config, [], id="a") as peer:
        assert peer._agent.config.limits == ObjectLimits(command_timeout=1.5, history_size=4096, session_count=7)
        assert peer._agent.peer.settings.election_timeout_max == 0.45


def test_standby_worker_of_spare_knows_its_own_member(tmp_path: Path) -> None:
    """All the initial members may be gone by the time that the worker starts."""
    config = write_config(tmp_path, [["a", free_url()]], spares=[["b", url := free_url()]])
    assert Peer.from_config(config, [], id="b")._agent.config.peers["b"] == url


@pytest.mark.parametrize(("module", "extra"), [("yaml", "cli"), ("uvicorn", "monitor")])
def test_names_missing_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str, extra: str) -> None:
    config = init(tmp_path)
    monkeypatch.setitem(sys.modules, module, None)
    monkeypatch.delitem(sys.modules, "zmqraft.server.monitor.server", raising=False)
    with pytest.raises(ConfigurationError, match=rf"pip install '\.\[{extra}\]'"):
        Peer.from_config(config, [], id="a", www="http://127.0.0.1:8050")


@pytest.mark.parametrize("has_app_dir", [False, True])
def test_run_finds_module_and_applies_limits(tmp_path: Path, has_app_dir: bool) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "models.py").write_text("from zmqraft import KeyValue\nclass Prices(KeyValue): pass\n")
    config = write_config(tmp_path, [["a", free_url()]], objectLimits={"idempotencySize": 1})
    # With -P, the working directory is not on the path, as for the installed command.
    command = [sys.executable, "-P", "-m", "zmqraft", "run", "-c", config, "--object", "shop.models:Prices"]
    options, cwd = (["--app-dir", tmp_path], os.sep) if has_app_dir else ([], tmp_path)
    with Process(*command, *options, cwd=cwd, env={"ZMQRAFT_ID": "a"}) as process:
        process.wait_ready()
        with Client.from_config(config, timeout=WAIT_TIMEOUT_S) as client:
            client.options(object="Prices", idempotency_key="first").apply(KeyValue.put, "a", 1)
            with pytest.raises(QuotaExceededError, match="idempotency_size"):
                client.options(object="Prices", idempotency_key="second").apply(KeyValue.put, "b", 1)


def test_member_serves_monitor_without_quorum_and_after_takeover(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (port,) = free_ports(1)
    config = write_config(
        tmp_path, [{"id": "a", "url": free_url(), "www": f"http://127.0.0.1:{port}"}, ["b", free_url()]]
    )
    caplog.set_level(logging.INFO)
    first, second = (Peer.from_config(config, [], id="a", wait=False) for _ in range(2))
    with first, second:
        assert [http_status(port, path) for path in ("/livez", "/readyz", "/metrics")] == [200, 503, 200]
        first.close()
        with Peer.from_config(config, [], id="b"):
            wait_for(lambda: http_status(port, "/readyz") == 200, "the monitor of the second worker")
    assert http_status(port, "/livez") is None
    # The monitor neither writes to the log of an application that runs in uvicorn, nor turns that off.
    logging.getLogger("uvicorn.access").info("application")
    assert [record.message for record in caplog.records if record.name.startswith("uvicorn")] == ["application"]


def test_busy_monitor_port_fails_start_and_releases_data(tmp_path: Path) -> None:
    peers = {"a": free_url()}
    with socket.create_server(("127.0.0.1", 0)) as other:
        www = f"http://127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(ConfigurationError, match="the web monitor cannot use"):
            Peer("a", peers, [], data_dir=tmp_path, secret="s", www=www).start()
    with Peer("a", peers, [], data_dir=tmp_path, secret="s", wait=False) as peer:
        assert peer._agent.member is not None
