"""The compiled commit loop: what it handles itself, and when it returns to the engine."""

from __future__ import annotations

import pytest

from simulator.machine import KeyValueMachine, encode_command
from simulator.peer import SimulatedPeer
from support.apps.exclusive import Appender
from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, append, sync_in_background
from zmqraft import constants
from zmqraft._accel import EXTENSIONS
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.server.engine.clients.requests import ACCEPT_AFTER
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.engine.queues import CommandQueue, ReadQueue

needs_loop = pytest.mark.skipif(not EXTENSIONS, reason="the commit loop is compiled")


class FilePeer(Peer):
    """A peer with files on a simulated disk, which the commit loop needs. It counts the engine's iterations."""

    engine_iterations = 0

    def _open(self) -> None:
        SimulatedPeer._open(self)

    def receive(self, deadline: float) -> None:
        self.engine_iterations += 1
        super().receive(deadline)


def engine_iterations(*peers: Peer) -> int:
    return sum(peer.engine_iterations for peer in peers if isinstance(peer, FilePeer))


def steady_cluster(*, is_exclusive: bool = False) -> tuple[VirtualCluster, Peer, Peer, Peer]:
    """Return an idle cluster and its peers, leader first. They are in the commit loop, if there is one."""
    cluster = VirtualCluster(3, peer_type=FilePeer, is_bootstrapped=False)
    if is_exclusive:
        for peer in cluster.peers.values():
            peer._make_machine = Appender
    cluster.start()
    cluster.leader()
    if not is_exclusive:
        cluster.commit(b"first")
    cluster.run(1.0)
    leader, follower, other = sorted(cluster.peers.values(), key=lambda peer: peer.role != "leader")
    if leader.host.loop is not None:
        cluster.run_until(lambda: all(peer.host.loop.is_active for peer in cluster.peers.values()))
    return cluster, leader, follower, other


@needs_loop
def test_updates_stay_in_the_loop() -> None:
    cluster, *_ = steady_cluster()
    before = cluster.loop_entries
    for number in range(20):
        cluster.commit(b"%d" % number)
    cluster.run(0.1)
    # Each peer may write one entry in an iteration that the engine runs for maintenance.
    assert cluster.loop_entries - before >= 3 * 19
    for peer in cluster.peers.values():
        assert peer.data == [b"first", *(b"%d" % number for number in range(20))]


@needs_loop
def test_calls_stay_in_the_loop() -> None:
    """The test acts as the executor."""
    cluster, leader, *_ = steady_cluster(is_exclusive=True)
    commands = CommandQueue(leader.term, leader.peer_wakeup, 100, 1 << 20)

    def open_commands() -> None:
        leader.running.commands = commands
        commands.propose(0, [b"first"], [], [])

    leader.call_soon(open_commands)
    cluster.run(0.1)
    before, last_index = engine_iterations(leader), leader.log.last_index
    for index in range(last_index + 1, last_index + 21):
        message_id = b"%d" % index
        cluster.request(leader.id, message_id, [constants.OBJECT_CALL, SECRET, b"header", b"body"])
        cluster.run(0.0)
        ((number, _, header, body, _),) = commands.take(0)
        commands.propose(0, [header + body], [], [(number, b"reply")])
        cluster.run(0.0)
        assert message_id not in cluster.client_replies
        cluster.run(0.003)
        assert cluster.client_replies[message_id] == [[b"reply\xcf" + index.to_bytes(8, "big")]]
    assert engine_iterations(leader) - before < 5


def open_reads(cluster: VirtualCluster, leader: Peer) -> ReadQueue:
    """Give the leader a queue for the queries with the header "query". The test acts as the worker."""
    reads = ReadQueue(leader.term, leader.peer_wakeup, (b"query", b"query nothing"), (100, 1 << 20, 1 << 20))
    leader.call_soon(lambda: setattr(leader.running, "reads", reads))
    cluster.run(0.1)
    return reads


def answer_query(cluster: VirtualCluster, leader: Peer, reads: ReadQueue, message_id: bytes) -> None:
    cluster.request(leader.id, message_id, [constants.OBJECT_QUERY, SECRET, b"query", b"body"])
    cluster.run(0.0)
    ((serial, index, *_),) = reads.take()
    assert index == leader.log.last_index
    reads.answer(serial, b"reply")


