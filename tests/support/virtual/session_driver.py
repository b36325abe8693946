"""Drive a `ClientSession` by hand, in virtual time and without sockets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from zmqraft.client.session.requests import Request, UpdateRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.constants import ABSENT
from zmqraft.protocol import EntryType, LogEntry
from zmqraft.protocol.entries_flow import EntriesItem
from zmqraft.protocol.request_id import new_request_id
from zmqraft.protocol.schema import FramesProtocol, Protocols

SECRET = b"secret"
URLS = {"1": "tcp://10.0.0.1:8047", "2": "tcp://10.0.0.2:8047", "3": "tcp://10.0.0.3:8047"}
PEERS = [[peer_id, url] for peer_id, url in URLS.items()]
TIMEOUT_S = 0.5
GRACE_S = 0.3


class Sink:
    """Records the outcome of a request and the items of a stream."""

    def __init__(self) -> None:
        self.ends: list[object] = []
        self.items: list[EntriesItem] = []

    def put(self, item: EntriesItem, /) -> None:
        self.items.append(item)

    def set_result(self, result: object, /) -> None:
        self.ends.append(result)

    def set_exception(self, exception: BaseException, /) -> None:
        self.ends.append(exception)

    @property
    def pending(self) -> bool:
        return not self.ends

    @property
    def result(self) -> Any:
        """Return the result or error of the request. Fail unless there is exactly one."""
        (end,) = self.ends
        return end


@dataclass(frozen=True)
class Sent:
    """A message from the session, and its destination."""

    url: str
    id: bytes
    type: bytes
    arguments: tuple[bytes, ...]


class Driver:
    """A session with its clock and its connection."""

    def __init__(self, session: ClientSession) -> None:
        self.session = session
        self.now = 1000.0
        self.unread: list[Sent] = []
        self.links: list[str | None] = []
        #: Whether probes of the leader get an immediate positive reply, and how many did.
        self.auto_reply_probes = False
        self.probe_count = 0
        #: The URLs that were polled for a new leader.
        self.polled: list[str] = []
        self._link = session.link.number

    @classmethod
    def following(cls, *, peers: list[tuple[str | None, str]] | None = None, **options: Any) -> Driver:
        """Return a session that follows the leader, with the three peers as seeds, in this order."""
        return cls(
            ClientSession(
                peers or [(None, url) for url in URLS.values()],
                secret=SECRET,
                timeout=TIMEOUT_S,
                grace_delay_s=GRACE_S,
                **options,
            )
        )

    @classmethod
    def for_peer(cls, peer_id: str = "1") -> Driver:
        """Return a session for one peer."""
        peers: list[tuple[str | None, str]] = [(None, URLS[peer_id])]
        return cls(ClientSession(peers, secret=SECRET, timeout=TIMEOUT_S, grace_delay_s=GRACE_S, follows_leader=False))

    # --- clock and transport --------------------------------------------------------------------------------------

    def flush(self) -> list[Sent]:
        """Send all pending messages over the current connection. Return all messages that were not read yet."""
        self._follow_link()
        while (frames := self.session.next_frames()) is not None:
            assert self.session.link.url is not None, "a message without a connection"
            message_id, message_type, secret, *arguments = frames
            assert secret == SECRET
            message = Sent(self.session.link.url, message_id, message_type, tuple(arguments))
            self.session.mark_sent()
            probe = self.session.link.probe
            if self.auto_reply_probes and self.session.ready and probe is not None and probe.id == message_id:
                self.probe_count += 1
                self.cluster_info(message, "1", is_leader=True)
            else:
                self.unread.append(message)
        if self.session.poll_urls and self.session.take_poll() is not None:
            self.polled.append(self.session.poll_urls[len(self.polled) % len(self.session.poll_urls)])
        return self.unread

    def _follow_link(self) -> None:
        if self._link != self.session.link.number:
            self._link = self.session.link.number
            self.links.append(self.session.link.url)

    def read(self) -> list[Sent]:
        """Return the messages that the session has sent since the last call."""
        messages, self.unread = self.flush(), []
        return messages

    def read_one(self, message_type: bytes) -> Sent:
        """Return the only message that the session has sent since the last call."""
        messages = self.read()
        assert [message.type for message in messages] == [message_type], messages
        return messages[0]

    def advance(self, seconds: float) -> None:
        """Advance the clock, firing the session's timers."""
        end = self.now + seconds
        while (at := self.session.next_time()) is not None and at <= end:
            self.now = max(self.now, at)
            self.session.tick(self.now)
            self.flush()
        self.now = end
        self.session.tick(self.now)
        self.flush()

    def lose_leader(self) -> None:
        """Let the leader time out, and discard the messages that were sent to it."""
        lost = self.session.link.url
        self.advance(TIMEOUT_S)
        self.unread = [message for message in self.unread if message.url != lost]

    def start(self, request: Request) -> None:
        self.session.start(request, self.now)
        self.flush()

    def update(self, data: bytes = b"data", *, request_id: bytes | None = None, timeout: float = 1e9) -> Sink:
        sink = Sink()
        self.start(UpdateRequest(SECRET, request_id or new_request_id(), data, sink, self.now + timeout))
        return sink

    # --- replies --------------------------------------------------------------------------------------------------

    def reply(self, message: Sent | bytes, protocol: FramesProtocol, *values: object) -> None:
        """Reply to a message on the current connection."""
        self.reply_frames(message, *protocol.encode_response(*values))

    def reply_frames(self, message: Sent | bytes, *frames: bytes) -> None:
        message_id = message if isinstance(message, bytes) else message.id
        self.session.receive([message_id, *frames], self.now)
        self.flush()

    def committed(self, message: Sent | bytes, index: int) -> None:
        self.reply(message, Protocols.REQUEST_UPDATE, True, index)

    def accepted(self, message: Sent | bytes) -> None:
        self.reply(message, Protocols.REQUEST_UPDATE, True, ABSENT)

    def not_leader(self, message: Sent | bytes, leader_id: str | None) -> None:
        self.reply(message, Protocols.REQUEST_UPDATE, False, leader_id)

    def cluster_info(
        self, message: Sent | bytes, leader_id: str | None, *, is_leader: bool = False, cluster_id: str | None = None
    ) -> None:
        self.reply(message, Protocols.REQUEST_CONFIGURATION, is_leader, leader_id, PEERS, cluster_id)

    def hint(self, leader_id: str | None, *, cluster_id: str | None = None) -> None:
        """Deliver another peer's reply to a leader poll."""
        frames = Protocols.REQUEST_CONFIGURATION.encode_response(False, leader_id, PEERS, cluster_id)
        self.session.receive_poll_reply([b"\x01", *frames], self.now)
        self.flush()

    def find_leader(self, peer_id: str = "1") -> None:
        """Reply to the pending probe as the leader."""
        probe = self.read_one(b"^")
        assert probe.url == URLS[peer_id], probe
        self.cluster_info(probe, peer_id, is_leader=True)


def ready(peer_id: str = "1") -> Driver:
    """Return an idle session that is connected to the leader."""
    driver = Driver.following(peers=[(None, URLS[peer_id])])
    sink = driver.update(b"first")
    driver.find_leader(peer_id)
    driver.committed(driver.read_one(b"="), 1)
    assert sink.result == 1
    return driver


def log_entry(index: int, term: int = 1, data: bytes | None = None) -> LogEntry:
    """Return an entry whose data contains its index."""
    return LogEntry(index, term, EntryType.STATE, index.to_bytes(12, "big"), data or b"entry %d" % index)


def entry_frames(first: int, last: int, term: int = 1) -> list[bytes]:
    return [log_entry(index, term).to_bytes() for index in range(first, last + 1)]
