"""Checks that a recovered cluster comes to rest once its clients stop.

A busy loop or a leaked counter breaks no safety rule. But the loop takes a core, and the counter eventually reaches its
limit, after which the peer refuses requests.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence, Sized
from operator import attrgetter
from typing import Final

from simulator.calls import CallingClient
from simulator.cluster import SimulatedCluster
from simulator.environment import Violation
from simulator.peer import SimulatedPeer
from zmqraft.replicated.agent.member import Member
from zmqraft.server.runtime.adapter import MachineAdapter

#: How long all peers must be idle, in virtual seconds.
_WINDOW_S: Final = 0.5
#: The number of windows in which the remaining work must finish or expire.
_WINDOWS_MAX: Final = 30
#: The number of steps in which it must do so. A busy loop would take long to simulate through all windows.
_WORK_MAX: Final = 5000
#: The iterations per window and peer of the cluster that heartbeats and polls can cause.
_ITERATIONS_MAX: Final = 30

#: The counters and queues of pending work, as attribute paths from a host.
_HOST_COUNTERS: Final = (
    "apply_queue.size",
    "engine.clients._held",
    "engine.clients._held_size",
    "engine.clients._reads",
    "engine.clients._waiting",
    "engine.clients._waiting.size",
    "engine.clients.config_updates._waiting",
    "engine.clients.streams._paused",
    "engine.clients.unapplied_batches",
    "engine.unread._sent_size",
    "engine.unread.pending_size",
    "engine.writer.unsynced_size",
    "local_updates.pending",
    "local_updates.queries",
    "local_updates.submissions._pending",
    "local_updates.waiters",
)
_ADAPTER_COUNTERS: Final = ("machine._message_count", "machine._message_size")
_MEMBER_COUNTERS: Final = ("machine._held", "machine._held_size")
_OBJECT_LEADER_COUNTERS: Final = (
    "machine._leader.reads._confirmed",
    "machine._leader.reads._watches._outbox_size",
    "machine._leader.writes._appended",
    "machine._leader.writes._proposed",
)
#: The same, from a client.
_CLIENT_COUNTERS: Final = ("_applies.queued", "_session._order.sent", "_session._order.unsent", "_session._requests")


def check_idleness(cluster: SimulatedCluster, clients: Sequence[CallingClient] = ()) -> None:
    """Run the cluster until no work is pending, and all peers have been idle for a while.

    Raises:
        Violation: That does not happen in time.
    """
    total = 0
    for _ in range(_WINDOWS_MAX):
        work = _run_window(cluster)
        pending = _pending_work(cluster, clients)
        if not work and not pending:
            return
        total += sum(work.values())
        if total > _WORK_MAX:
            break
    if work:
        raise Violation("idle work", f"in {_WINDOW_S} s without requests: {work}")
    raise Violation("pending work", f"these do not return to zero: {pending}")


def _run_window(cluster: SimulatedCluster) -> dict[str, int]:
    """Run the cluster for one window, and return the work that goes beyond heartbeats and polls."""
    allowed = _work_so_far(cluster)
    for peer_id in cluster.peers:
        allowed[f"iterations of {peer_id}"] += _ITERATIONS_MAX * len(cluster.peers)
    cluster.run(_WINDOW_S)
    return dict(_work_so_far(cluster) - allowed)


def _work_so_far(cluster: SimulatedCluster) -> Counter[str]:
    work: Counter[str] = Counter()
    for peer in cluster.alive:
        work[f"disk changes of {peer.id}"] = peer.disk.changes
        for kind, count in peer.work.items():
            work[f"{kind} of {peer.id}"] = count
    return work


def _pending_work(cluster: SimulatedCluster, clients: Sequence[CallingClient]) -> dict[str, int]:
    counts = {f"{name} of {peer.id}": count for peer in cluster.alive for name, count in _peer_counters(peer)}
    counts |= {f"{name} of {client.name}": count for client in clients for name, count in _client_counters(client)}
    return {name: count for name, count in counts.items() if count}


def _peer_counters(peer: SimulatedPeer) -> Iterator[tuple[str, int]]:
    host = peer.host
    # The commit loop keeps its own copies of the counters until it is left.
    if host.loop is not None:
        host.loop.leave()
    # This forgets the applied batches, as the engine does in each iteration. The loop forgets only its copies of them.
    host.engine.clients.next_deadline()
    yield from _read(host, _HOST_COUNTERS)
    if isinstance(host.machine, MachineAdapter):
        yield from _read(host, _ADAPTER_COUNTERS)
    if not isinstance(host.machine, Member):
        return
    yield from _read(host, _MEMBER_COUNTERS)
    leader = host.machine._leader
    if leader is None:
        return
    yield from _read(host, _OBJECT_LEADER_COUNTERS)
    executor = leader.writes.executor
    if executor is None:
        yield "executor restarts", 1
    else:
        yield "executor's inbox", len(executor.inbox)
    yield "unsent read results", leader._read_worker._built_size - leader._read_worker._taken_size
    # Watches and workers always have a long poll pending.
    reads = leader.reads._reads
    yield "size of finished reads", reads._size - sum(request.size for request in reads.requests.values())


def _client_counters(client: CallingClient) -> Iterator[tuple[str, int]]:
    yield from _read(client, _CLIENT_COUNTERS)
    limit = client._applies._requester.limit
    yield "requests in flight", limit._taken_count - limit._released_count
    yield "bytes in flight", limit._taken_size - limit._released_size


def _read(root: object, paths: Sequence[str]) -> Iterator[tuple[str, int]]:
    for path in paths:
        value = attrgetter(path)(root)
        yield path, len(value) if isinstance(value, Sized) else value
