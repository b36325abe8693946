"""Clusters in one thread and in virtual time, around one heap of events.

Everything that happens must be an event on the heap, and all randomness must come from the seed. Otherwise a seed does
not repeat its run.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from random import Random
from typing import Any, Generic, TypeVar

from zmqraft import constants
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.core.quorum import is_quorum
from zmqraft.core.raft import Role
from zmqraft.errors import ZmqRaftError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.packing import unpack
from zmqraft.server.config.settings import CompactSettings, DataSettings, Limits, PeerAddress, Settings
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.testing.entries import with_single_entries
from zmqraft.testing.simulator.disk import PowerCut
from zmqraft.testing.simulator.invariants import UNCOMMITTED_MAX, Invariants
from zmqraft.testing.simulator.machine import KeyValueMachine
from zmqraft.testing.simulator.network import Network
from zmqraft.testing.simulator.peer import SimulatedPeer
from zmqraft.testing.simulator.protocol_invariants import Routes, Violation
from zmqraft.testing.simulator.trace import Trace

__all__ = ["SECRET", "ClusterBase", "SimulatedCluster"]

SECRET = b"simulated"
#: A run with more events than this is stuck in a loop.
_EVENTS_MAX = 200_000
#: The number of requests to remember for each peer, so that its replies can be checked.
_REQUESTS_KEPT = 512
#: Identity, message id, type, secret, table, data. A peer that passes on updates adds its id.
_CLIENTS_UPDATES_FRAMES = 6
#: The messages of leaders other than AppendEntries.
_OTHER_WORDS = frozenset(
    {
        constants.COMMIT_NOTICE,
        constants.PING,
        constants.FRAGMENT,
        constants.TRANSFER_NOTICE,
        constants.INSTALL_SNAPSHOT,
        constants.EXTENDED_INSTALL_SNAPSHOT,
    }
)


_Peer = TypeVar("_Peer", bound=SimulatedPeer)


class ClusterBase(Generic[_Peer]):
    """Peers, and the virtual time in which they live.

    A subclass must implement the methods that carry messages. It may override the others, in which a peer reports what
    it does.
    """

    def __init__(self, *, syncs_in_background: bool) -> None:
        self.now = 0.0
        #: The limits of all peers. By default, a little data is enough to reach them.
        self.limits = Limits(
            background_size_min=0 if syncs_in_background else math.inf,
            uncommitted_count_max=UNCOMMITTED_MAX,
            snapshot_pause_max=0.0,
        )
        #: The number of turns, and how many of them were short.
        self.turns = self.fast_iterations = 0
        self.ids: list[str] = []
        self.peers: dict[str, _Peer] = {}
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence = itertools.count()

    # --- time ---------------------------------------------------------------------------------------------------------

    def at(self, when: float, action: Callable[[], object]) -> None:
        """Schedule an action."""
        heapq.heappush(self._events, (when, next(self._sequence), action))

    def step(self) -> None:
        """Run the next event. Raises Violation if there were too many."""
        when, number, action = heapq.heappop(self._events)
        if number > _EVENTS_MAX:
            raise Violation("spin", f"there were more than {_EVENTS_MAX} events by {self.now}")
        if when > self.now:
            self.now = when
        action()

    def run(self, seconds: float) -> None:
        """Run for this many virtual seconds."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.step()
        self.now = end

    def run_until(self, condition: Callable[[], object], seconds: float = 60.0, what: str = "the condition") -> None:
        """Run until the condition holds. Raises Violation if it does not within this many virtual seconds."""
        end = self.now + seconds
        while not condition():
            if not self._events or self._events[0][0] > end:
                raise Violation("liveness", f"{what} did not come true within {seconds} virtual seconds")
            self.step()

    # --- peers --------------------------------------------------------------------------------------------------------

    @property
    def alive(self) -> list[_Peer]:
        """The peers that are running."""
        return [peer for peer in self.peers.values() if peer.engine is not None]

    def leader(self) -> _Peer | None:
        """Return the leader of the highest term, if a majority follows it, otherwise None."""
        leaders = [peer for peer in self.alive if peer.running.raft.is_leader]
        if not leaders:
            return None
        leader = max(leaders, key=lambda peer: peer.running.raft.current_term)
        term = leader.running.raft.current_term
        followers = [
            peer.id
            for peer in self.alive
            if (peer.running.raft.leader_id, peer.running.raft.current_term) == (leader.id, term)
        ]
        return leader if is_quorum(followers, leader.running.raft.configuration.voters) else None

    def ways_between(self, groups: Iterable[Iterable[str]]) -> set[tuple[str, str]]:
        """Return the one-way links between peers of different groups. A peer in no group is a group of its own."""
        group_of = {peer_id: position for position, group in enumerate(groups) for peer_id in group}
        return {(a, b) for a in self.ids for b in self.ids if a != b and group_of.get(a, a) != group_of.get(b, b)}

    # --- messages of peers --------------------------------------------------------------------------------------------

    def send(self, peer: _Peer, actions: Sequence[LinkAction]) -> None:
        """Send messages to other peers, and reset the links to them."""
        raise NotImplementedError

    def reply(self, peer: _Peer, frames: Sequence[bytes]) -> None:
        """Send a reply from the ROUTER socket."""
        raise NotImplementedError

    # --- what peers report --------------------------------------------------------------------------------------------

    def iteration_finished(self, peer: _Peer) -> None:
        """The peer has finished a step, so its invariants can be checked."""

    def ended(self, peer: _Peer, failure: BaseException) -> None:
        """The peer has stopped by itself, or a power cut has stopped it."""

    def link_closed(self, peer: _Peer, peer_id: str) -> None:
        """The peer has closed its DEALER socket to another one."""

    def role_changed(self, peer: _Peer) -> None:
        """The role or the term of the peer has changed."""

    def proposed(self, peer: _Peer, request_ids: Iterable[bytes]) -> None:
        """The peer has got updates from its own program, or from that of a follower."""

    def applied(self, peer: _Peer, batch: EntryBatch) -> None:
        """The state machine has applied these entries."""

    def restored(self, peer: _Peer, index: int) -> None:
        """The state machine has been restored from the snapshot at this index."""

    def preparing(self, peer: _Peer) -> None:
        """The peer is about to create the next file of the log, or to extend the newest one."""

    def log_appended(self, peer: _Peer, batch: EntryBatch) -> None:
        """The log has appended these entries."""

    def log_truncated(self, peer: _Peer, index: int) -> None:
        """The log has been truncated after this index."""

    def log_replaced(self, peer: _Peer, snapshot: SnapshotBase) -> None:
        """The log is about to install a leader's snapshot."""


