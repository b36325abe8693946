"""This version of zmqraft beside a later one: its data, its requests, its announcements and its status."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgpack
import pytest
from prometheus_client import generate_latest

from support.clusters.applications import KeyValueCluster
from support.clusters.embedded import SECRET, EmbeddedCluster, Shop
from support.clusters.local_cluster import RawClient, wait_for
from support.command import WAIT_TIMEOUT_S, run_command
from support.process import program_text
from support.storage.backups import objects_backup, packed
from zmqraft import JobQueue, KeyValue, ObjectLimits
from zmqraft.cli import status as status_command
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.constants import OBJECT_ANNOUNCE, OBJECT_CALL, OBJECT_QUERY, REQUEST_CONFIG
from zmqraft.errors import (
    ConfigurationError,
    LeaseLostError,
    NotSupportedError,
    PeerFailedError,
    RequestError,
    SchemaError,
)
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, new_request_id
from zmqraft.replicated import messages
from zmqraft.replicated.agent import member
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.agent.jobs import JobRecord
from zmqraft.replicated.caller import session as requests
from zmqraft.replicated.messages import Announce, OpenSession, ReadEntries, Response, Status
from zmqraft.replicated.recipes.job_queue import Job
from zmqraft.replicated.recipes.key_value import Item, Page
from zmqraft.replicated.store import entries, formats
from zmqraft.replicated.store.codec.discovery import stored_name
from zmqraft.replicated.store.locks import LockInfo, LockRequest
from zmqraft.replicated.store.objects import Timer
from zmqraft.server.monitor.checks import run_checks
from zmqraft.server.monitor.dashboard import Dashboard
from zmqraft.server.monitor.metrics import PeerCollector
from zmqraft.server.monitor.probe import probe_cluster
from zmqraft.server.monitor.source import PeerHealth
from zmqraft.utils.monitor import query_peer

NEWER = formats.FORMAT + 1
NEWER_PREFIX = bytes([0xC1, NEWER])
REFUSAL = rf"has format {NEWER}, but .* supports only format {formats.FORMAT}\. Nothing was changed\. Upgrade zmqraft"


def newer(data: bytes) -> bytes:
    """Change only the number, so that a reader that ignores it would succeed."""
    return NEWER_PREFIX + data.removeprefix(formats.PREFIX)


def write_newer_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader keeps running, because it does not decode its own entries."""
    encode = entries.encode
    monkeypatch.setattr(entries, "encode", lambda *arguments: [newer(each) for each in encode(*arguments)])


def command_line(cluster: EmbeddedCluster, *arguments: str | Path) -> Any:
    return run_command(*arguments, "-u", cluster.urls["a"], "-k", SECRET, "--timeout", str(WAIT_TIMEOUT_S))


def assert_refused(result: Any) -> None:
    assert result.returncode == 1
    assert f"has format {NEWER}, but" in result.stderr.decode()


def assert_start_is_refused(cluster: EmbeddedCluster) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (cluster.directory / "a").rglob("*") if path.is_file()}

    cluster.peers["a"].close()
    before = files()
    with pytest.raises(ConfigurationError, match=REFUSAL):
        cluster.peer("a", Shop()).start()
    settings = {"id": "a", "secret": SECRET, "peers": [{"id": "a", "url": cluster.urls["a"]}]}
    config = cluster.directory / "config.json"
    config.write_text(json.dumps({"raft": settings | {"data": {"path": str(cluster.directory / "a")}}}))
    recovery = run_command("data", "recover", "-c", config, "--yes")
    assert f"has format {NEWER}, but" in recovery.stderr.decode()
    assert files() == before


# --- data ---------------------------------------------------------------------------------------------------------


