"""Samples of the messages of both layers: from the encoders, and from peers that use them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import msgpack
import zmq

from golden import app
from golden.files import plain_entries, request_id
from golden.history import START_SECONDS
from simulator.disk import SimulatedDisk
from support.virtual.virtual_cluster import SECRET, WALL_START, VirtualCluster
from zmqraft import KeyValue, constants, errors
from zmqraft.protocol import EntryBatch, FramesProtocol, Protocols, packing, results
from zmqraft.replicated import manifests, messages
from zmqraft.replicated.messages import Position, Response, Status
from zmqraft.replicated.store import formats
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.schema import CLI_VERSION, encode_code
from zmqraft.server.engine.peers.fragments import OutgoingFragments
from zmqraft.server.engine.peers.identities import routing_id
from zmqraft.server.host.divergence import DivergenceDetector
from zmqraft.server.host.replay_guard import ReplayGuard
from zmqraft.server.host.results import ResultCache
from zmqraft.storage.memory import MemoryLog
from zmqraft.testing import MemoryPeer

Samples = Iterator[tuple[str, object]]

POSITION = Position(b"original", 2, 300)
_CODE = encode_code(3, Codec((), [app.Seat]))
_MANIFEST = msgpack.packb({"a": [b"", ["a.put"], ["a.get"]]})
_CALLS = [
    ("a.first", None, b"\xab\0", b""),
    ("a.second", bytes(range(52)), b"\xab\2\x81x\1", _CODE),
    ("a.first", None, b"\xab\0", b""),
]
REQUESTS: dict[str, messages.Operation] = {
    "OpenSession": messages.OpenSession(),
    "Commands": messages.Commands(b"session's id", 7, "b", _CALLS, 2.5),
    "Queries": messages.Queries(_CALLS[:1], 2.5),
    "refresh": messages.REFRESH,
    "Announce": messages.Announce("b", START_SECONDS * 10**6, _MANIFEST, 9, 99),
    "ReadState": messages.ReadState(300, ("a.rows", b"key"), 1 << 20),
    "ReadEntries": messages.ReadEntries(300, 2),
    "ReadTable": messages.ReadTable("a.rows", b"start", b"stop", encode_code(CLI_VERSION, Codec(()))),
    "WatchTable": messages.WatchTable("a.rows", b"start", b"stop", 9, POSITION, True, False, b""),
    "Wait": messages.Wait(("a.line", "b.line"), 2**62, b"ticket"),
}


def protocols() -> dict[str, FramesProtocol]:
    return {name: value for name, value in vars(Protocols).items() if isinstance(value, FramesProtocol)}


def field_value(protocol: FramesProtocol, field: str) -> object:
    """Return a value that differs from those of the other fields, so that their order is pinned, too."""
    if field == "type":
        return protocol.message_type
    if field == "entries":
        return [entry.to_bytes() for entry in plain_entries()[2:4]]
    if field == "entries_or_chunk":
        return [b"entry"]
    if field == "points":
        return {"x": [3, 700]}
    if field == "removed":
        return ["x", "y"]
    if field in ("peers", "expected", "configuration") or (field == "status" and protocol is Protocols.PEER_STATUS):
        return [[field, "tcp://10.0.0.1:8047"]]
    if field.startswith("is_") or field in ("ok", "granted", "would_grant", "success", "accepts_packed", "read_index"):
        return True
    if re.search("secret|run_id|message_id|request_ids|table|data|chunk|attempt|marker|results|context$", field):
        return field.encode()
    if re.search("_id|url|reason|record|waits_for", field):
        return field
    return 256 + sum(field.encode())


def log_messages() -> Samples:
    for name, protocol in protocols().items():
        for kind, fields, encode in (
            ("request", protocol.request_fields, protocol.encode_request),
            ("response", protocol.response_fields, protocol.encode_response),
        ):
            if fields:
                yield f"{name} {kind}", encode(*(field_value(protocol, field) for field in fields))
    failures = [results.failure(kind, "why") for kind in (errors.CommandError, errors.RequestError)]
    yield "results", results.encode_results([b"value", None, *failures, results.FORGOTTEN])
    yield "results for a digest", results.encode_for_digest([b"value", b"", None, *failures])
    yield "redirect of a query", results.encode_redirect("b")
    yield "skipped queries", results.SKIPPED
    yield "packed queries", list(results.pack_queries([b"a", b"bc"]))
    yield "packed updates", packing.pack_updates([(request_id(1), b"a"), (request_id(2), b"bc")])
    yield "packed entries", packing.pack(EntryBatch.from_entries(plain_entries()[:3]))
    yield "routing id", routing_id(b"12345678", "b", "")
    yield "exclusive routing id", routing_id(b"12345678", "b", "0123456789abcdef", is_exclusive=True)
    fragments = OutgoingFragments(b"\1", [b"+", b"", b"frame"])
    yield "fragments", [fragments.next_fragment(100, 0.0), fragments.next_fragment(100, 0.0)]


def error_classes() -> list[type[errors.ZmqRaftError]]:
    """Return the errors that a leader may refuse a call with."""
    found = [errors.AccessDeniedError, errors.CommandError, errors.DiskFullError, errors.HistoryLostError]
    for cls in found:
        found += [each for each in cls.__subclasses__() if each.__module__.startswith("zmqraft.") and each not in found]
    found.remove(errors.EntriesCompactedError)  # Only a reader of the log raises it.
    return sorted({*found, *messages._ERROR_NAMES}, key=lambda cls: cls.__name__)


def object_messages() -> Samples:
    for name, operation in REQUESTS.items():
        message_type, frames = messages.encode_request(operation)
        yield f"request {name}", [message_type, *frames]
    for status in Status:
        yield f"response {status.name}", Response(status, "value", POSITION).encode()
    yield "result", messages.returned(b"\1", None)
    yield "result with defaults", messages.returned(b"\1", {"Seat": {"row": b"\2"}})
    yield "raised", messages.RAISED
    yield "postponed", messages.POSTPONED
    yield "skipped", messages.SKIPPED
    for cls in error_classes():
        refusal = messages.refusal(cls("why"))
        yield f"refusal {cls.__name__}", refusal
        yield f"refusal {cls.__name__} raises", type(messages.decode_refusal(refusal)).__name__


def _shape(value: object) -> object:
    """Return the types in a value whose content is random."""
    return [_shape(each) for each in value] if isinstance(value, list | tuple) else type(value).__name__


def object_responses() -> Samples:
    """Ask a real leader. Its clock stands still."""
    peer = MemoryPeer(KeyValue())
    peer._platform.wall_us = START_SECONDS * 10**6
    with peer, peer.client() as client, zmq.Context() as context:
        client.apply(KeyValue.update, {"a": 1, "b": 2})
        revision = client.apply(KeyValue.delete, "b")
        config = peer._agent.config
        with context.socket(zmq.DEALER) as socket:
            socket.linger = 0
            socket.rcvtimeo = 60_000
            socket.connect(config.peers[peer.id])

            def ask(operation: messages.Operation) -> Any:
                message_type, frames = messages.encode_request(operation)
                socket.send_multipart([b"\1", message_type, config.secret, *frames])
                _, frame = socket.recv_multipart()
                return msgpack.unpackb(frame.removeprefix(formats.PREFIX))

            def call(method: Any, *args: object) -> messages.Invocation:
                return client._look_up(KeyValue, method.method).invocation(args, {}, None, 1000)

            opened = ask(messages.OpenSession())
            yield "OpenSession", [opened[0], len(opened[1]), _shape(opened)]
            yield "Commands", ask(messages.Commands(opened[1], 1, None, [call(KeyValue.incr, "a")]))[:2]
            yield "Commands of an unknown session", ask(messages.Commands(bytes(12), 1, None, []))[:2]
            yield "Queries", ask(messages.Queries([call(KeyValue.get, "a")]))[:2]
            yield "refresh", ask(messages.REFRESH)[:2]
            yield "ReadTable", ask(messages.ReadTable("KeyValue._items", b"", None))[:2]
            yield "ReadTable of no table", ask(messages.ReadTable("KeyValue.none", b"", None))[:2]
            # Once a watch has had the last change, the next one gets all changes at once.
            ask(messages.WatchTable("KeyValue._items", b"", None, revision))
            yield "WatchTable", ask(messages.WatchTable("KeyValue._items", b"", None, revision - 1))[:2]
            yield "Wait", ask(messages.Wait(("KeyValue._items",), 1))[:2]
            status, refusal, *_ = ask(messages.Wait((), 1, bytes(99)))
            yield "invalid request", [status, refusal[:1], msgpack.unpackb(refusal[1:])[0]]
            yield "ReadState", _shape(ask(messages.ReadState(0, None)))
            yield "ReadEntries", _shape(ask(messages.ReadEntries(1, 1)))
            yield "Announce", ask(messages.Announce(peer.id, 0, manifests.encode(peer._agent.catalog)))[:2]


def _two_of_three_peers() -> VirtualCluster:
    cluster = VirtualCluster(3)
    # The first timeout after a start is longer, so this peer wins the election.
    cluster.start("1")
    cluster.run(1.0)
    cluster.start("2")
    assert cluster.leader().id == "1"
    cluster.run(1.0)
    return cluster


def digests() -> Samples:
    """Let a follower digest several blocks of results, and disagree with its leader about the first entry."""
    cluster = _two_of_three_peers()
    disk = SimulatedDisk()
    directory = cluster.peers["1"].running.settings.data.directory
    for path in [*reversed(directory.parents), directory]:
        if disk.kind(str(path)) is None:
            disk.mkdir(str(path))

    def detector(peer_id: str, values: list[object]) -> DivergenceDetector:
        cache = ResultCache()
        cache.add(1, len(values), values)
        return DivergenceDetector(cluster.peers[peer_id].running, cache, disk)

    def notices(sender: DivergenceDetector) -> list[list[bytes]]:
        return [action.message[0] for action in sender.tick(cluster.now)]

    def stored() -> dict[str, bytes]:
        return {name: disk.content(f"{directory}/{name}") for name in disk.listdir(str(directory))}

    yield "DigestNotices", notices(detector("2", [b"value", b"", None, errors.CommandError("why")] * 2500))
    ((_, message_type, _, *frames),) = notices(detector("2", [b"theirs"]))
    leader = detector("1", [b"ours"])
    leader.receive(message_type, frames)
    (mismatch,) = notices(leader)
    yield "MismatchNotice", mismatch
    yield "status of an alarm", leader.status()
    yield "files of an alarm", stored()
    assert leader.clear() == ""
    yield "files of a cleared alarm", stored()

    batch = EntryBatch.from_entries(plain_entries())
    log = MemoryLog()
    log.append(batch)
    guard = ReplayGuard(disk, directory, log, "1122334455667788")
    guard.check(batch, [errors.CommandError() if entry.index == 3 else None for entry in batch])
    guard.store()
    yield "accepted entries", stored()["log.accepted"]


def log_responses() -> Samples:
    """Ask peers in virtual time."""
    cluster = _two_of_three_peers()
    numbers = iter(range(1000))

    def new_id() -> bytes:
        return int(WALL_START).to_bytes(4) + next(numbers).to_bytes(8)

    def ask(
        peer_id: str, protocol: FramesProtocol, *values: object, sender: bytes = b"client", reply: int = 0
    ) -> list[bytes]:
        message_id = new_id()
        if protocol not in (Protocols.UPDATES, Protocols.APPLY):
            message_id = message_id[-1:]
        cluster.request(peer_id, message_id, protocol.encode_request(protocol.message_type, SECRET, *values), sender)
        cluster.run_until(lambda: len(cluster.client_replies.get(message_id, ())) > reply)
        return [bytes(frame) for frame in cluster.client_replies[message_id][reply]]

    yield "Updates", ask("1", Protocols.UPDATES, *packing.pack_updates([(new_id(), b"a"), (new_id(), b"b")]))
    yield "Apply", ask("1", Protocols.APPLY, *packing.pack_updates([(new_id(), b"c"), (new_id(), b"d")]))
    ticket = packing.TICKET.pack(0x1122334455667788, 4, 5)
    yield "ticket", [ticket]
    out_of_turn = new_id()
    cluster.request("1", out_of_turn, [b"=", SECRET, b"e", ticket])
    cluster.run_until(lambda: out_of_turn in cluster.client_replies)
    yield "RequestUpdate out of turn", [*map(bytes, cluster.client_replies[out_of_turn][0])]
    yield "Query of a follower", ask("2", Protocols.QUERY, *results.pack_queries([b"q"]))
    yield "Capabilities", ask("1", Protocols.CAPABILITIES)
    yield "ReadIndex", ask("1", Protocols.READ_INDEX)
    yield "ReadIndex of a follower", ask("2", Protocols.READ_INDEX)
    yield "RequestConfig of a peer", ask("1", Protocols.REQUEST_CONFIGURATION, True)
    yield "poll", ask("2", Protocols.POLL, "3")
    yield "packed entries", ask("1", Protocols.REQUEST_PACKED_ENTRIES, 1, 2, 0, True)
    yield "pre-vote", ask("2", Protocols.PRE_VOTE, "3", 0, 0, 0, True)
    yield "Ping", ask("2", Protocols.PING, "1", 1, 77)
    yield "Bootstrap", ask("1", Protocols.BOOTSTRAP)[:1]
    yield "unknown extension", ask("1", FramesProtocol("Future", b"zmqraft.future", "", ""))[:1]
    yield "CopyEntries", ask("1", Protocols.COPY_ENTRIES, 2, 3)
    yield "Follow", ask("1", Protocols.FOLLOW, 3, cluster.peers["1"].running.raft.current_term)
    cluster.peers["1"].compact(2)
    yield "SnapshotRequests", ask("1", Protocols.SNAPSHOT_REQUESTS, 1)
    yield "FindTime", ask("1", Protocols.FIND_TIME, 1_900_000_000)
    yield "CopySnapshot", ask("1", Protocols.COPY_SNAPSHOT, 0, 0)
    yield "stream probe", ask("1", Protocols.REQUEST_PACKED_ENTRIES, 0, None, 5, True)
    yield "snapshot chunk", ask("1", Protocols.REQUEST_PACKED_ENTRIES, 0, None, 5, True, reply=1)
    yield "snapshot chunk for zmq-raft", ask("1", Protocols.REQUEST_ENTRIES, 0, None, 5)
    yield "denied request", ask("1", FramesProtocol("Call", constants.OBJECT_CALL, "", ""))
    for name, sender in {
        "another peer": routing_id(bytes(8), "3", ""),
        "another cluster": routing_id(bytes(8), "2", "ff" * 8),
        "another state machine": routing_id(bytes(8), "2", "", is_exclusive=True),
    }.items():
        yield f"request for {name}", ask("2", Protocols.PING, "1", 1, 77, sender=sender)
    # This peer needs the snapshot.
    cluster.start("3")
    cluster.run(5.0)
    yield "keys of a status", " ".join(sorted(_paths(cluster.peers["1"].running.status(cluster.now))))
    yield "RequestTransfer", ask("1", Protocols.REQUEST_TRANSFER, "2")
    cluster.run(1.0)
    for name in ("PRE_VOTE", "CAPABILITIES", "EXTENDED_INSTALL_SNAPSHOT", "TRANSFER_NOTICE"):
        message_type = protocols()[name].message_type
        frames = next(frames for _, _, frames in cluster.sent if frames[1] == message_type)
        yield f"first {name} of a peer", [bytes(frame) for frame in frames[1:]]

    empty = VirtualCluster(2, is_bootstrapped=False)
    empty.start("1")
    status = empty.peers["1"].running.status(empty.now)
    yield "states of an empty peer", [status["state"], status["admission"]["state"]]


def _paths(status: dict[str, Any]) -> Iterator[str]:
    for key, value in status.items():
        if isinstance(value, dict) and value and key != "dropped":
            yield from (f"{key}.{path}" for path in _paths(value))
        else:
            yield key
