"""Decides who may connect to a peer, and what each client may do. See docs/security.md, "Roles".

`ZapAuthenticator` admits connections by their keys. Then `Access.allows` checks every message, so a role that is taken
away ends at once, even for clients that stay connected.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import stat
import threading
import time
from collections import deque
from types import TracebackType
from typing import Any

import zmq

from zmqraft import constants
from zmqraft.errors import ConfigurationError, PeerFailedError
from zmqraft.protocol.keys import KeyRole, Keys, check_private, file_version, read_authorized_keys
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.peers.inbound import InboundRpcs

logger = logging.getLogger(__name__)

#: Messages that only read. What else a state machine understands may change something.
_READING = frozenset(
    {
        constants.REQUEST_ENTRIES,
        constants.REQUEST_CONFIG,
        constants.REQUEST_LOG_INFO,
        constants.REQUEST_BROADCAST_URL,
        constants.REQUEST_WEB_MONITOR_URL,
        constants.READ_INDEX,
        constants.SNAPSHOT_REQUESTS,
        constants.QUESTION,
        constants.PEER_STATUS,
    }
)
#: The number of frames, with the identity, of messages that clients send as well. Peers add their id.
_CLIENTS_FRAMES = {constants.CAPABILITIES: 4, constants.UPDATES: 6}
#: Where libzmq asks, and the number of frames in a question about a key.
_ADDRESS = "inproc://zeromq.zap.01"
_REQUEST_FRAMES = 7
#: The status that admits a connection.
_ADMITTED = b"200"
#: At most this many unknown keys are refused at once in each second. Further ones get their answer after `_HOLD_S`.
REFUSALS_MAX = 20
_HOLD_S = 1.0
#: How often the files with keys are checked for changes, in seconds.
_REFRESH_INTERVAL = 1.0
#: At most this many unknown keys are reported, and each one once per interval, in seconds.
_REPORTED_MAX = 16
_REPORT_INTERVAL = 3600.0


def role_for(message_type: bytes, frame_count: int) -> KeyRole:
    """Return the role that a message needs. ``frame_count`` includes the identity of the sender's socket."""
    if frame_count > _CLIENTS_FRAMES.get(message_type, frame_count):
        return KeyRole.PEER
    if message_type == constants.CAPABILITIES:
        return KeyRole.READER
    if message_type in _READING:
        return KeyRole.READER
    if message_type in (constants.CONFIG_UPDATE, constants.BOOTSTRAP):
        return KeyRole.ADMIN
    if message_type in (constants.CONSUMER_UPDATE, constants.UPDATES):
        return KeyRole.WRITER
    # The other messages of our own are between peers.
    is_extended = message_type.startswith(constants.CAPABILITIES)
    return KeyRole.PEER if is_extended or InboundRpcs.is_peer_type(message_type) else KeyRole.WRITER


class Access:
    """The roles of all keys: those of the members, and those in the file with authorized keys.

    Thread-safe, except for `refresh`.
    """

    def __init__(self, keys: Keys, *, takes_plain: bool = False) -> None:
        """Raises ConfigurationError if the file with authorized keys cannot be used.

        With ``takes_plain``, there is also an address for programs without keys. They can do everything.
        """
        self.keys = keys
        self._plain = {"": (KeyRole.PEER, "")} if takes_plain else {}
        #: The role and the name of each public key.
        self.roles: dict[str, tuple[KeyRole, str]] = {}
        self._lock = threading.Lock()
        self._authorized: dict[str, tuple[KeyRole, str]] | None = None
        # The version of the file that was read, and the one that was last seen.
        self._read: object = None
        self._seen = self._version()
        self.refresh()
        role, name = self.roles.get(keys.public, (KeyRole.PEER, ""))
        if role is not KeyRole.PEER:
            raise ConfigurationError(f"{keys.path} is the key of the {role.name.lower()} {name}; a peer needs its own")

    def _version(self) -> object:
        return file_version(self.keys.authorized_path)

    def follow_members(self) -> None:
        """Follow a change of ``keys.members`` at once."""
        with self._lock:
            self._combine()

    def refresh(self) -> None:
        """Follow changes of the members and of the file. Only one thread may call this.

        Call this every second. A new file counts only if it stays the same until the next call, because it may be half
        written. Raises ConfigurationError while it cannot be used. Then the keys in it stay as they were.
        """
        before, self._seen = self._seen, self._version()
        try:
            if self._authorized is None or before == self._seen != self._read:
                path = self.keys.authorized_path
                # Without the lock, because the disk may hang, and the peer must not.
                authorized = read_authorized_keys(path) if path.exists() else {}
                if self._authorized is not None:
                    logger.info("the keys in %s have changed", path)
                self._read, self._authorized = self._seen, authorized
        except OSError as error:
            raise ConfigurationError(f"{self.keys.authorized_path}: {error.strerror}") from error
        finally:
            self.follow_members()

    def _combine(self) -> None:
        members = dict.fromkeys(self.keys.members, (KeyRole.PEER, ""))
        # The application of a new peer starts to write as soon as it has caught up, which is before its promotion.
        learners = dict.fromkeys(self.keys.learners, (KeyRole.WRITER, ""))
        if (roles := {**learners, **(self._authorized or {}), **members, **self._plain}) != self.roles:
            self.roles = roles

    def digest(self) -> str:
        """Return a text that is the same on all peers with the same authorized keys."""
        roles = sorted((key, role.name) for key, (role, _) in (self._authorized or {}).items())
        return hashlib.sha256(repr(roles).encode()).hexdigest()[:16]

    def allows(self, key: str, message_type: bytes, frame_count: int) -> bool:
        """Return whether the owner of a key may send a message."""
        role, _ = self.roles.get(key, (0, ""))
        return role >= role_for(message_type, frame_count)

    def explain(self, key: str, message_type: bytes, frame_count: int) -> str:
        """Return why a message is not allowed."""
        if key not in self.roles:
            return "the key of this program was removed from the authorized keys"
        role, name = self.roles[key]
        needed = role_for(message_type, frame_count).name.lower()
        return f"the key {name or key} has the role {role.name.lower()}, and this needs the role {needed}"