def test_newer_entry_is_refused_by_observer_cli_and_restart(
    single: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer, shop = single.start()
    observer = single.observer(Shop())
    write_newer_entries(monkeypatch)
    assert peer.apply(shop.add) == 1

    wait_for(lambda: observer._agent.error, "the observer to stop")
    with pytest.raises(PeerFailedError, match=REFUSAL):
        observer.refresh()
    assert observer._agent.local_copy.failure_count == 0

    assert_refused(command_line(single, "history"))
    assert_refused(command_line(single, "backup", single.directory / "backup"))
    assert [*single.directory.glob("*backup*")] == []
    assert_start_is_refused(single)


def test_newer_entry_stops_a_follower(cluster: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, shop = cluster.start()
    cluster.elect("b")
    write_newer_entries(monkeypatch)
    with contextlib.suppress(RequestError, PeerFailedError):
        peer.options(timeout=WAIT_TIMEOUT_S / 2).apply(shop.add)
    agents = [each._agent for each in cluster.peers.values()]
    wait_for(lambda: any(agent.error for agent in agents), "a follower to stop")
    with pytest.raises(PeerFailedError, match=REFUSAL):
        raise next(agent.error for agent in agents if agent.error)
    assert [agent.local_copy.failure_count for agent in agents] == [0, 0, 0]


def test_newer_snapshot_is_refused_at_startup(single: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, shop = single.start()
    peer.apply(shop.add)
    with monkeypatch.context() as patch:
        patch.setattr(member, "SNAPSHOT_MAGIC", newer(member.SNAPSHOT_MAGIC))
        peer._agent.peer.compact(force=True, timeout=WAIT_TIMEOUT_S)
    assert_refused(command_line(single, "history"))
    assert_start_is_refused(single)


@pytest.mark.parametrize("has_failed", [False, True])
def test_member_does_not_repair_newer_data(has_failed: bool) -> None:
    """A repair would end with a compaction, which deletes that data."""
    machine = member.Member("a", catalog_of(Shop()), ObjectLimits(), Mock(), lambda: None)
    if has_failed:
        machine.local_copy.fail("an earlier problem")
    entry = LogEntry(1, 1, EntryType.STATE, new_request_id(), NEWER_PREFIX + b"anything")
    with pytest.raises(PeerFailedError, match=REFUSAL):
        machine.apply_entries(EntryBatch.from_entries([entry]), 1)
    with pytest.raises(PeerFailedError, match=REFUSAL):
        machine.restore(Mock(index=5, chunks=lambda: [NEWER_PREFIX + b"anything"]))
    assert machine.local_copy.failure_count == has_failed


@pytest.mark.parametrize("values", [[NEWER_PREFIX + b"snapshot"], [packed(NEWER_PREFIX + b"entry")]])
def test_newer_backup_is_refused(tmp_path: Path, values: list[object]) -> None:
    data = objects_backup(*values)
    (backup := tmp_path / "backup").write_bytes(data)
    config = {"id": "a", "peers": [{"id": "a", "url": "tcp://127.0.0.1:1"}], "data": {"path": str(tmp_path / "data")}}
    (tmp_path / "config.json").write_text(json.dumps({"raft": config}))

    assert_refused(run_command("state", "--backup", backup))
    assert_refused(run_command("restore", "-c", tmp_path / "config.json", "--copy", backup))
    assert backup.read_bytes() == data
    assert [*tmp_path.rglob("snap*"), *tmp_path.rglob("*.rlog")] == []


@pytest.mark.parametrize("cls", [JobRecord, Job, Timer, Item, Page, LockRequest, LockInfo, SchemaError, LeaseLostError])
def test_renaming_a_class_keeps_its_stored_name(cls: type) -> None:
    name, original = stored_name(cls), cls.__qualname__
    cls.__qualname__ = "Renamed"
    try:
        assert stored_name(cls) == name
    finally:
        cls.__qualname__ = original


# --- requests -----------------------------------------------------------------------------------------------------


def exchange(client: RawClient, message_type: bytes, *frames: bytes) -> Response:
    client.send(b"\1", message_type, SECRET.encode(), *frames)
    return messages.decode_response(client.receive()[1:])


def test_request_that_is_not_understood_gets_an_error(single: EmbeddedCluster) -> None:
    peer, shop = single.start()
    cases = []
    # Each of these takes another path through the leader.
    for operation in (OpenSession(), messages.REFRESH, ReadEntries(0, 0), Announce("a", 1, b"\x80")):
        message_type, (header, body) = messages.encode_request(operation)
        cases.append((message_type, newer(header), body, REFUSAL))
    for message_type in (OBJECT_CALL, OBJECT_QUERY, OBJECT_ANNOUNCE):
        cases.append((message_type, formats.PREFIX + msgpack.packb(["Later", 1]), b"", "does not understand.*Later"))
    cases.append((OBJECT_QUERY, formats.PREFIX + msgpack.packb(["Queries", 1, 2, 3]), b"", "does not understand"))
    with RawClient(single.urls["a"]) as client:
        for message_type, header, body, expected in cases:
            response = exchange(client, message_type, header, body)
            assert response.status is Status.REFUSED
            with pytest.raises(NotSupportedError, match=expected):
                raise messages.decode_refusal(response.value)
    assert peer.apply(shop.add) == 1


def test_watch_with_unknown_operation_raises(single: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, store = single.start(KeyValue)
    peer.apply(store.put, "flag", "old")
    monkeypatch.setitem(messages._NAMES, messages.WatchTable, "Watch")
    changes = iter(KeyValue.watch(single.client()))
    with pytest.raises(NotSupportedError, match="does not understand"):
        list(changes)


def test_newer_response_is_refused(single: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    single.start()
    receive = requests._Rpc.receive
    monkeypatch.setattr(requests._Rpc, "receive", lambda rpc, frames, *rest: receive(rpc, [newer(frames[0])], *rest))
    with pytest.raises(NotSupportedError, match=REFUSAL):
        single.client().apply(Shop.add)
    with pytest.raises(PeerFailedError, match=REFUSAL):
        single.observer(Shop())


@pytest.mark.parametrize("message_type", [b"zmqraft.later", b"replicated.later"])
def test_unknown_extension_gets_an_error(tmp_path: Path, message_type: bytes) -> None:
    with EmbeddedCluster(tmp_path, "a", has_keys=True) as cluster:
        cluster.start()
        with (
            ZmqRaftPeerClient(cluster.urls["a"], **cluster.options("reader")) as client,
            pytest.raises(NotSupportedError, match=f"does not understand .*{message_type.decode()}"),
        ):
            client.request_message(message_type)


def test_other_unknown_requests_stay_unanswered(single: EmbeddedCluster) -> None:
    single.start()
    secret = SECRET.encode()
    with RawClient(single.urls["a"]) as client:
        for frames in ([b"zmqraft.later", b"wrong secret"], [b"!", secret], [b"replicated_count", secret]):
            assert client.replies([b"\1", *frames], [b"\2", REQUEST_CONFIG, secret]) == []


def test_announcement_may_have_a_wider_range_and_more_fields() -> None:
    header = formats.PREFIX + msgpack.packb(["Announce", "b", 1, 3, 99, {"later": [1.5, None]}, "fields"])
    assert messages.decode_request(OBJECT_ANNOUNCE, [header, b"\x80"]) == Announce("b", 1, b"\x80", 3, 99)


# --- status -------------------------------------------------------------------------------------------------------


def variants(value: Any) -> Iterator[Any]:
    """Yield a value with one part missing, added, or of another type."""
    yield from (other for other in (None, "text", 7, [[]], {"key": []}) if type(other) is not type(value))
    if isinstance(value, dict):
        yield value | {"later": 1}
        for key in value:
            yield {name: each for name, each in value.items() if name != key}
            yield from (value | {key: each} for each in variants(value[key]))
    elif isinstance(value, list) and value:
        yield [*value, 1]
        yield from ([each, *value[1:]] for each in variants(value[0]))


def test_tools_cope_with_any_status(single: EmbeddedCluster) -> None:
    peer, (queue, _) = single.start(lambda: [JobQueue(), Shop()])
    peer.apply(queue.put, "job")
    wait_for(lambda: peer._agent.member.status()["objects"]["memberFormats"], "the announcement")
    cluster = probe_cluster([single.urls["a"]], {}, lambda url: query_peer(url, WAIT_TIMEOUT_S, secret=SECRET))
    (real,) = cluster.peers
    assert real.status["objects"]["memberFormats"] == {"a": [formats.FORMAT] * 2}
    assert "unknown status" not in [finding.kind for finding in run_checks(cluster)]
    header, row = command_line(single, "status").stdout.decode().splitlines()
    assert (header.split()[-1], row.split()[-1]) == ("formats", str(formats.FORMAT))

    dashboard, source = Dashboard(), PeerHealth(lambda: None)
    kinds: set[str] = set()
    for number, variant in enumerate(variants(real.status)):
        other = replace(real, status=variant if isinstance(variant, dict) else {})
        changed = replace(cluster, peers=[other, replace(real, id="b")], probed_at=number)
        kinds.update(finding.kind for finding in run_checks(changed))
        dashboard.update(changed)
        json.dumps(dashboard.to_json())
        status_command._format_cells(other)
        source.status = Mock(return_value={"id": "a", **other.status})  # type: ignore[method-assign]
        assert b"zmqraft_up" in generate_latest(PeerCollector(source))  # type: ignore[arg-type]
    assert "unknown status" in kinds


# --- a rolling upgrade --------------------------------------------------------------------------------------------


def test_rolls_to_a_later_version_and_back_under_load(tmp_path: Path) -> None:
    current, wider = [formats.FORMAT, formats.FORMAT], [formats.FORMAT, NEWER]
    with KeyValueCluster(tmp_path) as cluster:
        cluster.roll("")
        cluster.launch("observer")
        cluster.launch("client", code=program_text("fragments/counting_load"), timeout=2 * WAIT_TIMEOUT_S)
        cluster.evaluate("client", "start_load()")
        announced = dict.fromkeys(cluster.ids, current)
        for code, supported in ((program_text("fragments/later_version"), wider), ("", current)):
            for peer_id in cluster.ids:
                old = cluster.running.pop(peer_id)
                assert old.stdin is not None
                old.stdin.close()  # The application then closes its peer.
                assert old.finish() == 0
                cluster.launch(peer_id, code=code)
                cluster.wait([peer_id], "peer.ready")
                announced[peer_id] = supported
                expression = f"status()['objects']['memberFormats'] == {announced}"
                wait_for(lambda: any(cluster.evaluate(each, expression) for each in cluster.ids), "the announcements")  # noqa: B023
                count = cluster.evaluate("client", "count[0]")
                cluster.wait(["client"], f"count[0] >= {count + 10} or running.done()")
        assert cluster.evaluate("client", "stop_load()") is None
        count = cluster.evaluate("client", "count[0]")
        cluster.wait([*cluster.ids, "observer"], f"kv['count'] == {count}")
