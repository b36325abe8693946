"""Clients of a simulated cluster.

A client retries an update with the same request id until it is acknowledged or permanently rejected. It follows leader
redirects, fails over to another peer after a timeout, and records a history for linearizability checks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

from simulator.cluster import SECRET, SimulatedCluster
from simulator.environment import Violation
from simulator.histories import Operation
from simulator.machine import KeyValueMachine, encode_command
from zmqraft import constants
from zmqraft.constants import ABSENT
from zmqraft.protocol import EntryBatch, Protocols, decode_uint, encode_uint
from zmqraft.protocol.packing import pack_updates

_RETRY_DELAY_S = 0.1
_READ_MAX = 20
#: The random value above which a client sends a batch of updates.
_BATCH_THRESHOLD = 0.8
#: The number of updates in a burst, and the mean seconds between them. Appends then overlap, as under load.
_BURST_LENGTH, _BURST_INTERVAL_S = 30, 0.001


@dataclass(slots=True)
class _Pending:
    """A pending request."""

    message_id: bytes
    frames: list[bytes]
    operation: Operation | None
    #: The acknowledged index, if this is a deliberate duplicate of a completed update.
    known_index: int | None = None
    attempt: int = 0
    #: The recipient of the latest attempt.
    target: str | None = None
    #: For a read: the minimum valid result, which is the highest index acknowledged before the read began.
    acknowledged_until: int = 0
    #: Whether the log had no request ids yet when this request was first sent.
    may_be_rejected: bool = False
    #: The updates in a batched message.
    updates: list[_Pending] = field(default_factory=list)


class SimulatedClient:
    """Generates random updates and reads over one connection, until `stop` is called.

    Args:
        cluster: The cluster to connect to.
        name: A unique endpoint name. Its first five bytes become part of each request id.
        random: The source of all random choices.
        in_flight: The maximum number of concurrent requests.
        think_s: The mean time between requests, in seconds.
        keys: The number of distinct keys in the default commands.
        timeout: Seconds without a response before failing over to another peer.
        reads: The fraction of requests that are ReadIndex requests.
        bursts: The number of bursts of updates. Each one follows an acknowledgment, so that it finds a leader.
        command: Returns the data of the next update. By default, a random `KeyValueMachine` command.

    Attributes:
        history: An `Operation` for every update sent.
        acknowledged: The request id, frames and log index of every acknowledged update.
        reads: The number of completed reads.
        rejected: The number of permanently rejected updates.
        changes: The number of completed membership changes.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        name: str,
        random: Random,
        *,
        in_flight: int = 1,
        think_s: float = 0.05,
        keys: int = 3,
        timeout: float = 0.5,
        reads: float = 0.08,
        bursts: int = 0,
        command: Callable[[Random], bytes] | None = None,
    ) -> None:
        self.name = name
        self.history: list[Operation] = []
        self.acknowledged: list[tuple[bytes, list[bytes], int]] = []
        self.reads = 0
        self.rejected = 0
        self.changes = 0
        self.stopped = False
        self._cluster = cluster
        self._random = random
        self._in_flight = in_flight
        self._think_s = think_s
        self._keys = keys
        self._timeout_s = timeout
        self._reads = reads
        self._bursts = bursts
        self._command = command
        self._pending: dict[bytes, _Pending] = {}
        self._target = random.choice(cluster.ids)
        self._counter = 0
        self._value = 0
        cluster.clients[name] = self._receive
        cluster.call_at(cluster.now + random.random() * think_s, self._next)

    # --- requests -----------------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether no request is pending."""
        return not self._pending

    def stop(self) -> None:
        """Stop generating requests. Pending requests are still retried."""
        self.stopped = True

    def _next(self) -> None:
        if self.stopped:
            return
        if len(self._pending) < self._in_flight:
            self._request()
        delay = self._random.expovariate(1 / self._think_s) if self._think_s else 0.0
        self._cluster.call_at(self._cluster.now + delay, self._next)

    def _request(self) -> None:
        kind = self._random.random()
        if self._random.random() < self._reads:
            self._read_index()
        elif kind < 0.08:
            self._read()
        elif kind < 0.18 and self.acknowledged:
            self._resend_acknowledged()
        elif kind > _BATCH_THRESHOLD:
            self._update_batch()
        else:
            self.update()

    def burst(self, count: int = _BURST_LENGTH) -> None:
        """Send about ``count`` updates without waiting for their responses, unless many are pending."""
        if count > 0 and len(self._pending) < _BURST_LENGTH:
            before = len(self.history)
            self._update_batch(16) if self._random.random() < 0.6 else self.update()
            rest = count - (len(self.history) - before)
            at = self._cluster.now + self._random.expovariate(1 / _BURST_INTERVAL_S)
            self._cluster.call_at(at, lambda: self.burst(rest))

    def update(self) -> bytes:
        """Send a new update, and return its request id."""
        update = self._new_update()
        self._send_new(update)
        return update.message_id

    def _update_batch(self, count_max: int = 4) -> None:
        """Send a batch of new updates in one message."""
        updates = [self._new_update() for _ in range(self._random.randint(2, count_max))]
        packed = pack_updates((update.message_id, update.frames[-1]) for update in updates)
        frames = Protocols.UPDATES.encode_request(constants.UPDATES, SECRET, *packed)
        self._counter += 1
        self._send_new(_Pending(self._new_request_id(), frames, None, updates=updates))

    def _new_update(self) -> _Pending:
        cluster = self._cluster
        self._counter += 1
        request_id = self._new_request_id()
        command, data = self._next_command()
        frames = Protocols.REQUEST_UPDATE.encode_request(constants.REQUEST_UPDATE, SECRET, data)
        operation = Operation(self.name, request_id, command, cluster.now)
        self.history.append(operation)
        return _Pending(request_id, frames, operation)

    def change_members(self, ids: Sequence[str]) -> None:
        """Request a membership change to the peers ``ids``."""
        self._counter += 1
        cluster = self._cluster
        cluster.invariants.uninvited_spares -= {*ids}
        members = [[peer_id, cluster.url_of(peer_id)] for peer_id in ids]
        frames = Protocols.CONFIG_UPDATE.encode_request(constants.CONFIG_UPDATE, SECRET, members)
        self._send_new(_Pending(self._new_request_id(), frames, None))

    def _new_request_id(self) -> bytes:
        """Return a counted id: a batch forms a run, while the single updates of several clients interleave."""
        seconds = int(1_800_000_000 + self._cluster.now)
        return seconds.to_bytes(4, "big") + self.name.encode().rjust(5, b"_")[:5] + self._counter.to_bytes(3, "big")

    def _next_command(self) -> tuple[tuple[Any, ...], bytes]:
        if self._command is not None:
            return (), self._command(self._random)
        key = f"k{self._random.randrange(self._keys)}"
        self._value += 1
        value = f"{self.name}.{self._value}"
        kind = self._random.random()
        if kind < 0.3:
            command: tuple[Any, ...] = ("get", key)
        elif kind < 0.7:
            command = ("put", key, value)
        else:
            command = ("cas", key, self._known_value(key), value)
        return command, encode_command(*command)

    def _known_value(self, key: str) -> object:
        """Return the last value that this client saw, which may still be current."""
        for operation in reversed(self.history):
            if operation.is_done and operation.command[:2] == ("get", key):
                return operation.result
            if operation.is_done and operation.command[:2] == ("put", key):
                return operation.command[2]
        return None

    def _resend_acknowledged(self) -> None:
        """Resend an acknowledged update, like a client that missed the response."""
        request_id, frames, index = self._random.choice(self.acknowledged)
        if request_id not in self._pending:
            self._send_new(_Pending(request_id, frames, None, index))

    def _read(self) -> None:
        self._counter += 1
        last = len(self._cluster.invariants.committed)
        previous = self._random.randrange(last + 1)
        frames = Protocols.REQUEST_ENTRIES.encode_request(constants.REQUEST_ENTRIES, SECRET, previous, _READ_MAX)
        self._send_new(_Pending(encode_uint(self._counter), frames, None))

    def _read_index(self) -> None:
        """Send a ReadIndex request (Raft thesis, §6.4)."""
        self._counter += 1
        frames = Protocols.READ_INDEX.encode_request(constants.READ_INDEX, SECRET)
        pending = _Pending(encode_uint(self._counter), frames, None)
        pending.acknowledged_until = self._cluster.invariants.acknowledged_until
        self._send_new(pending)

    # --- sending and receiving ----------------------------------------------------------------------------------------

    def _send_new(self, pending: _Pending) -> None:
        pending.may_be_rejected = not self._cluster.invariants.indexes
        self._pending[pending.message_id] = pending
        self._send(pending)

    def _send(self, pending: _Pending) -> None:
        pending.target = self._target
        self._cluster.network.send(self.name, self._target, [pending.message_id, *pending.frames])
        self._restart_timer(pending)

    def _restart_timer(self, pending: _Pending) -> None:
        """Restart the timer of a request."""
        pending.attempt += 1
        attempt = pending.attempt

        def on_timeout() -> None:
            if self._pending.get(pending.message_id) is pending and pending.attempt == attempt:
                self._fail_over(None, pending.target)
                self._send(pending)

        self._cluster.call_at(self._cluster.now + self._timeout_s, on_timeout)

    def _fail_over(self, leader_id: str | None, failed_id: str | None) -> None:
        """Switch to the leader if known. Otherwise pick another peer, if ``failed_id`` is still the target."""
        if leader_id in self._cluster.peers:
            self._target = leader_id
        elif self._target == failed_id:
            # With a fixed order, the client could cycle between peers that redirect to each other.
            ids = self._cluster.ids
            self._target = self._random.choice([peer_id for peer_id in ids if peer_id != failed_id] or ids)

    def _receive(self, peer_id: str, frames: list[bytes]) -> None:
        pending = self._pending.get(frames[0])
        if pending is None:
            return
        if pending.frames[0] == constants.REQUEST_ENTRIES:
            self._read_reply(peer_id, pending, frames[1:])
        elif pending.frames[0] == constants.READ_INDEX:
            index, leader_id = Protocols.READ_INDEX.decode_response(frames[1:])
            if index is None:
                self._retry_later(pending, leader_id)
            else:
                del self._pending[pending.message_id]
                self._cluster.invariants.check_read_index(peer_id, index, pending.acknowledged_until)
                self.reads += 1
        elif pending.frames[0] == constants.CONFIG_UPDATE:
            self._change_reply(pending, frames[1:])
        else:
            self._update_reply(peer_id, pending, frames[1:])

    def _retry_later(self, pending: _Pending, leader_id: object) -> None:
        self._fail_over(leader_id if isinstance(leader_id, str) else None, pending.target)
        pending.attempt += 1
        attempt = pending.attempt

        def retry() -> None:
            if self._pending.get(pending.message_id) is pending and pending.attempt == attempt:
                self._send(pending)

        delay = 0.002 if isinstance(leader_id, str) else _RETRY_DELAY_S
        self._cluster.call_at(self._cluster.now + delay, retry)

    def _update_reply(self, peer_id: str, pending: _Pending, reply: list[bytes]) -> None:
        ok, result, _ = Protocols.REQUEST_UPDATE.decode_response(reply)
        if not ok and result is ABSENT and pending.updates:
            del self._pending[pending.message_id]
            for update in pending.updates:
                update.may_be_rejected = pending.may_be_rejected
                self._pending[update.message_id] = update
                self._send(update)
        elif not ok and result is ABSENT:
            # A permanent rejection. It is legitimate if the leader's clock was skewed before its log had any request
            # id, or if the leader installed a snapshot without request ids.
            del self._pending[pending.message_id]
            self.rejected += 1
            if not pending.may_be_rejected and self._cluster.peers[peer_id].log.requests_expired_until <= 1:
                raise Violation(
                    "refused", f"{peer_id} rejects update {pending.message_id.hex()} with a valid timestamp"
                )
        elif not ok:
            self._retry_later(pending, result)
        elif result is ABSENT:
            self._restart_timer(pending)
        else:
            del self._pending[pending.message_id]
            updates = pending.updates or [pending]
            for index, update in enumerate(updates, int(result) - len(updates) + 1):
                self._on_ack(peer_id, update, index)

    def _change_reply(self, pending: _Pending, reply: list[bytes]) -> None:
        status, value = Protocols.CONFIG_UPDATE.decode_response(reply)
        if status == constants.CONFIG_NOT_LEADER:
            self._retry_later(pending, value)
        elif status == constants.CONFIG_ACCEPTED and value is ABSENT:
            self._restart_timer(pending)
        else:
            del self._pending[pending.message_id]
            if status == constants.CONFIG_ACCEPTED:
                self.changes += 1
                self._cluster.invariants.on_change_ack(int(value))

    def _on_ack(self, peer_id: str, pending: _Pending, index: int) -> None:
        cluster = self._cluster
        peer = cluster.peers[peer_id]
        if pending.known_index not in (None, index):
            raise AssertionError(
                f"{pending.message_id.hex()} was at {pending.known_index}, but is now acknowledged at {index}"
            )
        cluster.invariants.on_update_ack(pending.message_id, index)
        if pending.operation is not None:
            result = peer.machine.results.get(index) if isinstance(peer.machine, KeyValueMachine) else None
            pending.operation.finish(cluster.now, index, result)
            self.acknowledged.append((pending.message_id, pending.frames, index))
            if self._bursts and not (self._pending or self.stopped) and self._random.random() < 0.3:
                self._bursts -= 1
                self.burst()

    def _read_reply(self, peer_id: str, pending: _Pending, reply: list[bytes]) -> None:
        status = decode_uint(reply[0])
        if status == constants.ENTRIES_NOT_LEADER:
            self._retry_later(pending, Protocols.REQUEST_ENTRIES.decode_response(reply)[1])
            return
        del self._pending[pending.message_id]
        if status in (constants.ENTRIES_LAST, constants.ENTRIES_MORE):
            # These may not be the requested entries, if an earlier response was lost. Real clients detect that.
            last = decode_uint(reply[2])
            batch = EntryBatch.from_frames(last - len(reply[3:]) + 1, reply[3:])
            self._cluster.invariants.on_read(peer_id, batch)
        self.reads += 1
