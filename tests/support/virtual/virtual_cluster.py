"""A cluster in the simulator's virtual time, for tests that craft requests and inspect individual peers.

Logs are in memory and track which entries are durable. Links deliver messages after a fixed delay unless they are cut.
A reset gives a connection a new socket identity.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from random import Random
from typing import Any, ClassVar

import msgpack
import pytest

from simulator.cluster import ClusterBase
from simulator.peer import SimulatedPeer
from support.storage.logs import to_append_entries
from zmqraft.api import SnapshotBase, SnapshotContext, StateMachineBase
from zmqraft.config.settings import DataSettings, Limits, PeerAddress, Settings
from zmqraft.constants import (
    CAPABILITIES,
    CONFIG_ACCEPTED,
    CONFIG_NOT_LEADER,
    FRAGMENT,
    INSTALL_SNAPSHOT,
    PACKED_APPEND,
    PING,
    REQUEST_CONFIG,
    REQUEST_LOG_INFO,
    REQUEST_VOTE,
)
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.protocol import ABSENT, EntryBatch, EntryType, LogEntry, Protocols, encode_uint, new_request_id
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.host.compaction import configuration_at
from zmqraft.storage import MemoryLog, MemoryPersistence

SECRET = b"secret"
WALL_START = 1_800_000_000.0
#: The prefix of a snapshot written by `Peer.compact`.
_STATE = b"entries:"
#: The number of frames that zmq-raft defines for these messages. It neither sends nor reads extension frames.
_ZMQ_RAFT_FRAME_COUNTS = {REQUEST_CONFIG: 3, REQUEST_LOG_INFO: 3, REQUEST_VOTE: 7, INSTALL_SNAPSHOT: 10}


def url_of(peer_id: str) -> str:
    return f"tcp://127.0.0.1:{7999 + int(peer_id)}"


def settings_of(peer_id: str, ids: Iterable[str], **changes: object) -> Settings:
    peers = tuple(PeerAddress(each, url_of(each)) for each in ids)
    changes.setdefault("router_bind", url_of(peer_id))
    return Settings(id=peer_id, peers=peers, data=DataSettings("unused"), secret=SECRET, **changes)  # type: ignore[arg-type]


def sync_in_background(patch: pytest.MonkeyPatch, duration: float | None) -> None:
    """Make leaders sync in the background for ``duration`` virtual seconds, or inline if it is None."""
    patch.setattr(VirtualCluster, "sync_duration", duration)


class _Machine(StateMachineBase):
    """A state machine that records the applied entries in `Peer.applied`."""

    _runs_in_peer_thread = True

    def __init__(self, peer: Peer) -> None:
        self._peer = peer

    @property
    def last_applied(self) -> int:
        return len(self._peer.applied)

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        self._peer.applied.extend(entries)

    def restore(self, snapshot: SnapshotBase) -> None:
        data = snapshot.read(0, snapshot.size)
        if data.startswith(_STATE):
            self._peer.applied = list(EntryBatch.from_frames(1, msgpack.unpackb(data[len(_STATE) :])))


class Peer(SimulatedPeer):
    """A peer with an in-memory log and state file, whose synced contents survive crashes."""

    log: MemoryLog  # type: ignore[assignment]
    persistence: MemoryPersistence  # type: ignore[assignment]

    def __init__(self, cluster: VirtualCluster, peer_id: str) -> None:
        settings = settings_of(peer_id, [peer_id], **cluster.settings | {"spares": ()})
        super().__init__(cluster, settings, lambda: _Machine(self), cluster.random)
        self.cluster = cluster
        #: The peer list in its configuration file.
        self.configured: list[str] | None = None
        self.wipe()
        if cluster.is_bootstrapped:
            self.roll_back()
        self.applied: list[LogEntry] = []
        #: The offset of its wall clock, in seconds.
        self.clock_step = 0.0

    def start(self) -> None:
        self.settings = settings_of(self.id, self.configured or self.cluster.ids, **self.cluster.settings)
        super().start()

    def wipe(self) -> None:
        """Give a stopped peer an empty disk."""
        self.log, self.persistence = MemoryLog(clock=self.wall_seconds), MemoryPersistence()

    def roll_back(self) -> None:
        """Restore a stopped peer's disk to its state right after bootstrap. The peer cannot detect the loss."""
        self.wipe()
        self.persistence.update_admission(AdmissionRecord(cluster_id=self.cluster.cluster_id).encode())

    def _open(self) -> None:
        """Do nothing, because in-memory storage needs no opening."""

    def wall_seconds(self) -> float:
        return self.cluster.wall + self.clock_step

    def schedule_sync(self, finish: Callable[[], None]) -> None:
        self._defer(self.cluster.sync_duration or 0.0, finish)

    @property
    def term(self) -> int:
        return self.running.raft.current_term

    def entries(self) -> list[LogEntry]:
        log = self.log
        return list(log.read(1, log.last_index, 1 << 30)) if log.last_index else []

    def set_log(self, *terms: int, term: int | None = None) -> None:
        """Create a log with entries of these terms before the start. The current term defaults to the last one."""
        entries = [
            LogEntry(index, entry_term, EntryType.STATE, new_request_id(WALL_START), b"%d:%d" % (index, entry_term))
            for index, entry_term in enumerate(terms, 1)
        ]
        self.put_log(entries, term if term is not None else (terms[-1] if terms else 0))

    def put_log(self, entries: list[LogEntry], term: int) -> None:
        """Store these entries and this term before the start."""
        if entries:
            self.log.append(EntryBatch.from_entries(entries))
            self.log.sync()
        self.persistence.update_vote(term, None)

    @property
    def data(self) -> list[bytes]:
        """The payloads of the applied updates."""
        return [entry.data for entry in self.applied if entry.is_state]

    def terms(self) -> list[int]:
        return [entry.term for entry in self.entries()]

    @property
    def members(self) -> str:
        """The member ids as a string: "123", or "123 124" for a joint configuration."""
        configuration = self.running.raft.configuration
        lists = [configuration.old, configuration.peers] if configuration.old is not None else [configuration.peers]
        return " ".join("".join(sorted(peer_id for peer_id, _ in peers)) for peers in lists)

    def compact(self, index: int) -> None:
        """Take a snapshot of the entries up to an index, and compact the log."""
        engine, log = self.running, self.log
        context = log.snapshot.context
        base = (0, ClusterConfiguration.from_value(settings_of(self.id, self.configured or self.cluster.ids).peer_urls))
        if context.peers is not None:
            base = (context.peers_index, ClusterConfiguration.from_value(context.peers))
        at, configuration = configuration_at(index, log, base)
        context = SnapshotContext(configuration.to_value(), at, log.packed_requests(index), log.requests_expired_until)
        context = replace(context, timestamp_max=log.timestamp_max(index))
        frames = [entry.to_bytes() for entry in self.applied[:index]]
        snapshot = log.begin_snapshot(index, context)([_STATE, msgpack.packb(frames)])
        log.begin_compaction(snapshot)()
        engine.compact(snapshot)