class SimulatedCluster(ClusterBase[SimulatedPeer]):
    """Peers ``1`` to ``size`` with disks and links that can fail. Their invariants are checked after each turn.

    ``settings`` are those of `Settings`, for all peers.

    ``state_of`` returns the part of a state machine that must be equal on all peers after each entry. By default,
    nothing is compared.
    """

    def __init__(
        self,
        size: int = 3,
        seed: int = 1,
        *,
        machine: Callable[[], StateMachineBase] = KeyValueMachine,
        state_of: Callable[[StateMachineBase], object] | None = None,
        syncs_in_background: bool = False,
        trace_kept: int | None = 2000,
        **settings: Any,
    ) -> None:
        super().__init__(syncs_in_background=syncs_in_background)
        self.seed = seed
        self.trace = Trace(trace_kept)
        self.state_of = state_of
        #: Creates the state machine of a peer that starts.
        self.make_machine: Callable[[SimulatedPeer], StateMachineBase] = lambda peer: machine()
        self._settings = {"index_file_capacity": 16, **settings}
        self.network = Network(
            Random(f"{seed} network"), lambda: self.now, self.at, self._request_arrives, self._reply_arrives
        )
        self.network.routing_id, self.network.on_break = self._routing_id, self._link_broke
        self.invariants = Invariants(self.peers)
        self.routes = Routes()
        #: Functions that receive the replies to clients, by endpoint. Their arguments are the peer id and the frames.
        self.clients: dict[str, Callable[[str, list[bytes]], None]] = {}
        #: Whether programs may create request ids with wrong times.
        self.has_wrong_ids = False
        self._endpoints = itertools.count(1)
        self._crash_random = Random(f"{seed} crash")
        # By identity and message id: the frames, and whether the same request had arrived before.
        self._requests: dict[str, dict[tuple[bytes, bytes], tuple[Sequence[bytes], bool]]] = defaultdict(dict)
        #: Called with the peer and the reason when a peer has stopped by itself.
        self.on_end: Callable[[SimulatedPeer, BaseException], None] = self._fail
        #: Called with the peer and the name of an action when the peer is in the middle of that action.
        self.on_occasion: Callable[[SimulatedPeer, str], None] = lambda peer, what: None
        #: Called with the peer and the reason when a peer refuses to start.
        self.on_refusal: Callable[[SimulatedPeer, BaseException], None] = self._refuse
        members = [str(number) for number in range(1, size + 1)]
        for peer_id in members:
            self.add(peer_id, members)

    # --- peers --------------------------------------------------------------------------------------------------------

    def add(self, peer_id: str, members: Iterable[str]) -> SimulatedPeer:
        """Add a peer without starting it. ``members`` are the peers in its configuration file."""
        addresses = tuple(PeerAddress(member, self.url_of(member)) for member in members)
        peer = SimulatedPeer(
            self,
            Settings(
                id=peer_id,
                peers=addresses,
                data=DataSettings("/data", compact=CompactSettings(keep_files=0)),
                secret=SECRET,
                router_bind=self.url_of(peer_id),
                **self._settings,
            ),
            lambda: self.make_machine(peer),
            Random(f"{self.seed} peer {peer_id}"),
            applies_singly=self.state_of is not None,
        )
        self.ids.append(peer_id)
        self.peers[peer_id] = peer
        return peer

    @staticmethod
    def url_of(peer_id: str) -> str:
        """Return the url of a peer."""
        return f"tcp://10.0.0.{peer_id}:8047"

    @staticmethod
    def id_of(url: str) -> str:
        """Return the id of the peer with a url."""
        return url.split(":")[1].rpartition(".")[2]

    def start(self, *ids: str) -> None:
        """Start peers, by default all of them."""
        for peer_id in ids or self.ids:
            peer = self.peers[peer_id]
            self.trace.note(self.now, f"{peer_id} starts")
            try:
                peer.start()
            except PowerCut as cut:
                peer.stop()
                peer.disk.power_cut(self._crash_random)
                self.on_end(peer, cut)
            except ZmqRaftError as error:
                self.trace.note(self.now, f"{peer_id} does not start: {error}")
                peer.stop()
                peer.disk.kill()
                self.on_refusal(peer, error)
            else:
                self.invariants.log_opened(peer)

    def kill(self, peer_id: str) -> None:
        """Kill the process, as SIGKILL does. What it wrote stays in the page cache."""
        self._stop(peer_id, "is killed")
        self.peers[peer_id].disk.kill()

    def close(self, peer_id: str) -> None:
        """Close the peer, as SIGTERM does. The process closes its files before it ends."""
        self._stop(peer_id, "is closed")
        peer = self.peers[peer_id]
        peer.disk.cut_after = None
        peer.log.close()
        peer.persistence.close()
        peer.disk.kill()

    def power_cut(self, peer_id: str) -> None:
        """Cut the power of the machine. Data that was not synced may be lost."""
        self._stop(peer_id, "loses its power")
        self.peers[peer_id].disk.power_cut(self._crash_random)

    def wipe(self, peer_id: str) -> None:
        """Kill the process, and replace its disk with an empty one."""
        self._stop(peer_id, "loses its disk")
        self.peers[peer_id].disk.wipe()
        self.invariants.wiped(peer_id)

    def edit_list(self, peer_id: str, members: Iterable[str]) -> None:
        """Change the list of peers with which a peer starts next time."""
        peer = self.peers[peer_id]
        peer.settings = replace(peer.settings, peers=tuple(PeerAddress(each, self.url_of(each)) for each in members))

    def _stop(self, peer_id: str, how: str) -> None:
        peer = self.peers[peer_id]
        if peer.engine is not None:
            self.invariants.stopping(peer)
            peer.stop()
        self.trace.note(self.now, f"{peer_id} {how}")
        self.network.reset_all(peer_id)

    def ended(self, peer: SimulatedPeer, failure: BaseException) -> None:
        self.trace.note(self.now, f"{peer.id} ends: {failure!r}" if str(failure) else f"{peer.id} is cut off its power")
        self.invariants.stopping(peer)
        self.network.reset_all(peer.id)
        if isinstance(failure, PowerCut):
            peer.disk.power_cut(self._crash_random)
        else:
            peer.disk.kill()
        self.on_end(peer, failure)

    def _fail(self, peer: SimulatedPeer, failure: BaseException) -> None:
        if not isinstance(failure, PowerCut):
            raise Violation("failure", f"{peer.id} stopped: {failure}") from failure

    def _refuse(self, peer: SimulatedPeer, failure: BaseException) -> None:
        raise Violation("refusal", f"{peer.id} does not start: {failure}") from failure

    def iteration_finished(self, peer: SimulatedPeer) -> None:
        if peer.engine is not None:
            self.invariants.check(peer)
            self.routes.iteration_finished(peer)

    def role_changed(self, peer: SimulatedPeer) -> None:
        self.trace.note(self.now, f"{peer.id} is {peer.role} in term {peer.running.raft.current_term}")
        if peer.running.raft.role in (Role.CANDIDATE, Role.LEADER):
            self.on_occasion(peer, "election")

    def preparing(self, peer: SimulatedPeer) -> None:
        self.on_occasion(peer, "file")

    def log_appended(self, peer: SimulatedPeer, batch: EntryBatch) -> None:
        self.invariants.log_appended(peer, batch)
        if batch.config_positions():
            self.on_occasion(peer, "configuration")

    def log_truncated(self, peer: SimulatedPeer, index: int) -> None:
        self.trace.note(self.now, f"{peer.id} cuts its log at {index}")
        self.invariants.log_truncated(peer, index)
        self.on_occasion(peer, "truncation")

    def log_replaced(self, peer: SimulatedPeer, snapshot: SnapshotBase) -> None:
        self.trace.note(self.now, f"{peer.id} installs the snapshot of {snapshot.index}")
        self.invariants.log_replaced(peer, snapshot)
        self.on_occasion(peer, "installation")

    def proposed(self, peer: SimulatedPeer, request_ids: Iterable[bytes]) -> None:
        self.routes.proposed(peer, request_ids)

    def applied(self, peer: SimulatedPeer, batch: EntryBatch) -> None:
        self.invariants.applied(peer, batch)
        self.routes.applied(peer, (batch.request_id(position) for position in range(len(batch))))
        self._check_state(peer, batch.last_index)

    def restored(self, peer: SimulatedPeer, index: int) -> None:
        self.invariants.restored(peer, index)
        self._check_state(peer, index)

    def _check_state(self, peer: SimulatedPeer, index: int) -> None:
        if self.state_of is not None:
            self.invariants.state_is(peer, index, self.state_of(peer.machine))
        elif isinstance(peer.machine, KeyValueMachine):
            self.invariants.state_is(peer, peer.machine.index, peer.machine.chain)

    def new_endpoint(self, process_id: str) -> str:
        """Return the name of a new DEALER socket of a process."""
        return f"{process_id}/{next(self._endpoints)}"

    # --- links --------------------------------------------------------------------------------------------------------

    def send(self, peer: SimulatedPeer, actions: Sequence[LinkAction]) -> None:
        for action in actions:
            if action.message is None:
                self.network.close(peer.id, action.peer_id)
                continue
            frames, entries = action.message
            message = [*frames, *(entries.frames() if entries is not None else ())]
            if message[1] in (constants.APPEND_ENTRIES, constants.PACKED_APPEND):
                self.invariants.append_sent(peer, message)
            elif message[1] == constants.REQUEST_VOTE:
                self.invariants.vote_requested(peer, message)
            self.network.send(peer.id, action.peer_id, message, keep=action.keep)

    def _routing_id(self, source: str, target: str) -> bytes | None:
        return self.peers[source].running.routing_id(target) if source in self.peers else None

    def _link_broke(self, source: str, target: str) -> None:
        """Tell a peer of a broken connection, but not always: safety must not depend on that."""
        peer = self.peers.get(source)
        if peer is not None and peer.engine is not None and self._crash_random.random() < 0.7:
            peer.call_soon(lambda: peer.running.link_lost(target, peer.now()))

    def link_closed(self, peer: SimulatedPeer, peer_id: str) -> None:
        self.network.close(peer.id, peer_id)

    def reply(self, peer: SimulatedPeer, frames: Sequence[bytes]) -> None:
        identity, message_id, *rest = frames
        request = self._requests[peer.id].get((identity, message_id))
        self.routes.replied(peer, identity, message_id, rest)
        if request is not None and rest[:1] != [constants.REJECTED]:
            self.invariants.replied(peer, request[0], rest, is_repeated=request[1])
            if request[0][0] == constants.REQUEST_VOTE and rest[1]:
                self.on_occasion(peer, "vote")
        self.network.reply(identity, [message_id, *rest])

    def _request_arrives(self, target: str, frames: list[bytes]) -> None:
        peer = self.peers.get(target)
        if peer is None or peer.engine is None:
            return
        self.trace.note(self.now, target, frames)
        if frames[2] in _OTHER_WORDS:
            self.invariants.conduct.spoken_to(target, frames[2])
        elif frames[2] in (constants.APPEND_ENTRIES, constants.PACKED_APPEND, constants.REQUEST_VOTE):
            requests = self._requests[target]
            key = frames[0], frames[1]
            requests[key] = (with_single_entries(frames[2:]), key in requests)
            if len(requests) > _REQUESTS_KEPT:
                del requests[next(iter(requests))]
        elif frames[2] == constants.CONFIG_UPDATE:
            self.invariants.requested_changes.add(frames[1])
        elif frames[2] == constants.REQUEST_UPDATE:
            self.routes.arrived(peer, frames, frames[1])
        elif frames[2] == constants.UPDATES:
            ids = [update.request_id for update in unpack(0, *frames[4:6])]
            self.proposed(peer, ids)
            if len(frames) == _CLIENTS_UPDATES_FRAMES:
                self.routes.arrived(peer, frames, ids[-1])
        peer.deliver("", frames)

    def _reply_arrives(self, source: str, target: str, frames: list[bytes]) -> None:
        """Pass a reply to the DEALER of ``source``."""
        self.trace.note(self.now, f"{source} < {target}", frames)
        if source in self.peers:
            self.invariants.responded(source, target)
            self.peers[source].deliver(target, frames)
        elif (client := self.clients.get(source)) is not None:
            client(target, frames)

    def partition(self, *groups: Iterable[str]) -> None:
        """Let only peers in the same group reach each other, until `heal`."""
        self.network.cut.update(self.ways_between(groups))

    def heal(self, *, breaking: float = 0.5) -> None:
        """End every cut. Some of the affected connections break."""
        self.network.heal(breaking=breaking)

    def lines(self) -> list[str]:
        """Return the trace, followed by the final state of each peer."""
        return [*self.trace.lines(), *(self.describe(peer) for peer in self.peers.values())]

    def describe(self, peer: SimulatedPeer) -> str:
        """Describe the state of a peer in one line."""
        if peer.engine is None:
            return f"{self.now:10.6f}  {peer.id}: down ({peer.failure or 'no process'})"
        raft = peer.engine.raft
        return (
            f"{self.now:10.6f}  {peer.id}: {raft.role.value} in term {raft.current_term}, leader {raft.leader_id}, log "
            f"{raft.log.first_index} to {raft.log.last_index}, committed {raft.commit_index}, applied "
            f"{peer.engine.last_applied}"
            + (", paused" if peer.paused_until > self.now else "")
            + ("" if raft.is_admitted else f"; {peer.engine.admission.status(peer.now())['message']}")
        )
