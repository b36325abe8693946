"""An embedded peer depends neither on its public address nor on what the application does with the process."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any

import pytest
import zmq

from support.clusters.local_cluster import cluster_settings, key_of_peer, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports
from support.process import run_program, run_python
from zmqraft import KeyValue, Peer
from zmqraft.server.builder import build_peer
from zmqraft.server.monitor.source import source_of


@pytest.mark.parametrize("has_keys", [False, True])
def test_works_without_reaching_advertised_address(tmp_path: Path, has_keys: bool) -> None:
    public, bound = free_ports(2)
    url, stores = f"tcp://127.0.0.1:{public}", [KeyValue(), KeyValue()]
    options: dict[str, Any] = {"data_dir": tmp_path / "data", "secret": "", "wait": False, "timeout": WAIT_TIMEOUT_S}
    if has_keys:
        options["keys"] = tmp_path / "keys" / "a"
        url += f"?key={key_of_peer(options['keys']).public}"

    options["insecure"] = not has_keys
    active, standby = (Peer("a", {"a": url}, store, bind=f"0.0.0.0:{bound}", **options) for store in stores)
    with active, standby:
        wait_for(lambda: active.ready and standby.ready, "both workers")
        for peer, store in zip((active, standby), stores, strict=True):
            peer.apply(store.put, "large", bytes(100_000))
            peer.refresh()
            assert [member.id for member in source_of(peer).probe(WAIT_TIMEOUT_S).up] == ["a"]


def test_leaves_global_context_and_random_generator_alone(tmp_path: Path) -> None:
    done = run_python(
        f"""
import random, zmq
from zmqraft import Peer
state, context = random.getstate(), zmq.Context.instance()
with Peer("a", {{"a": "127.0.0.1:{free_ports(1)[0]}"}}, [], data_dir={str(tmp_path)!r}, secret="") as peer:
    context.term()
    peer.refresh()
print(random.getstate() == state)
""",
        tmp_path,
    )
    assert done.stdout == "True\n", done.stderr


def test_failure_shuts_down_asgi_server(tmp_path: Path) -> None:
    """Otherwise, the process would fail every request until someone notices, and no supervisor would restart it."""
    done = run_program("failing_asgi_peer", f"127.0.0.1:{free_ports(1)[0]}", tmp_path, cwd=tmp_path)
    assert "a: shutting down the server, because the peer has failed: division by zero" in done.stderr


def test_retries_after_failure_to_open_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = []

    def fail(*_: object) -> None:
        failures.append(True)
        raise zmq.ZMQError(errno.EMFILE)

    with build_peer(cluster_settings(tmp_path, 1)[0]) as peer:
        wait_for(lambda: peer.leader_id, "a leader")
        with monkeypatch.context() as patch:
            patch.setattr(zmq.Context, "socket", fail)
            update = peer.submit(b"data")
            wait_for(lambda: failures, "a failure")
        update.result(WAIT_TIMEOUT_S)