@needs_loop
def test_queries_stay_in_the_loop() -> None:
    cluster, leader, *_ = steady_cluster(is_exclusive=True)
    reads = open_reads(cluster, leader)
    before = engine_iterations(leader)
    for number in range(20):
        answer_query(cluster, leader, reads, b"%d" % number)
        cluster.run(0.003)
        assert cluster.client_replies[b"%d" % number] == [[b"reply"]]
    assert engine_iterations(leader) - before < 5


def test_quorum_of_a_later_term_confirms_no_query() -> None:
    """Another leader may have committed writes in between."""
    cluster, leader, *_ = steady_cluster(is_exclusive=True)
    reads = open_reads(cluster, leader)
    cluster.partition([leader.id])
    answer_query(cluster, leader, reads, b"stale")
    cluster.run(1.0)
    cluster.heal()
    cluster.run(1.0)
    successor = cluster.leader()
    successor.call_soon(lambda: successor.running.transfer.begin(leader.id, successor.now(), "a test", force=False))
    cluster.run_until(lambda: leader.role == "leader")
    for number in range(3):
        cluster.request(leader.id, b"%d" % number, [constants.READ_INDEX, SECRET])
        cluster.run(0.1)
    assert b"2" in cluster.client_replies
    assert b"stale" not in cluster.client_replies


def test_call_with_a_long_message_id_is_dropped() -> None:
    """Each reply would echo the id, which the limits on unread replies do not count."""
    cluster, leader, *_ = steady_cluster(is_exclusive=True)
    commands = CommandQueue(leader.term, leader.peer_wakeup, 100, 1 << 20)
    leader.call_soon(lambda: setattr(leader.running, "commands", commands))
    cluster.run(0.1)
    for size in (constants.ECHOED_ID_SIZE_MAX, constants.ECHOED_ID_SIZE_MAX + 1):
        cluster.request(leader.id, bytes(size), [constants.OBJECT_CALL, SECRET, b"%d" % size, b""])
        cluster.run(0.0)
    assert [header for _, _, header, _, _ in commands.take(0)] == [b"%d" % constants.ECHOED_ID_SIZE_MAX]
    assert leader.running.dropped["malformed message"] == 1


@needs_loop
@pytest.mark.parametrize(
    "frames",
    [
        Protocols.REQUEST_VOTE.encode_request(constants.REQUEST_VOTE, SECRET, "2", 1, 1, 1),
        Protocols.DISK_NOTICE.encode_request(constants.DISK_NOTICE, SECRET, "2", 0),
        Protocols.CONFIG_UPDATE.encode_request(constants.CONFIG_UPDATE, SECRET, []),
    ],
    ids=["vote", "disk", "members"],
)
def test_leaves_other_messages_to_the_engine(frames: list[bytes]) -> None:
    cluster, leader, follower, _ = steady_cluster()
    for peer in (leader, follower):
        before = engine_iterations(peer)
        peer.deliver("", [b"sender", new_request_id(cluster.wall)[:3], *frames])
        cluster.run(0.0)
        assert engine_iterations(peer) > before


@pytest.mark.parametrize("is_same_leader", [False, True])
def test_persists_new_term_before_reply(is_same_leader: bool) -> None:
    """The heartbeat differs from those that the loop handles in little more than its term."""
    cluster, leader, follower, other = steady_cluster()
    sender, term = leader if is_same_leader else other, follower.term + 1
    heartbeat = append(term, follower.log.last_index, term - 1, 0, leader=sender.id)
    cluster.inject(follower.id, 1, heartbeat, cluster.identity(sender.id, follower.id))
    cluster.run(0.0)
    assert follower.persistence.current_term == term


def test_rejected_message_can_depose_leader() -> None:
    """The sender has a much higher term."""
    cluster, leader, follower, _ = steady_cluster()
    term = constants.INITIAL_TERM_LIMIT + 1
    cluster.inject(leader.id, 1, append(term, 0, 0, 0, leader=follower.id))
    cluster.run(0.0)
    assert (leader.role, leader.term, leader.persistence.current_term) == ("follower", term - 1, term - 1)
    cluster.inject(leader.id, 2, append(2 * term, 0, 0, 0, leader=follower.id))
    cluster.run(0.0)
    assert leader.term == term - 1 + constants.TERM_STEP_MAX