class VirtualCluster(ClusterBase[Peer]):
    #: Virtual seconds that a leader's background sync takes. None means inline syncs.
    sync_duration: ClassVar[float | None] = None

    def __init__(
        self,
        size: int = 3,
        seed: int = 1,
        delay: float = 0.001,
        *,
        is_bootstrapped: bool = True,
        peer_type: type[Peer] = Peer,
        **settings: object,
    ) -> None:
        """With ``is_bootstrapped``, peers are admitted from the start, so a test need not start all of them."""
        super().__init__(syncs_in_background=self.sync_duration is not None)
        self.limits.uncommitted_count_max = Limits.uncommitted_count_max
        self.now = 100.0
        self.is_bootstrapped = is_bootstrapped
        self.peer_type = peer_type
        #: The id of a bootstrapped cluster. Two clusters differ only if their seeds do.
        self.cluster_id = f"{seed:016x}"
        #: The offset of all wall clocks, in seconds.
        self.wall_step = 0.0
        self.random = Random(seed)
        self.delay = delay
        self.settings = settings
        self.ids = [str(number) for number in range(1, size + 1)]
        self.peers = {peer_id: self.peer_type(self, peer_id) for peer_id in self.ids}
        self.cut: set[tuple[str, str]] = set()
        #: Peers that emulate zmq-raft by ignoring extensions.
        self.zmq_raft_ids: set[str] = set()
        self.client_replies: dict[bytes, list[list[bytes]]] = {}
        self.sent: list[tuple[str, str, list[bytes]]] = []
        #: A hook that rewrites a peer's reply: (peer id, frames) -> frames. The message id comes first.
        self.change_reply: Callable[[str, list[bytes]], list[bytes]] | None = None
        #: Called after each event.
        self.on_event: Callable[[], None] = lambda: None
        self._identities: dict[tuple[str, str], int] = {}
        # The routing id of each connection (source, target, number), and the reverse.
        self._routing_ids: dict[tuple[str, str, int], bytes] = {}
        self._connections: dict[bytes, tuple[str, str, int]] = {}
        # When each link last carried a message.
        self._last_sent: dict[tuple[str, str], float] = {}

    # --- peers ------------------------------------------------------------------------------------------------------

    def start(self, *ids: str) -> None:
        for peer_id in ids or self.ids:
            self.peers[peer_id].start()

    def add(self, peer_id: str, configured: Iterable[str]) -> Peer:
        """Create a stopped peer with the peer list ``configured``."""
        for peer in self.peers.values():
            peer.configured = peer.configured or list(self.ids)
        self.ids.append(peer_id)
        peer = self.peers[peer_id] = self.peer_type(self, peer_id)
        peer.configured = list(configured)
        return peer

    def crash(self, *ids: str) -> None:
        for peer_id in ids:
            peer = self.peers[peer_id]
            peer.stop()
            peer.log, peer.persistence = peer.log.crash(), peer.persistence.crash()
            del peer.applied[:]
            for other in self.peers.values():
                self.on_link_close(peer, other.id)
                self.link_lost(other, peer_id)

    def link_lost(self, peer: Peer, peer_id: str) -> None:
        """Break the connection from one peer to another, and notify the former."""
        self.on_link_close(peer, peer_id)
        if peer.engine is not None:
            peer.call_soon(lambda: peer.running.link_lost(peer_id, peer.now()))

    def partition(self, *groups: Iterable[str]) -> None:
        """Allow communication only within each group. A peer in no group is isolated."""
        self.cut = self.links_between(groups)

    def heal(self) -> None:
        self.cut = set()

    @property
    def leaders(self) -> list[Peer]:
        return [peer for peer in self.peers.values() if peer.role == "leader"]

    def leader(self) -> Peer:
        """Run until a majority follows the leader of the highest term, and return that leader."""
        self.run_until(super().leader)
        leader = super().leader()
        assert leader is not None
        return leader

    def step(self) -> None:
        super().step()
        self.on_event()

    @property
    def wall(self) -> float:
        return WALL_START + self.now + self.wall_step

    # --- links ------------------------------------------------------------------------------------------------------

    def send(self, peer: Peer, actions: Iterable[LinkAction]) -> None:
        for action in actions:
            pair = (peer.id, action.peer_id)
            if action.message is None:
                self.on_link_close(peer, action.peer_id)
                continue
            if self._last_sent.get(pair) == self.now and not action.keep:
                continue  # With ZMQ_SNDHWM 1, the previous message is still queued.
            self._last_sent[pair] = self.now
            frames, entries = action.message
            message = [*map(bytes, frames), *(entries.frames() if entries is not None else ())]
            self.sent.append((*pair, [message[0], *to_append_entries(message[1:])]))
            self.deliver(*pair, message)

    def identity(self, source: str, target: str) -> bytes:
        """Return the routing id of the current connection from one peer to another."""
        connection = (source, target, self._identities.get((source, target), 0))
        if connection not in self._routing_ids:
            engine = self.peers[source].engine
            is_plain = engine is None or {source, target} & self.zmq_raft_ids
            identity = repr(connection).encode() if is_plain else engine.routing_id(target)
            self._routing_ids[connection], self._connections[identity] = identity, connection
        return self._routing_ids[connection]

    def on_link_close(self, peer: Peer, peer_id: str) -> None:
        self._identities[peer.id, peer_id] = self._identities.get((peer.id, peer_id), 0) + 1

    def deliver(self, source: str, target: str, frames: list[bytes]) -> None:
        """Send a message from the DEALER of one peer to the ROUTER of another."""
        identity = self.identity(source, target)

        def arrive() -> None:
            peer = self.peers.get(target)  # A configuration may list a peer that does not exist.
            if peer is None or (source, target) in self.cut or peer.engine is None:
                return
            if target in self.zmq_raft_ids and frames[1] in (CAPABILITIES, PACKED_APPEND, PING, FRAGMENT):
                return
            frame_count = _ZMQ_RAFT_FRAME_COUNTS.get(frames[1]) if {source, target} & self.zmq_raft_ids else None
            peer.deliver("", [identity, *frames[:frame_count]])

        self.call_at(self.now + self.delay, arrive)

    def reply(self, peer: Peer, frames: Sequence[bytes]) -> None:
        identity, *message = frames
        if identity in self._connections:
            source, _, number = self._connections[identity]
            self._deliver_reply(peer.id, source, number, message)
        elif b">" not in identity:
            self.client_replies.setdefault(message[0], []).append(message[1:])

    def _deliver_reply(self, source: str, target: str, identity: int, frames: list[bytes]) -> None:
        if self.change_reply is not None:
            frames = self.change_reply(source, frames)

        def arrive() -> None:
            if (source, target) not in self.cut and self._identities.get((target, source), 0) == identity:
                self.peers[target].deliver(source, frames)

        self.call_at(self.now + self.delay, arrive)

    # --- clients ----------------------------------------------------------------------------------------------------

    def request(self, peer_id: str, message_id: bytes, frames: list[bytes], client: bytes = b"client") -> None:
        self.peers[peer_id].deliver("", [client, message_id, *frames])

    def update(self, peer_id: str, data: bytes, request_id: bytes | None = None, client: bytes = b"client") -> bytes:
        """Send an update to a peer, and return its request id. `result` returns the reply."""
        request_id = request_id or new_request_id(self.wall)
        self.request(peer_id, request_id, Protocols.REQUEST_UPDATE.encode_request(b"=", SECRET, data), client)
        return request_id

    def result(self, request_id: bytes) -> tuple[bool, object] | None:
        """Return the last reply to an update, decoded."""
        replies = self.client_replies.get(request_id)
        return Protocols.REQUEST_UPDATE.decode_response(replies[-1])[:2] if replies else None  # type: ignore[return-value]

    def committed(self, request_id: bytes) -> int | None:
        """Return the index with which an update was acknowledged, or None."""
        result = self.result(request_id)
        return result[1] if result is not None and result[0] and isinstance(result[1], int) else None

    def commit(self, data: bytes) -> int:
        """Send an update to the leader, and retry with the same id until it is committed. Return its index."""
        request_id = new_request_id(self.wall)
        for _ in range(20):
            self.client_replies.pop(request_id, None)
            self.update(self.leader().id, data, request_id)
            self._run_until_final_reply(request_id)
            index = self.committed(request_id)
            if index is not None:
                return index
            if self.result(request_id) == (False, ABSENT):
                # The update may already be in a snapshot that was sent without request ids.
                self.run(1.0)
                request_id = new_request_id(self.wall)
        raise AssertionError("20 leaders in a row rejected an update")

    def _run_until_final_reply(self, request_id: bytes) -> None:
        self.run_until(lambda: self.result(request_id) not in (None, (True, ABSENT)))

    def request_change(
        self, peer_id: str, ids: Iterable[str], request_id: bytes | None = None, *, expected: str | None = None
    ) -> bytes:
        """Request a membership change, and return the request id. `change_result` returns the reply."""
        request_id = request_id or new_request_id(self.wall)
        values = [[[each, url_of(each)] for each in members] for members in (ids, expected) if members is not None]
        self.request(peer_id, request_id, Protocols.CONDITIONAL_CONFIG_UPDATE.encode_request(b"&", SECRET, *values))
        return request_id

    def change_result(self, request_id: bytes) -> tuple[int, object] | None:
        """Return the last reply to a change: its status and value."""
        replies = self.client_replies.get(request_id)
        return Protocols.CONFIG_UPDATE.decode_response(replies[-1]) if replies else None  # type: ignore[return-value]

    def changed(self, request_id: bytes) -> int | None:
        """Return the index with which a change was acknowledged, or None."""
        status, value = self.change_result(request_id) or (None, None)
        return value if status == CONFIG_ACCEPTED and isinstance(value, int) else None

    def change(self, ids: Iterable[str]) -> int:
        """Request a membership change from the leader, and retry until it completes. Return its index."""
        request_id = new_request_id(self.wall)
        for _ in range(20):
            self.client_replies.pop(request_id, None)
            self.request_change(self.leader().id, ids, request_id)
            self.run_until(lambda: self.change_result(request_id) not in (None, (CONFIG_ACCEPTED, ABSENT)))
            if (index := self.changed(request_id)) is not None:
                return index
            assert (self.change_result(request_id) or (None,))[0] == CONFIG_NOT_LEADER, self.change_result(request_id)
        raise AssertionError("20 leaders in a row rejected a change")

    def transfer(self, target_id: str | None, *, force: bool = False) -> None:
        """Start a leadership transfer."""
        leader = self.leader()
        leader.running.transfer.begin(target_id, self.now, "test", force=force)
        leader.wake()

    def inject(self, target: str, message_id: int, frames: list[bytes], identity: bytes = b"x>1#9") -> None:
        """Send a raw message to the ROUTER socket of a peer."""
        self.peers[target].deliver("", [identity, encode_uint(message_id), *frames])


