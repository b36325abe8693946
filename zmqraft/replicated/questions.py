"""Messages between programs with replicated objects: questions to the objects of a peer, and its answers.

A question is a MessagePack list: the index of an entry that must be applied first, the kind of question, and its
arguments. The answer is a list of the time of the log in microseconds and the result. It is empty if the
objects of the peer cannot be used. If the index is `AT_ONCE`, the time is 0 if the peer does not know it yet.

==========  ==================================  ========================================================================
question    arguments                           result
==========  ==================================  ========================================================================
"time"                                          the time on the clock of the peer's machine, in microseconds
"call"      request id, entry of a command      the encoded result of the command, or None if the leader must be asked
                                                why there is none
"result"    request id                          the encoded result of a command, or None if it is forgotten
"query"     name, encoded arguments             the encoded result of the query
"state"     offset in bytes, index              the index of a snapshot, its size, and a part of it from the offset on.
                                                From the offset 0, it may be any snapshot that is not older than the
                                                index. Otherwise, the part is empty if the peer has another one by now
"entries"   index                               the index of the next entry, some entries from there on, or None if the
                                                peer does not remember them, and `Replica.history` after them. Without
                                                new entries, the next one is that after the last one of the peer
==========  ==================================  ========================================================================
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

from zmqraft.client.session.requests import IdleTimeout
from zmqraft.constants import OBJECT_QUERY, REQUEST_ID_SIZE
from zmqraft.errors import ReplicaFailedError, RequestTimeoutError, shown
from zmqraft.protocol import EntryBatch

if TYPE_CHECKING:
    from zmqraft.replicated.node import Node
    from zmqraft.replicated.runner import Connection

__all__ = ["AT_ONCE", "CALL", "CALL_SIZE_MAX", "ENTRIES_PATIENCE", "MESSAGE", "Answers", "ask", "fetch_state"]

logger = logging.getLogger(__name__)

#: The type of these messages. Those with the question "call" have another one, because they change something, and the
#: type decides which keys may send a message.
MESSAGE: Final = OBJECT_QUERY
CALL: Final = b"replicated.call"
#: The index in a question that does not wait for anything.
AT_ONCE: Final = -1
#: How many questions may wait for an entry, their size in bytes, and for how many seconds. Others are dropped,
#: and the clients ask again.
_WAITING_MAX: Final = 4096
_WAITING_SIZE_MAX: Final = 64 * 1024 * 1024
_PATIENCE: Final = 10.0
#: Larger commands go to the leader directly.
CALL_SIZE_MAX: Final = 16 * 1024
#: An observer gets an empty answer if there are no new entries for so many seconds.
ENTRIES_PATIENCE: Final = 0.5
#: A snapshot is sent in parts of this many bytes, and entries in parts of about as many.
_PART_SIZE: Final = 1024 * 1024
#: How long a snapshot and the entries after it are kept for others who may want more, in seconds.
_INTEREST: Final = 60.0
#: At most this many bytes of entries are kept for observers.
_TAIL_SIZE_MAX: Final = 32 * 1024 * 1024

_LATER: Final = object()


@dataclass
class _Question:
    route: tuple[bytes, bytes]
    message_type: bytes
    frames: Sequence[bytes]
    expires_at: float


class Answers:
    """Answers the questions to one peer. The methods are called where the objects are used, unless they say more."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._kinds: dict[str, Callable[..., Any]] = {
            "time": lambda question: int(node.runner.wall_seconds() * 1e6),
            "call": self._call,
            "result": lambda question, request_id: node.replica.result(request_id),
            "query": lambda question, name, arguments: node.replica.query(name, arguments),
            "state": self._want_state,
            "entries": self._entries_after,
        }
        self._waiting: list[_Question] = []
        self._waiting_size = 0
        self._wanted: deque[tuple[_Question, int, int]] = deque()
        self._snapshot = (0, b"")
        # The last entries, while there are observers, and `Replica.history` after each batch.
        self._tail: deque[tuple[EntryBatch, int]] = deque()
        self._tail_size = 0
        self._interest_until = 0.0

    def receive(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        """Take a question. From any thread."""
        question = _Question(route, message_type, frames, self._node.now() + _PATIENCE)
        self._node.runner.call_soon(lambda: self._answer(question))

    def _answer(self, question: _Question) -> None:
        """Answer a question, or keep it until the entry that it needs is applied and the leader has told the time.

        A client that gets no answer asks again, but only after a while, so a question that comes early is kept. After
        an empty answer, it asks another peer at once.
        """
        node = self._node
        if node.failure is not None:
            node.raft.send(question.route, [b""])
            return
        try:
            least_index, kind, *arguments = node.replica.codec.unpack_checked(question.frames[0], {})
            if (kind == "call") != (question.message_type == CALL):
                raise ValueError(f"the question {kind!r} has the wrong message type")
            if least_index == AT_ONCE or (least_index <= node.replica.index and node.clock.is_set):
                result = self._kinds[kind](question, *arguments)
                if result is not _LATER:
                    self._send(question, result)
            elif len(self._waiting) < _WAITING_MAX and self._waiting_size < _WAITING_SIZE_MAX:
                if kind == "entries":
                    question.expires_at = min(question.expires_at, self._node.now() + ENTRIES_PATIENCE)
                self._waiting.append(question)
                self._waiting_size += len(question.frames[0])
        except Exception as error:
            logger.debug("%s: dropped a malformed question: %s", node.replica.id, shown(error))

    def _send(self, question: _Question, result: Any) -> None:
        node = self._node
        time_us = node.clock.time_us(node.now()) if node.clock.is_set else 0
        answer = node.replica.codec.pack([time_us, result])
        node.raft.send(question.route, [answer])

    def applied(self, entries: EntryBatch) -> None:
        """Answer the questions that have waited for these entries."""
        if self._node.now() < self._interest_until:
            if self._tail and self._tail[-1][0].last_index + 1 != entries.first_index:
                # The state was replaced by a later one, so observers need that, too.
                self._tail.clear()
                self._tail_size = 0
            self._tail.append((entries, self._node.replica.history))
            self._tail_size += entries.size
            while self._tail_size > _TAIL_SIZE_MAX:
                self._tail_size -= self._tail.popleft()[0].size
        elif self._tail:
            self._tail.clear()
            self._tail_size = 0
        self.look_again()

    def look_again(self) -> None:
        """Answer what can be answered by now, and drop what has waited too long."""
        questions, self._waiting, self._waiting_size = self._waiting, [], 0
        for question in questions:
            if self._node.now() < question.expires_at:
                self._answer(question)
            else:
                self._send_nothing(question)

    def _send_nothing(self, question: _Question) -> None:
        """Tell an observer that there is nothing new, unless this peer does not know a leader and would miss it."""
        replica = self._node.replica
        _, kind, *_ = replica.codec.unpack(question.frames[0])
        if kind == "entries" and self._node.clock.is_set and self._node.raft.leader_id is not None:
            self._send(question, [replica.index + 1, [], replica.history])

    def _call(self, question: _Question, request_id: bytes, data: bytes) -> object:
        """Run a command for a client, so that it does not have to wait for a leader whose program is busy."""
        if not type(request_id) is type(data) is bytes or len(request_id) != REQUEST_ID_SIZE or not data:
            raise TypeError("a command needs a request id and an entry")
        if self._node.in_flight >= _WAITING_MAX or len(data) > CALL_SIZE_MAX:
            return None  # handing it over could block
        calling: Future[bytes] = Future()
        calling.add_done_callback(lambda done: self._send(question, None if done.exception() else done.result()))
        self._node.submit(data, request_id, _PATIENCE, calling)
        return _LATER

    def _entries_after(self, question: _Question, index: int) -> list[Any]:
        self._interest_until = self._node.now() + _INTEREST
        # Most observers lack only the newest entries, so this begins at the end.
        missing = [*takewhile(lambda each: each[0].last_index > index, reversed(self._tail))]
        if not missing or missing[-1][0].first_index > index + 1:
            return [index + 1, None, 0]
        frames: list[bytes] = []
        size = history = 0
        while missing and size < _PART_SIZE:
            batch, history = missing.pop()
            frames += batch.slice(max(batch.first_index, index + 1), batch.last_index).frames()
            size += batch.size
        return [index + 1, frames, history]

    # --- snapshots; sent by the thread for the duties, because they can take long -------------------------------------

    def _want_state(self, question: _Question, offset: int, index: int) -> object:
        if not type(offset) is type(index) is int:
            raise TypeError("an offset and an index are integers")
        # The entries after the snapshot must be there when the observer asks for them.
        self._interest_until = self._node.now() + _INTEREST
        self._wanted.append((question, offset, index))
        self._node.wake.set()
        return _LATER

    def send_states(self) -> None:
        """Send the parts of snapshots that were requested. Called in the thread for the duties."""
        while self._wanted:
            question, offset, index = self._wanted.popleft()
            if offset == 0:
                if not self._can_share(index):
                    index, parts = self._node.snapshot()
                    self._snapshot = (index, b"".join(parts))
                index = self._snapshot[0]
            found, state = self._snapshot
            part = state[offset : offset + _PART_SIZE] if index == found else b""
            self._send(question, [found, len(state), part])
        if self._snapshot[1] and self._node.now() > self._interest_until:
            self._snapshot = (0, b"")

    def _can_share(self, least_index: int) -> bool:
        """Whether another program can use the last snapshot, too. A new one would interrupt those that still copy it.

        The entries after it must be there.
        """
        index, tail = self._snapshot[0], [*self._tail]
        next_index = tail[0][0].first_index if tail else self._node.replica.index + 1
        return 0 < index >= least_index and next_index <= index + 1


async def ask(node: Node, client: Connection, question: list[Any], timeout: float) -> tuple[int, Any]:
    """Return a peer's answer: the time of the log and the result.

    Raises RequestTimeoutError, ReplicaFailedError or ClosedError.
    """
    codec = node.replica.codec
    (answer,) = await node.runner.result(client.submit_message(MESSAGE, codec.pack(question), timeout=timeout))
    if not answer:
        raise ReplicaFailedError("the objects of this peer cannot be used, either")
    time_us, result = codec.unpack(answer)
    return time_us, result


async def fetch_state(node: Node, client: Connection, least_index: int) -> tuple[int, list[bytes]]:
    """Return a snapshot of a peer's objects and its index, which is at least ``least_index``.

    Raises RequestTimeoutError, ReplicaFailedError or ClosedError.
    """
    parts: list[bytes] = []
    index, size, received = least_index, 0, 0
    while not parts or received < size:
        _, (found, size, part) = await ask(
            node, client, [least_index, "state", received, index], IdleTimeout(_PATIENCE)
        )
        if not part or (parts and found != index):
            raise RequestTimeoutError("the peer no longer has the snapshot that it was sending")
        index = found
        received += len(part)
        parts.append(part)
    return index, parts