def test_heartbeat_timers_realign() -> None:
    """Each distinct heartbeat time costs the leader a wakeup."""
    cluster, leader, follower, _ = steady_cluster()
    progress = leader.running.raft.progress

    def delay() -> None:
        progress[follower.id].heartbeat_at += 0.03

    leader.call_soon(delay)
    cluster.run(0.3)
    assert len({each.heartbeat_at for each in progress.values()}) == 1


@needs_loop
def test_heartbeats_need_few_iterations_of_the_engine() -> None:
    cluster, *peers = steady_cluster()
    term, before = peers[0].term, [engine_iterations(peer) for peer in peers]
    cluster.run(10.0)
    assert (cluster.leaders, peers[0].term) == ([peers[0]], term)
    for peer, count in zip(peers, before, strict=True):
        # About two per second, for maintenance. They also prove that the peer's Python code still runs.
        assert 15 <= engine_iterations(peer) - count < 35


def test_accepts_slow_update_in_time_after_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the engine sends "accepted", and it runs rarely in an idle peer."""
    sync_in_background(monkeypatch, 0.002)
    cluster, leader, *_ = steady_cluster()
    sync_in_background(monkeypatch, 1.2 * ACCEPT_AFTER)
    cluster.run_until(lambda: leader.host.idle_at > cluster.now + 2 * ACCEPT_AFTER)
    request_id = cluster.update(leader.id, b"data")
    cluster.run(1.1 * ACCEPT_AFTER)
    assert cluster.client_replies[request_id] == [Protocols.REQUEST_UPDATE.encode_response(True)]


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_unknown_extension_gets_an_error(is_exclusive: bool) -> None:
    cluster, *peers = steady_cluster(is_exclusive=is_exclusive)
    for peer in peers:
        for message_type in (b"zmqraft.later", b"zmqraft.updates2", b"replicated.call2"):
            message_id = new_request_id()
            cluster.request(peer.id, message_id, [message_type, SECRET, b"header", b"body"])
            cluster.run(0.05)
            assert [reply[0] for reply in cluster.client_replies[message_id]] == [constants.UNSUPPORTED]


def test_peer_ignores_the_error_for_its_notice() -> None:
    """The leader plays a later version, with a notice that its follower does not know."""
    cluster, leader, follower, _ = steady_cluster()
    term, actions = leader.running.raft.current_term, list[LinkAction]()
    leader.running.outbound.notify(actions, follower.id, [b"zmqraft.later", SECRET])
    leader.send(actions)
    cluster.run(1.0)
    assert follower.running.dropped["unsupported request"] == 1
    assert leader.running.dropped["unsupported by a peer"] == 1
    assert (leader.running.raft.is_leader, leader.running.raft.current_term) == (True, term)


class DurableMachine(KeyValueMachine):
    """A state machine that keeps its state across restarts, if the peer gets the same instance."""

    @property
    def last_applied(self) -> int:
        return self.index


def restarted_after_change() -> tuple[VirtualCluster, Peer]:
    """Return a follower that has restarted with a state machine whose state is newer than a membership change."""
    cluster = VirtualCluster(4, peer_type=FilePeer, is_bootstrapped=False)
    for peer in cluster.peers.values():
        machine = DurableMachine()
        peer._make_machine = lambda machine=machine: machine
    cluster.start()
    leader = cluster.leader()
    follower, other, removed = (peer for peer in cluster.peers.values() if peer is not leader)
    cluster.change([leader.id, follower.id, other.id])
    removed.stop()
    cluster.commit(encode_command("put", "key", 0))
    cluster.run(1.0)
    follower.stop()
    cluster.start(follower.id)
    cluster.run(1.0)
    return cluster, follower


@pytest.mark.parametrize("has_writes", [False, True], ids=["idle", "writing"])
def test_snapshots_after_a_restart_have_the_current_members(has_writes: bool) -> None:
    cluster, follower = restarted_after_change()
    for number in range(2):
        if has_writes:
            cluster.commit(encode_command("put", "key", number))
            cluster.run(0.1)
        job = follower.host.compactor.request(force=True, install=False, rewrite=True)
        follower.wake()
        cluster.run_until(job.done, 2.0)
        assert follower.log.snapshot.index == job.result()
        assert follower.log.snapshot.context.peers == cluster.leader().running.raft.configuration.to_value()


@needs_loop
def test_loop_starts_after_a_restart_without_a_further_commit() -> None:
    _, follower = restarted_after_change()
    assert follower.host.loop.is_active