def started(size: int = 3, *, zmq_raft: bool = False, **options: Any) -> tuple[VirtualCluster, list[Peer]]:
    """Return a cluster that has elected a leader, and its peers, leader first. ``zmq_raft`` disables extensions."""
    cluster = VirtualCluster(size, **options)
    cluster.zmq_raft_ids = set(cluster.ids if zmq_raft else ())
    cluster.start()
    leader = cluster.leader()
    return cluster, sorted(cluster.peers.values(), key=lambda peer: peer is not leader)


def settled(size: int = 3, **options: Any) -> tuple[VirtualCluster, list[Peer]]:
    """Like `started`, but all peers have applied the update b"first", and the cluster is idle."""
    cluster, peers = started(size, **options)
    cluster.commit(b"first")
    cluster.run(1.0)
    return cluster, peers


def append(term: int, prev_index: int, prev_term: int, commit: int, *entries: bytes, leader: str = "2") -> list[bytes]:
    """Return the frames of an AppendEntries request."""
    values = (leader, term, prev_index, prev_term, commit, list(entries))
    return Protocols.APPEND_ENTRIES.encode_request(b"+", SECRET, *values)


def entry(index: int, term: int, data: bytes = b"x") -> bytes:
    return LogEntry(index, term, EntryType.STATE, new_request_id(WALL_START), data).to_bytes()


class Follower:
    """Peer 1 of three, with a log of entries of these terms. The test acts as the leader, peer 2."""

    def __init__(self, *terms: int, term: int | None = None) -> None:
        self.cluster = VirtualCluster(3)
        self.peer = self.cluster.peers["1"]
        self.peer.set_log(*terms, term=term)
        self.cluster.start("1")
        self.cluster.run(0.0)
        self.message_id = 0

    def send(
        self, frames: list[bytes], message_id: int | None = None, identity: bytes = b"leader"
    ) -> tuple[object, ...] | None:
        """Send a message, and return the decoded reply, or None if there is none."""
        if message_id is None:
            self.message_id += 1
            message_id = self.message_id
        key = encode_uint(message_id)
        before = len(self.cluster.client_replies.get(key, []))
        self.peer.deliver("", [identity, key, *frames])
        self.cluster.run(0.001)
        replies = self.cluster.client_replies.get(key, [])
        return Protocols.APPEND_ENTRIES.decode_response(replies[-1]) if len(replies) > before else None

    @property
    def commit_index(self) -> int:
        return self.peer.running.raft.commit_index
