"""The budget of a key, and the queue that enforces it in the peer's thread. Time is virtual."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from zmqraft.protocol.keys import ANONYMOUS, Caller, KeyRole
from zmqraft.server.engine.clients.backpressure import TOTAL_SIZE_MAX, UnreadReplies
from zmqraft.server.engine.clients.read_budget import SHARE
from zmqraft.server.transport import tracking
from zmqraft.server.transport.read_scheduler import ReadScheduler

READ_SECONDS = 0.004


class Peer:
    """A `ReadScheduler` whose reads each take `READ_SECONDS`."""

    def __init__(self) -> None:
        self.now = 0.0
        self.served: list[str] = []
        self.callers = {key: Caller(key, key, KeyRole.READER) for key in "ab"} | {"m": ANONYMOUS._replace(key="m")}
        self.engine = Mock(written_at={}, dropped=Counter(), malformed=Counter(), unread=UnreadReplies())
        self.engine.log.last_index = 0
        self.queue = ReadScheduler(self.engine, self.callers.get, self._handle, lambda: self.now)

    def _handle(self, _frames: Sequence[bytes], _now: float, caller: Caller) -> None:
        self.now += READ_SECONDS
        self.served.append(caller.key)

    def send(self, key: str, count: int) -> None:
        for number in range(count):
            self.queue.add(key, [b"connection %d" % number, b"id"])

    def run(self, seconds: float, writer: str | None = None) -> float:
        """Return the fraction of the time that reads have taken."""
        end, count = self.now + seconds, len(self.served)
        while self.now < end:
            if writer == "":
                self.engine.log.last_index += 1
            elif writer is not None:
                self.engine.written_at[writer] = self.now
            if self.queue.deadline <= self.now:
                self.queue.serve()
            else:
                self.now += 0.001
        return (len(self.served) - count) * READ_SECONDS / seconds


@pytest.mark.parametrize("writer", ["b", ""], ids=["objects", "log"])
def test_key_gets_its_share_while_another_writes_and_everything_afterwards(writer: str) -> None:
    peer = Peer()
    peer.engine.open_commands = writer or None
    peer.send("a", 2000)
    assert peer.run(3, writer) == pytest.approx(SHARE, rel=0.2)
    assert peer.run(3) > 0.95


@pytest.mark.parametrize(("reader", "writer"), [("a", "a"), ("m", "b")], ids=["own writes", "member"])
def test_is_not_throttled(reader: str, writer: str) -> None:
    peer = Peer()
    peer.send(reader, 1000)
    assert peer.run(2, writer) > 0.99


def test_keys_take_turns_and_leave_time_for_heartbeats() -> None:
    peer = Peer()
    peer.send("a", 1000)
    peer.send("b", 1)
    peer.queue.serve()
    assert peer.served == ["a", "b"]


def test_full_queue_affects_only_its_key() -> None:
    peer = Peer()
    peer.send("a", 8193)
    peer.send("b", 1)
    assert peer.engine.dropped == {"too many waiting reads": 1}
    assert peer.engine.malformed == {b"connection 8192": 1}


def test_waiting_requests_of_a_revoked_key_are_dropped() -> None:
    peer = Peer()
    peer.send("a", 3)
    del peer.callers["a"]
    peer.run(0.01)
    assert (peer.served, peer.engine.dropped) == ([], {"not allowed": 3})


def test_unread_replies_of_others_do_not_block_a_small_reply() -> None:
    unread = UnreadReplies()
    unread.add_pending(b"stalled", TOTAL_SIZE_MAX)
    assert unread.has_capacity(b"other", 100)
    assert not unread.has_capacity(b"other")
    assert not unread.has_capacity(b"stalled", 100)


def test_large_frame_counts_as_unread_wherever_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "send_message", Mock())
    unread = Mock(**{"add_sent.return_value": False})
    tracking.send_tracked(unread, Mock(), [b"client", b"id", bytes(5000), b"last"])
    unread.add_sent.assert_called_once_with(b"client", 5004)