def exposed_files(settings: Settings) -> dict[str, str]:
    """Return the paths with data and keys of a peer to which other users have access, and what chmod needs for each."""
    exposed, keys, directory = {}, settings.keys, settings.data.directory
    with contextlib.suppress(OSError):
        if directory.stat().st_mode & stat.S_IRWXO:
            exposed[str(directory)] = "o-rwx"
    if keys is not None:
        try:
            check_private(keys.path)
        except ConfigurationError:
            exposed[str(keys.path)] = "go-rwx"
        with contextlib.suppress(OSError):
            if keys.authorized_path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                exposed[str(keys.authorized_path)] = "go-w"
    return exposed


class ZapAuthenticator:
    """Answers libzmq's questions whether a key may connect (ZAP, https://rfc.zeromq.org/spec/27/).

    Enter the context before a socket of the ZeroMQ context is bound, and leave it after they are closed. It has its own
    thread, so that a busy peer keeps nobody waiting, and a flood of connections does not keep the peer busy.
    """

    def __init__(self, context: zmq.Context[Any], access: Access, peer_id: str) -> None:
        self._context = context
        self._access = access
        self._peer_id = peer_id
        self._socket = context.socket(zmq.ROUTER)
        self._socket.linger = 0
        self._closing = threading.Event()
        self._report_at: dict[str, float] = {}
        # What is wrong with the file with authorized keys, to report it once.
        self._problem = ""
        # How many keys were refused in this second, when it ends, and the refusals that wait for a later one.
        self._refused_count = 0
        self._second_ends = 0.0
        self._held: deque[tuple[float, list[bytes]]] = deque()
        #: How many connections were refused so far.
        self.refused = 0
        self._thread = threading.Thread(target=self._run, name=f"zmqraft {peer_id} admits", daemon=True)

    def __enter__(self) -> ZapAuthenticator:
        self._socket.bind(_ADDRESS)
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._closing.set()
        # Without this message, the thread would notice only at its next look at the files.
        with contextlib.suppress(zmq.ZMQError), self._context.socket(zmq.DEALER) as waker:
            waker.linger = 0
            waker.connect(_ADDRESS)
            # If the thread has just ended by itself, nobody receives this, and a blocking call would never return.
            waker.send_multipart([b"", b""], zmq.DONTWAIT)
            self._thread.join()
        self._thread.join()

    def check(self) -> None:
        """Raise PeerFailedError if nobody answers libzmq any more. Then no new connection would be accepted."""
        if not self._thread.is_alive():
            raise PeerFailedError("the thread that checks the keys of clients has ended")

    # --- in the thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        refresh_at = 0.0
        with self._socket as socket:
            while not self._closing.is_set():
                if (now := time.monotonic()) >= refresh_at:
                    refresh_at = now + _REFRESH_INTERVAL
                    self._refresh()
                while self._held and self._held[0][0] <= now:
                    socket.send_multipart(self._held.popleft()[1])
                until = min(refresh_at, self._held[0][0]) if self._held else refresh_at
                if socket.poll(math.ceil((until - now) * 1000)):
                    route, delimiter, *request = socket.recv_multipart()
                    if self._closing.is_set():
                        return
                    answer = [route, delimiter, *self._answer(request)]
                    if answer[4] == _ADMITTED or not self._is_flood(now):
                        socket.send_multipart(answer)
                    else:
                        self._held.append((now + _HOLD_S, answer))

    def _refresh(self) -> None:
        problem = ""
        try:
            self._access.refresh()
        except ConfigurationError as error:
            problem = f"{error}. The keys stay as they were"
        if problem and problem != self._problem:
            logger.error("%s", problem)
        self._problem = problem

    def _is_flood(self, now: float) -> bool:
        """Count a refusal, and return whether there were too many in this second.

        libzmq keeps the connection until it gets the answer. So somebody who tries many keys has to wait, and others do
        not.
        """
        self.refused += 1
        if now >= self._second_ends:
            self._refused_count, self._second_ends = 0, now + 1.0
        self._refused_count += 1
        return self._refused_count > REFUSALS_MAX

    def _answer(self, request: list[bytes]) -> list[bytes]:
        """Answer a request: version, id, domain, address, identity, mechanism, key."""
        if len(request) != _REQUEST_FRAMES or request[5] != b"CURVE":
            return [b"1.0", *(request[1:2] or [b""]), b"400", b"", b"", b""]
        version, request_id, _, address, _, _, key = request
        public = key.hex()
        if public in self._access.roles:
            # libzmq adds the key to each message of the connection, as its User-Id.
            return [version, request_id, _ADMITTED, b"", public.encode(), b""]
        self._report(public, address.decode(errors="replace"))
        return [version, request_id, b"400", b"", b"", b""]

    def _report(self, public: str, address: str) -> None:
        now = time.monotonic()
        if now < self._report_at.get(public, now if len(self._report_at) < _REPORTED_MAX else math.inf):
            return
        self._report_at[public] = now + _REPORT_INTERVAL
        logger.warning(
            "%s: refusing %s, which has the unknown key %s. To admit it, add a line with a role and this key to %s, "
            "or, if it is a new peer, make it a member",
            self._peer_id,
            address,
            public,
            self._access.keys.authorized_path,
        )
