"""A bad call or timer harms no other, and a key cannot do more than its role allows."""

from __future__ import annotations

from dataclasses import make_dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgpack
import pytest

from support.clusters.applications import KeyValueCluster
from support.clusters.embedded import EmbeddedCluster
from support.clusters.local_cluster import RawClient
from support.clusters.process_cluster import SECRET
from support.process import program_text
from zmqraft import (
    AccessDeniedError,
    Client,
    DecodeError,
    Replicated,
    RequestError,
    SchemaError,
    command,
)
from zmqraft.cli.keys import create_key
from zmqraft.constants import DENIED
from zmqraft.protocol.keys import Keys
from zmqraft.replicated import messages
from zmqraft.replicated.messages import Announce, Commands, OpenSession, Operation, Queries, ReadState, Response
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.codec import Codec, layout
from zmqraft.replicated.store.records import SnapshotLoader


def send(client: RawClient, operation: Operation, secret: str) -> list[bytes]:
    message_type, frames = messages.encode_request(operation)
    client.send(b"\1", message_type, secret.encode(), *frames)
    return client.receive()[1:]


def request(client: RawClient, operation: Operation, secret: str = SECRET) -> Response:
    return messages.decode_response(send(client, operation, secret))


def test_old_client_fails_only_its_call(cluster: EmbeddedCluster) -> None:
    """The client's dataclass lacks a required field."""
    cluster.start()
    old_item = make_dataclass("Item", ["count"])

    class OldShop(Replicated):
        @command
        def put(self, item: Any) -> None: ...

    with (
        Client(cluster.urls, types=[old_item], **cluster.options()) as client,
        pytest.raises(SchemaError, match=r"Item\.name"),
    ):
        client.options(object="Shop").apply(OldShop.put, old_item(1))
    for total, (peer, shop) in enumerate(map(cluster.__getitem__, "abc"), 1):
        assert peer.apply(shop.add) == total


def test_endless_command_is_aborted_once(tmp_path: Path) -> None:
    """Its failure is committed, so that the next leader responds to a retry without running it."""
    code = program_text("fragments/endless_command")
    # The raw client does not follow the leader, and the next one would run the command again if it is not committed.
    code += """
import functools, zmqraft.server.runtime.parts as parts
parts.Settings = functools.partial(parts.Settings, election_timeout_min=3.0, election_timeout_max=4.0)
"""

    def aborts() -> list[str]:
        return [line for peer_id in "abc" for line in cluster.history[peer_id][0].log if "was aborted" in line]

    with KeyValueCluster(tmp_path) as cluster:
        cluster.roll(code)
        leader_id = cluster.settle()[0]
        with RawClient(cluster.urls[leader_id]) as client:
            arguments = Codec([], []).encode({"size": 1, "step": 0})
            batch = Commands(request(client, OpenSession()).value, 1, None, [("Pages.split", None, arguments, b"")])
            (result,) = request(client, batch).value
        assert "Pages.split was aborted after 1 s" in str(messages.decode_refusal(result))
        cluster.running[leader_id].wait_logged(", in split")
        cluster.wait([leader_id], "status()['objects']['abandonedThreads'] == 0")
        assert cluster.evaluate(leader_id, "peer.apply(pages.split, 1, 1)") == 1
        cluster.kill(leader_id)
        leader_id = cluster.settle()[0]
        with RawClient(cluster.urls[leader_id]) as client:
            assert request(client, batch).value == (result,)
        assert cluster.evaluate(leader_id, "peer.apply(pages.split, 1, 1)") == 2
        assert len(aborts()) == 1


def test_writer_cannot_forge_internal_entries(tmp_path: Path) -> None:
    with KeyValueCluster(tmp_path, members="a") as cluster:
        cluster.create_keys()
        cluster.roll("")
        cluster.evaluate("a", "peer.apply(kv.put, 'key', 1, ttl=3600)")
        before = cluster.evaluate("a", "[kv.revision, status()['objects']['versions']]")
        with cluster.peer_client("a") as writer:
            for data in (
                entries.MAGIC + msgpack.packb([1, b"", b"", 0, 2**56, 0, 0]),
                b"\xc1\x08",
                b"text",
            ):
                with pytest.raises(RequestError, match="replicated objects"):
                    writer.request_update(None, data)
        with RawClient(cluster.urls["a"], keys=Keys(cluster.keys / "writer")) as writer:
            manifest = msgpack.packb({"KeyValue": [{"KeyValue": 99}, [], []]})
            assert send(writer, Announce("a", 2**56, manifest), SECRET)[0] == DENIED
            calls = [
                (name, None, b"KeyValue", b"") for name in (messages.DROP, "KeyValue.upgrade", "KeyValue.__init__")
            ]
            results = request(writer, Commands(request(writer, OpenSession()).value, 1, None, calls)).value
        assert [result[:1] for result in results] == [messages.REFUSED] * 3
        assert isinstance(messages.decode_refusal(results[0]), AccessDeniedError)
        cluster.roll("")
        assert cluster.evaluate("a", "[kv.revision, status()['objects']['versions']]") == before
        assert cluster.evaluate("a", "kv['key']") == 1
        assert cluster.put("a", "key", 2)


def test_reader_cannot_freeze_peers(tmp_path: Path) -> None:
    """``Decimal(huge_integer)`` takes quadratic time, and holds the GIL. This measures the peer's CPU time."""
    codec = Codec([], [])
    prefix = codec.encode({"key": Decimal(1)}).removesuffix(codec.encode("1"))
    with KeyValueCluster(tmp_path, members="a") as cluster:
        cluster.create_keys()
        create_key(cluster.keys / "reader", "reader")
        cluster.roll("import time")
        cpu_seconds = cluster.evaluate("a", "time.process_time()")
        with RawClient(cluster.urls["a"], keys=Keys(cluster.keys / "reader")) as reader:
            # The largest arguments that are decoded, and then larger ones, which are refused.
            largest, refused = (
                prefix + bytes([layout.INT]) + codec.encode(b"\1" * size)[1:]
                for size in (messages.QUERY_SIZE_MAX - 99, 10**6)
            )
            assert request(reader, Queries([("KeyValue.get", None, refused, b"")])).status is messages.Status.REFUSED
            for _ in range(5):
                (result,) = request(reader, Queries([("KeyValue.get", None, largest, b"")])).value
                with pytest.raises(DecodeError):
                    messages.decode_result(codec, result)
        assert cluster.put("a", "key")
        # One conversion of the largest arguments would take several seconds.
        assert cluster.evaluate("a", "time.process_time()") - cpu_seconds < 3


def test_reader_cannot_force_snapshots(single: EmbeddedCluster) -> None:
    """Requests for the state neither take snapshots, nor make the leader keep a state for each."""
    peer, shop = single.start()
    member = peer._agent.member
    member.snapshot = None
    with RawClient(single.urls["a"]) as reader:
        for _ in range(20):
            peer.apply(shop.add)
            data, is_last = request(reader, ReadState(2**50, None), "sekret").value
    (loader := SnapshotLoader()).feed(data)
    assert is_last
    assert loader.finish().revision == shop.revision
    assert len(member._leader.reads._transfers) <= 4
