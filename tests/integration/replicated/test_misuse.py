"""Misuse that only a running peer or client can detect raises errors that name the remedy."""

from __future__ import annotations

import pytest

from support.clusters.embedded import HOOKS, SECRET, EmbeddedCluster, Item, Shop, timeout_error
from support.command import free_ports
from zmqraft import Client, ClosedError


@pytest.mark.quick
def test_call_in_a_command_or_after_close(single: EmbeddedCluster) -> None:
    peer, shop = single.start()
    HOOKS["refresh"] = lambda _: peer.refresh()
    with single.client() as client, pytest.raises(RuntimeError, match="a command cannot use a peer"):
        peer.apply(shop.call, "refresh")
    with pytest.raises(ClosedError, match="the client is closed"):
        client.query(Shop.get_total)


def test_callback_must_not_wait(single: EmbeddedCluster, caplog: pytest.LogCaptureFixture) -> None:
    peer = single.peer("a", shop := Shop())
    peer.on("leader", lambda *_: peer.apply(shop.add))
    with peer:
        assert peer.apply(shop.add) == 1
    assert "a callback must not wait for the cluster" in caplog.text


def test_timeout_names_unreachable_address() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    for peers in ({"a": address}, [address], address):
        with Client(peers, secret=SECRET) as client:
            timeout_error(client, lambda caller: caller.query(Shop.get_total), f"{address} refuses connections")


def test_watch_rejects_bound_of_other_type(single: EmbeddedCluster) -> None:
    peer, shop = single.start()
    peer.apply(shop.put, Item("pen"))
    with pytest.raises(TypeError, match=r"compare b'p' with the key 'pen' of Shop\.items"):
        peer.watch(shop.items, prefix=b"p")
    with pytest.raises(TypeError, match=r"compare 5 with the key 'pen' of Shop\.items"):
        next(single.client().watch(Shop, "items", stop=5))
