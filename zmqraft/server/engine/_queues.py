"""The queues between the peer's thread and the threads that run application code. Fallback for queues.pyx.

The peer's thread runs either the engine or, in a steady cluster, the compiled commit loop. Both use the same queues, so
nothing has to be handed over when they switch. In the compiled module, the peer's side needs no GIL. Import these
classes from `zmqraft.server.engine.queues`.

A `CommandQueue` connects the peer's thread to the *executor*: the thread of a state machine that runs commands on the
leader, and turns them into log entries. A request is *waiting*, then *taken* by the executor, then *proposed* together
with its reply, and then *accepted* into the log. Its reply is *released* for sending when that entry is committed.
Requests pass each stage in order.

A proposal builds on all earlier ones. So if the log refuses one, a new *generation* begins: the proposals of the old
executor are discarded, and the next executor takes their requests again.

A `ReadQueue` implements ReadIndex (Raft thesis, §6.4). On arrival, a read is *stamped* with two values: its *read
index*, which is the current commit index, and its *read number* (see `Raft.begin_read`). A worker thread answers the
read from a state that includes the read index. Meanwhile, the leader confirms its leadership. The reply is released
once a quorum has acknowledged the read number. A read is either a *query*, which the worker runs, or a *refresh*, which
only asks for the read index.

In both queues, a request has the socket identity and the public key of its connection. A *local* request, which comes
from the leader's own process, has an empty identity, and None as its key.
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
#: Each byte of a request's header counts as this many extra bytes toward the size limit of a queue. A header grows with
#: the number of calls in the request, so the size limit also keeps a backlog of simple calls to about a second of work.
#: Callers would time out on a much longer backlog.
_HEADER_WEIGHT = 100
#: The most bytes that this weighting adds to the size of one request.
_HEADER_SIZE_MAX = 512 * 1024
#: Requests above this size cannot use the last quarter of the size limit, so that a bulk load does not starve lease
#: renewals.
_SMALL_SIZE = 32 * 1024
#: The number of extra places that a `CommandQueue` has for local requests, which are not retransmitted if dropped.
_LOCAL_COUNT_MAX = 1024
#: The first byte of a MessagePack uint64. The value follows in 8 bytes, big-endian.
_UINT64_MARKER = b"\xcf"


class Wakeup:
    """A flag that any thread can set, and that one thread waits for, either with `wait` or by polling `fileno`.

    Args:
        callback: If given, `set` only calls this. The simulator has no threads to wake.
    """

    def __init__(self, callback: Callable[[], object] | None = None) -> None:
        self._callback = callback
        # Reentrant, because a signal handler may close the peer.
        self._lock = threading.RLock()
        # This lock is the flag: it is locked while the flag is clear, and unlocked while the flag is set.
        self._flag = threading.Lock()
        self._flag.acquire()
        # The (read end, write end) of the pipe, once `fileno` has created it.
        self._pipe: tuple[int, int] | None = None

    def set(self) -> None:
        """End the current or the next wait."""
        if self._callback is not None:
            self._callback()
        elif self._pipe is None:
            # Take no lock here. Application threads run this code, and a signal handler could interrupt one that holds
            # the lock, and then wait for another thread that needs it.
            with contextlib.suppress(RuntimeError):  # already set
                self._flag.release()
        else:
            with self._lock:
                # Write to the pipe before setting the flag, so that a KeyboardInterrupt cannot leave the flag set while
                # the pipe is empty.
                if self._pipe is not None and self._flag.locked():  # type: ignore[redundant-expr]
                    os.write(self._pipe[1], b"\0")
                    with contextlib.suppress(RuntimeError):  # set by a signal handler
                        self._flag.release()

    def wait(self, timeout: float) -> None:
        """Wait for the flag for at most ``timeout`` seconds, and clear it."""
        self._flag.acquire(timeout=min(max(timeout, 0), threading.TIMEOUT_MAX))

    def fileno(self) -> int:
        """Return a descriptor that is readable while the flag is set. The first call must precede any `set`."""
        if self._pipe is None:
            self._pipe = os.pipe()
            os.set_blocking(self._pipe[0], False)
        return self._pipe[0]

    def clear(self) -> None:
        """Clear the flag after `fileno` has become readable."""
        with self._lock, contextlib.suppress(BlockingIOError):
            self._flag.acquire(blocking=False)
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
        #: The last index that the state machine has applied, as reported to `finish`.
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
        first = jobs.popleft()
        if not isinstance(first, EntryBatch):
            self._taken_size += _JOB_SIZE
            return first
        batches = [first]
        size = first.size
        while jobs:
            batch = jobs[0]
            if not isinstance(batch, EntryBatch) or size + batch.size > size_max:
                break
            batches.append(batch)
            size += batch.size
            jobs.popleft()
        self._taken_size += size + _JOB_SIZE * len(batches)
        return EntryBatch.join(batches)

    def finish(self, applied_index: int, wakes_peer: bool = True) -> None:
        """Report that the jobs from `take` are done, and that the state machine is at ``applied_index``."""
        with self._lock:
            self.size -= self._taken_size
            self.applied_index = applied_index
            self._taken_size = 0
        if wakes_peer:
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
    #: For a command: the last index of its proposal, or 0 until the log accepts that. For a read: its read index.
    index: int = 0
    #: For a read: its read number, or 0 until it is stamped.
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
    """Return the bytes that a request counts toward the size limit of a queue; see `_HEADER_WEIGHT`."""
    return len(message_id) + len(header) + len(body) + min(_HEADER_WEIGHT * len(header), _HEADER_SIZE_MAX)


def _limit_for(size: int, size_max: int) -> int:
    """Return the queue size at which requests of ``size`` bytes are refused; see `_SMALL_SIZE`."""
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
        # The requests by number, in ascending order. The executor has taken those with numbers below `_taken`.
        self._calls: dict[int, _QueuedCall] = {}
        self._routes: set[tuple[bytes, bytes]] = set()
        self._size = 0
        self._taken = 0
        self._next_number = 0
        # The payloads, the member ids and the request numbers of each proposal.
        self._proposals: deque[tuple[list[bytes], list[bytes], list[int]]] = deque()
        # The results for the next `take_indexes`.
        self._indexes: list[int] = []
        # The local requests that have no number yet. Application threads append to this deque without taking the lock,
        # because a signal handler could interrupt them while they hold it.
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
        call = _QueuedCall(route=(b"", message_id), key=b"", header=b"", body=message_id, received_at=now, size=0)
        self._local.append(call)
        if (executor := self.executor) is not None:
            executor.set()
        return True

    @property
    def _span(self) -> int:
        """The number of requests since the oldest one in the queue, including those that were removed since."""
        oldest_number = next(iter(self._calls), self._next_number)
        return self._next_number - oldest_number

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
            # The next executor starts at the oldest request that has no index in the log.
            unaccepted = (number for number, call in self._calls.items() if not call.index)
            self._taken = next(unaccepted, self._next_number)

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
                    encoded_index = _UINT64_MARKER + call.index.to_bytes(8, "big")
                    replies.append([*call.route, (call.reply or b"") + encoded_index])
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
        # The reads by serial number, in ascending order. The worker has seen those with numbers up to `_taken`.
        self._reads: dict[int, _QueuedCall] = {}
        self._serial = 0
        self._taken = 0
        self._unsent_size = 0
        self._has_unstamped = False
        # The local reads that are not in `_reads` yet. Application threads append to this deque without taking the
        # lock, because a signal handler could interrupt them while they hold it.
        self._local: deque[_QueuedCall] = deque()

    # --- the peer's thread --------------------------------------------------------------------------------------------

    def answer_refreshes(self, reply: bytes) -> None:
        """From now on, answer each refresh without the worker: with this reply, followed by the read index."""
        # `release` replaces the eight zeros with the read index.
        self._refresh_reply = reply + _UINT64_MARKER + bytes(8)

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
            queued = [*self._reads.values()]
            own = [each for each in queued if each.key == read.key]
            if any(each.route == read.route for each in own):
                return "retransmitted call"
            # The totals are halved, because all keys together may use twice the limit of one key.
            count = max(len(own), len(queued) // 2)
            own_size = sum(each.size for each in own)
            total_size = sum(each.size for each in queued)
            used = max(own_size, total_size // 2)
            if count >= self._count_max or used >= _limit_for(read.size, self._size_max):
                return "too many pending calls"
            self._append(read)
        if not read.is_refresh and self.worker is not None:
            self.worker.set()
        return None

    def add_local(self, message_id: bytes, header: bytes, body: bytes, now: float) -> None:
        """Add a read of this process, which the peer's thread then stamps. Any thread may call this."""
        request = (b"", message_id, b"", header, body)  # A local read has no identity and no key.
        self._local.append(self._new_read(request, number=0, index=0, now=now))
        self._peer.set()

    def _new_read(self, request: Sequence[bytes], number: int, index: int, now: float) -> _QueuedCall:
        identity, message_id, key, header, body = request
        size = _weight_of(message_id, header, body)
        # A refresh has its reply at once. Before `answer_refreshes`, it goes to the worker like a query.
        reply = None
        if header == self._refresh_header and not body:
            reply = self._refresh_reply
        return _QueuedCall(
            (identity, message_id), key, header, body, now, size, reply, index, number, is_refresh=reply is not None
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
                    reply = read.reply
                    if read.is_refresh:
                        reply = reply[:-8] + read.index.to_bytes(8, "big")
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
                read = self._reads.get(serial)
                if read is not None and not read.is_refresh:
                    if not read.number:
                        break
                    queries.append((serial, read.index, *read.request))
                self._taken = serial
        return queries

    def answer(self, serial: int, reply: bytes | None) -> None:
        """Give a taken query its reply, or with None, remove it."""
        with self._lock:
            read = self._reads.get(serial)
            if read is None or read.reply is not None:
                return
            if reply is None:
                del self._reads[serial]
                return
            read.reply = reply
            self._unsent_size += len(reply)
        self._peer.set()
