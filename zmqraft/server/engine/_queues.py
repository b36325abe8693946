"""The queues between the peer's thread and the threads that run application code. Fallback for queues.pyx.

The engine and the commit loop use the same queues, so neither has to hand their contents to the other. In the compiled
module, the peer's side needs no GIL. Import these classes from `zmqraft.server.engine.queues`.

In a `CommandQueue`, a request is *waiting*, then *taken* by the executor, then *proposed* together with its reply, and
then *accepted* into the log. Its reply is released when that entry is committed. Requests pass each stage in order.

A proposal builds on all earlier ones. So if the log refuses one, a new *generation* begins: the proposals of the old
executor are discarded, and the next executor takes their requests again.

A `ReadQueue` implements ReadIndex (Raft thesis, §6.4). On arrival, a read is stamped with a read number, which only
later appends carry, and with the commit index. A worker answers it from a state that includes that index, while the
appends are in flight. The reply is released once a quorum has acknowledged that number.

In both queues, a request from the leader's own process has an empty identity, and None as its key.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from zmqraft.protocol import EntryBatch

#: The bytes that each job adds to `ApplyQueue.size`, so that the size also limits their number.
_JOB_SIZE = 256
#: The bytes that each byte of a request's header adds to its size. A header grows with the number of calls, so the size
#: limit also keeps a backlog of simple calls to about a second. Callers would give up on a much longer one.
_HEADER_WEIGHT = 100
#: The most bytes that this weighting adds to the size of one request.
_HEADER_SIZE_MAX = 512 * 1024
#: Requests above this size cannot use the last quarter of the size limit, so that a bulk load does not starve lease
#: renewals.
_SMALL_SIZE = 32 * 1024
#: The room that a `CommandQueue` keeps for the requests of its own process, which are never retransmitted.
_LOCAL_COUNT_MAX = 1024


class Wakeup:
    """A flag that any thread can set, and that one thread waits for, either with `wait` or by polling `fileno`.

    Args:
        callback: If given, `set` only calls this. The simulator has no threads to wake.
    """

    def __init__(self, callback: Callable[[], object] | None = None) -> None:
        self._callback = callback
        # Reentrant, because a signal handler may close the peer.
        self._lock = threading.RLock()
        # Held while the flag is not set.
        self._bell = threading.Lock()
        self._bell.acquire()
        self._pipe: tuple[int, int] | None = None

    def set(self) -> None:
        """End the current or the next wait."""
        if self._callback is not None:
            self._callback()
        elif self._pipe is None:
            # An application's thread gets here, so take no lock: a signal handler may wait for another thread's call.
            with contextlib.suppress(RuntimeError):  # already set
                self._bell.release()
        else:
            with self._lock:
                # Write first, so that a KeyboardInterrupt cannot leave the flag set and the pipe empty.
                if self._pipe is not None and self._bell.locked():  # type: ignore[redundant-expr]
                    os.write(self._pipe[1], b"\0")
                    with contextlib.suppress(RuntimeError):  # set by a signal handler
                        self._bell.release()

    def wait(self, timeout: float) -> None:
        """Wait for the flag for at most ``timeout`` seconds, and clear it."""
        self._bell.acquire(timeout=min(max(timeout, 0), threading.TIMEOUT_MAX))

    def fileno(self) -> int:
        """Return a descriptor that is readable while the flag is set. The first call must precede any `set`."""
        if self._pipe is None:
            self._pipe = os.pipe()
            os.set_blocking(self._pipe[0], False)
        return self._pipe[0]

    def clear(self) -> None:
        """Clear the flag after `fileno` has become readable."""
        with self._lock, contextlib.suppress(BlockingIOError):
            self._bell.acquire(blocking=False)
            if self._pipe is not None:
                os.read(self._pipe[0], 16)  # A forked child may have written to the pipe, too.

    def close(self) -> None:
        """Close the descriptor. `set` may still be called."""
        with self._lock:
            pipe = self._pipe
            self._pipe = None
        for descriptor in pipe or ():
            os.close(descriptor)


class ApplyQueue:
    """The work of the applier thread: committed entries, and functions that must run between them.

    Args:
        applied_index: The last index that the state machine has applied.
        applier: Set when there is a new job.
        peer: Set when a job is finished.
    """

    def __init__(self, applied_index: int, applier: Wakeup, peer: Wakeup) -> None:
        #: The index of the latest `finish`.
        self.applied_index = applied_index
        #: The approximate bytes of the unfinished jobs.
        self.size = 0
        self._applier = applier
        self._peer = peer
        self._lock = threading.Lock()
        self._jobs: deque[EntryBatch | Callable[[], object]] = deque()
        self._taken_size = 0

    def put(self, job: EntryBatch | Callable[[], object]) -> None:
        """Add a job. Entries must follow those that were added before, unless a function comes in between."""
        with self._lock:
            self._jobs.append(job)
            self.size += _JOB_SIZE + (job.size if isinstance(job, EntryBatch) else 0)
        self._applier.set()

    def take(self, size_max: int) -> EntryBatch | Callable[[], object] | None:
        """Return the next job, or None. Consecutive batches are joined, up to ``size_max`` bytes."""
        jobs = self._jobs
        if not jobs:
            return None
        if not isinstance(first := jobs.popleft(), EntryBatch):
            self._taken_size += _JOB_SIZE
            return first
        batches = [first]
        size = first.size
        while jobs and isinstance(batch := jobs[0], EntryBatch) and size + batch.size <= size_max:
            batches.append(batch)
            size += batch.size
            jobs.popleft()
        self._taken_size += size + _JOB_SIZE * len(batches)
        return EntryBatch.join(batches)

    def finish(self, applied_index: int) -> None:
        """Report that the jobs from `take` are done, and that the state machine is at ``applied_index``."""
        with self._lock:
            self.size -= self._taken_size
            self.applied_index = applied_index
            self._taken_size = 0
        self._peer.set()


@dataclass(slots=True)
class _QueuedCall:
    """A request in a `CommandQueue` or a `ReadQueue`."""

    #: The identity of the connection, and the message id.
    route: tuple[bytes, bytes]
    key: bytes
    header: bytes
    body: bytes
    received_at: float
    size: int
    reply: bytes | None = None
    #: For a command, the last index of its proposal once the log has accepted that. For a read, its read index.
    index: int = 0
    #: For a read, its read number once it is stamped.
    number: int = 0
    #: Whether this read is a refresh, whose reply ends with room for the read index.
    is_refresh: bool = False

    @property
    def is_local(self) -> bool:
        identity, _ = self.route
        return not identity

    @property
    def request(self) -> tuple[bytes | None, bytes, bytes, float]:
        key = None if self.is_local else self.key
        return key, self.header, self.body, self.received_at


def _weight_of(message_id: bytes, header: bytes, body: bytes) -> int:
    return len(message_id) + len(header) + len(body) + min(_HEADER_WEIGHT * len(header), _HEADER_SIZE_MAX)


def _limit_for(size: int, size_max: int) -> int:
    if size > _SMALL_SIZE:
        return size_max - size_max // 4
    return size_max


class CommandQueue:
    """The requests for the executor of an exclusive state machine during one term, and its proposals.

    Args:
        term: The leader's term.
        peer: Set when there is a new proposal.
        count_max: The limit for the number of requests.
        size_max: The limit for their size in bytes.
    """

    def __init__(self, term: int, peer: Wakeup, count_max: int, size_max: int) -> None:
        self.term = term
        self.generation = 0
        #: Set when there is a new request. Only the peer's thread may assign it.
        self.executor: Wakeup | None = None
        self._peer = peer
        self._count_max = count_max
        self._size_max = size_max
        self._lock = threading.Lock()
        # By number, in ascending order. The executor has taken those below `_taken`.
        self._calls: dict[int, _QueuedCall] = {}
        self._routes: set[tuple[bytes, bytes]] = set()
        self._size = 0
        self._taken = 0
        self._next_number = 0
        # The payloads, the member ids and the request numbers of each proposal.
        self._proposals: deque[tuple[list[bytes], list[bytes], list[int]]] = deque()
        self._indexes: list[int] = []
        # The local requests that have no number yet. Their threads take no lock, because a signal may interrupt them.
        self._local: deque[_QueuedCall] = deque()

    # --- the peer's thread --------------------------------------------------------------------------------------------

    def add(self, identity: bytes, message_id: bytes, key: bytes, header: bytes, body: bytes, now: float) -> str | None:
        """Add a request from a connection with this ``key``, or return why it must be dropped."""
        route = (identity, message_id)
        size = _weight_of(message_id, header, body)
        with self._lock:
            self._number_local()
            if route in self._routes:
                return "retransmitted call"
            if self._span >= self._count_max or self._size >= _limit_for(size, self._size_max):
                return "too many pending calls"
            self._append(_QueuedCall(route, key, header, body, now, size))
        if self.executor is not None:
            self.executor.set()
        return None

    def add_local(self, message_id: bytes, now: float) -> bool:
        """Add a request of this process, and return whether there was room. Any thread may call this.

        Its body is the message id, and its reply is never released.
        """
        if len(self._calls) + len(self._local) >= self._count_max + _LOCAL_COUNT_MAX:
            return False
        self._local.append(_QueuedCall((b"", message_id), b"", b"", message_id, now, 0))
        if (executor := self.executor) is not None:
            executor.set()
        return True

    @property
    def _span(self) -> int:
        return self._next_number - next(iter(self._calls), self._next_number)

    def _append(self, call: _QueuedCall) -> None:
        self._calls[self._next_number] = call
        self._routes.add(call.route)
        self._size += call.size
        self._next_number += 1

    def _number_local(self) -> None:
        while self._local:
            self._append(self._local.popleft())

    def next_proposal(self) -> tuple[list[bytes], list[bytes]] | None:
        """Return the payloads and member ids of the oldest proposal, or None. Then call `accept` or `refuse`."""
        if not self._proposals:
            return None
        payloads, member_ids, _ = self._proposals[0]
        return payloads, member_ids

    def accept(self, index: int) -> None:
        """Record that the oldest proposal ends at ``index`` in the log."""
        with self._lock:
            _, _, numbers = self._proposals.popleft()
            for number in numbers:
                if (call := self._calls.get(number)) is not None:
                    call.index = index
            self._indexes.append(index)

    def refuse(self) -> None:
        """Discard all proposals that are not accepted, and begin a new generation."""
        with self._lock:
            self.generation += 1
            self._proposals.clear()
            self._taken = next((number for number, call in self._calls.items() if not call.index), self._next_number)

    def release(self, commit_index: int) -> list[list[bytes]]:
        """Remove the committed requests, and return their replies. The index is appended as a MessagePack uint64."""
        replies = []
        with self._lock:
            while self._calls:
                number = next(iter(self._calls))
                if not 0 < self._calls[number].index <= commit_index:
                    break
                call = self._remove(number)
                if not call.is_local:
                    replies.append([*call.route, (call.reply or b"") + b"\xcf" + call.index.to_bytes(8, "big")])
        return replies

    def withdraw(self, *, keeps_accepted: bool) -> list[tuple[bytes, bytes]]:
        """After `refuse`, remove requests without replying, and return their identities and message ids."""
        with self._lock:
            self._number_local()
            numbers = [number for number, call in self._calls.items() if not (keeps_accepted and call.index)]
            return [self._remove(number).route for number in numbers]

    def _remove(self, number: int) -> _QueuedCall:
        call = self._calls.pop(number)
        self._routes.remove(call.route)
        self._size -= call.size
        return call

    # --- other threads ------------------------------------------------------------------------------------------------

    def take(self, generation: int) -> list[tuple[int, bytes | None, bytes, bytes, float]]:
        """Return the waiting requests as (number, key, header, body, time of arrival); none to an old generation."""
        with self._lock:
            if generation != self.generation:
                return []
            self._number_local()
            numbers = range(self._taken, self._next_number)
            self._taken = self._next_number
            return [(number, *self._calls[number].request) for number in numbers if number in self._calls]

    def discard(self, number: int) -> None:
        """Remove a taken request that gets no reply."""
        with self._lock:
            if number in self._calls:
                self._remove(number)

    def propose(
        self, generation: int, payloads: list[bytes], member_ids: list[bytes], replies: Sequence[tuple[int, bytes]]
    ) -> bool:
        """Queue entries for the log. Return False if the generation has ended.

        Args:
            generation: That of the executor.
            payloads: The data of consecutive entries.
            member_ids: The members that must be notified of the commit at once, in UTF-8.
            replies: For the oldest taken requests, their numbers and their replies without the index.
        """
        with self._lock:
            if generation != self.generation:
                return False
            for number, reply in replies:
                if (call := self._calls.get(number)) is not None:
                    call.reply = reply
            self._proposals.append((payloads, member_ids, [number for number, _ in replies]))
        self._peer.set()
        return True

    def take_indexes(self) -> list[int]:
        """Return the last index of each proposal that was accepted since the previous call."""
        with self._lock:
            indexes = self._indexes
            self._indexes = []
        return indexes


class ReadQueue:
    """The linearizable reads of a state machine during one term, from their arrival until their replies.

    Args:
        term: The leader's term. One of its entries must be committed.
        peer: Set when there is a new reply, or a read to stamp.
        headers: The start of the header of every query, and the whole header of a refresh.
        limits: For each key, the number of reads and their bytes. Then the bytes of replies at which `is_full` is set.
            All keys together may have twice as much as one.
    """

    def __init__(self, term: int, peer: Wakeup, headers: tuple[bytes, bytes], limits: tuple[int, int, int]) -> None:
        self.term = term
        #: Set when there is a new query, or room for more replies. Assign it before any other use.
        self.worker: Wakeup | None = None
        #: Called in the peer's thread with the message id and the reply of a local read. Assign it before any
        #: other use.
        self.on_local_reply: Callable[[bytes, bytes], None] | None = None
        self._peer = peer
        self._query_start, self._refresh_header = headers
        self._count_max, self._size_max, self._unsent_size_max = limits
        self._refresh_reply: bytes | None = None
        self._lock = threading.Lock()
        # By serial number, in ascending order. The worker has seen those up to `_taken`.
        self._reads: dict[int, _QueuedCall] = {}
        self._serial = 0
        self._taken = 0
        self._unsent_size = 0
        self._has_unstamped = False
        # The local reads that are not in `_reads` yet. Their threads take no lock, because a signal may interrupt them.
        self._local: deque[_QueuedCall] = deque()

    # --- the peer's thread --------------------------------------------------------------------------------------------

    def answer_refreshes(self, reply: bytes) -> None:
        """From now on, answer each refresh without the worker: with this reply, followed by the read index."""
        self._refresh_reply = reply + b"\xcf" + bytes(8)

    def accepts(self, header: bytes) -> bool:
        """Return whether a request with this header belongs here."""
        return header.startswith(self._query_start)

    def add(self, request: Sequence[bytes], number: int, index: int, now: float) -> str | None:
        """Add a read with its read number and index, or return why it must be dropped.

        ``request`` has the identity, message id, key, header and body.
        """
        read = self._new_read(request, number, index, now)
        with self._lock:
            self._number_local()
            others = [*self._reads.values()]
            own = [each for each in others if each.key == read.key]
            if any(each.route == read.route for each in own):
                return "retransmitted call"
            count = max(len(own), len(others) // 2)
            used = max(sum(each.size for each in own), sum(each.size for each in others) // 2)
            if count >= self._count_max or used >= _limit_for(read.size, self._size_max):
                return "too many pending calls"
            self._append(read)
        if not read.is_refresh and self.worker is not None:
            self.worker.set()
        return None

    def add_local(self, message_id: bytes, header: bytes, body: bytes, now: float) -> None:
        """Add a read of this process, which the peer's thread then stamps. Any thread may call this."""
        self._local.append(self._new_read((b"", message_id, b"", header, body), 0, 0, now))
        self._peer.set()

    def _new_read(self, request: Sequence[bytes], number: int, index: int, now: float) -> _QueuedCall:
        identity, message_id, key, header, body = request
        size = _weight_of(message_id, header, body)
        reply = self._refresh_reply if (header, body) == (self._refresh_header, b"") else None
        return _QueuedCall(
            (identity, message_id), key, header, body, now, size, reply, index, number, reply is not None
        )

    def _append(self, read: _QueuedCall) -> None:
        self._serial += 1
        self._reads[self._serial] = read
        self._unsent_size += len(read.reply or b"")

    def _number_local(self) -> None:
        while self._local:
            self._has_unstamped = True
            self._append(self._local.popleft())

    @property
    def has_unstamped(self) -> bool:
        """Whether `stamp` is due."""
        return bool(self._local) or self._has_unstamped

    def stamp(self, number: int, index: int) -> None:
        """Give the new local reads their read number and index."""
        with self._lock:
            self._number_local()
            reads = [read for read in self._reads.values() if not read.number]
            self._has_unstamped = False
            for read in reads:
                read.number = number
                read.index = index
        if not all(read.is_refresh for read in reads) and self.worker is not None:
            self.worker.set()

    def release(self, confirmed: int) -> list[list[bytes]]:
        """Remove the answered reads up to a read number that a quorum has confirmed, and return their replies."""
        replies = []
        was_full = self.is_full
        with self._lock:
            if not self._unsent_size:
                return []
            for serial, read in [*self._reads.items()]:
                if read.reply is not None and 0 < read.number <= confirmed:
                    del self._reads[serial]
                    self._unsent_size -= len(read.reply)
                    reply = read.reply[:-8] + read.index.to_bytes(8, "big") if read.is_refresh else read.reply
                    replies.append([*read.route, reply])
        if was_full and replies and self.worker is not None:
            self.worker.set()
        return replies

    def withdraw(self) -> list[tuple[bytes, bytes]]:
        """Remove all reads without replying, and return their identities and message ids."""
        with self._lock:
            self._number_local()
            reads = self._reads
            self._reads = {}
            self._unsent_size = 0
        return [read.route for read in reads.values()]

    # --- the worker ---------------------------------------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        """Whether the worker must wait until replies are released."""
        with self._lock:
            self._number_local()
            return self._unsent_size >= self._unsent_size_max

    def take(self) -> list[tuple[int, int, bytes | None, bytes, bytes, float]]:
        """Return the new queries as (serial number, read index, key, header, body, time of arrival).

        They are taken in order of arrival, so those behind a local query wait for its stamp.
        """
        queries = []
        with self._lock:
            for serial in range(self._taken + 1, self._serial + 1):
                if (read := self._reads.get(serial)) is not None and not read.is_refresh:
                    if not read.number:
                        break
                    queries.append((serial, read.index, *read.request))
                self._taken = serial
        return queries

    def answer(self, serial: int, reply: bytes | None) -> None:
        """Give a taken query its reply, or with None, remove it."""
        with self._lock:
            if (read := self._reads.get(serial)) is None or read.reply is not None:
                return
            if reply is None:
                del self._reads[serial]
                return
            read.reply = reply
            self._unsent_size += len(reply)
        self._peer.set()
