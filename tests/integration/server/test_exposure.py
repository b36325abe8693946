"""With default settings, other hosts cannot reach a peer without keys, and other users cannot read its files."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from support.apps.totals import Totals
from support.command import WAIT_TIMEOUT_S, free_url, run_command, write_config
from zmqraft import KeyValue, Peer
from zmqraft.cli.keys import create_key
from zmqraft.errors import ConfigurationError
from zmqraft.server import BroadcastStateMachine, ZmqRaft

REFUSAL = r"refusing to listen on .* without keys.*ZMQRAFT_INSECURE=1$"
#: An address for documentation (RFC 5737). No machine has it, so a peer that may bind it fails with `NOT_LOCAL`.
PUBLIC = "192.0.2.1:8047"
IN_USE = "another process uses this address"
NOT_LOCAL = "this machine does not have the address"


@pytest.fixture(autouse=True)
def default_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZMQRAFT_INSECURE", raising=False)


@pytest.fixture
def wildcard() -> Iterator[str]:
    """An address whose port is taken. A peer that may bind it fails with `IN_USE`, and exposes nothing."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"0.0.0.0:{listener.getsockname()[1]}"


@pytest.mark.quick
@pytest.mark.parametrize(("peer_type", "make_state"), [(Peer, KeyValue), (ZmqRaft, Totals)])
def test_bind_needs_insecure(tmp_path: Path, peer_type: Any, make_state: Callable[[], Any], wildcard: str) -> None:
    create = partial(peer_type, "a", {"a": free_url()}, data_dir=tmp_path, secret="s", bind=wildcard)
    with pytest.raises(ConfigurationError, match=REFUSAL):
        create(make_state()).start()
    with pytest.raises(ConfigurationError, match=IN_USE):
        create(make_state(), insecure=True).start()


@pytest.mark.parametrize("is_broadcast", [False, True])
def test_address_needs_insecure(tmp_path: Path, is_broadcast: bool) -> None:
    url, pub = (free_url(), PUBLIC) if is_broadcast else (PUBLIC, None)
    create = partial(ZmqRaft, "a", {"a": url}, Totals, data_dir=tmp_path, secret="s", pub=pub)
    with pytest.raises(ConfigurationError, match=REFUSAL):
        create().start()
    with pytest.raises(ConfigurationError, match=NOT_LOCAL):
        create(insecure=True).start()


def test_own_broadcast_is_refused(tmp_path: Path) -> None:
    machine = BroadcastStateMachine(f"tcp://{PUBLIC}")
    with pytest.raises(ConfigurationError, match=REFUSAL):
        ZmqRaft("a", {"a": free_url()}, machine, data_dir=tmp_path, secret="s").start()


def test_own_broadcast_follows_the_peers_setting(tmp_path: Path, wildcard: str) -> None:
    machine = BroadcastStateMachine(f"tcp://{wildcard}")
    with pytest.raises(ConfigurationError, match=IN_USE):
        ZmqRaft("a", {"a": free_url()}, machine, data_dir=tmp_path, secret="s", insecure=True).start()


@pytest.mark.parametrize("command", [("run",), ("kv", "run")])
def test_command_needs_insecure(
    tmp_path: Path, command: tuple[str, ...], wildcard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = free_url()

    def error_of(*options: str, **settings: object) -> str:
        config = write_config(tmp_path, [{"id": "a", "url": url}], router={"bind": wildcard}, **settings)
        return run_command(*command, "-c", config, "a", *options).stderr.decode()

    assert "ZMQRAFT_INSECURE=1" in error_of()
    assert IN_USE in error_of("--insecure")
    assert IN_USE in error_of(insecure=True)
    monkeypatch.setenv("ZMQRAFT_INSECURE", "0")
    assert "ZMQRAFT_INSECURE=1" in error_of()
    monkeypatch.setenv("ZMQRAFT_INSECURE", "1")
    assert IN_USE in error_of()


def test_refused_peer_can_switch_to_keys(tmp_path: Path, wildcard: str) -> None:
    """The refused start stores neither its secret nor its addresses."""
    with pytest.raises(ConfigurationError, match=REFUSAL):
        Peer("a", {"a": free_url()}, KeyValue(), data_dir=tmp_path, secret="s", bind=wildcard).start()
    key = tmp_path / "keys" / "a"
    url = f"{free_url()}?key={create_key(key, 'peer')}"
    with Peer("a", {"a": url}, kv := KeyValue(), data_dir=tmp_path, keys=key, timeout=WAIT_TIMEOUT_S) as peer:
        peer.apply(kv.put, "key", 1)
        assert kv.get("key") == 1


def test_files_in_existing_directory_are_private(tmp_path: Path) -> None:
    umask = os.umask(0o022)
    try:
        (tmp_path / "a").mkdir()
        with ZmqRaft("a", {"a": free_url()}, Totals(), data_dir=tmp_path, secret="s") as peer:
            peer.apply(b"1", timeout=WAIT_TIMEOUT_S)
            peer.compact(force=True, timeout=WAIT_TIMEOUT_S)
    finally:
        os.umask(umask)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "a").rglob("*")}
    assert {"snap", "raft.pers", "log"} <= modes.keys()
    assert [name for name, mode in modes.items() if mode & (stat.S_IRWXG | stat.S_IRWXO)] == []
