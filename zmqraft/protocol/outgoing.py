"""Outgoing connections of peers, clients and subscribers. See docs/decisions.md, "Connections".

Name resolution and reconnection are done here, not by libzmq. Each attempt gets a new socket with one numeric address,
and nothing is sent before the handshake succeeds. The *owner* (the object that uses an `OutgoingConnection`) therefore
knows which TCP connection carried each message.

libzmq reports the events of a socket, such as a completed handshake, on a second socket, called its *monitor*.
"""

from __future__ import annotations

import contextlib
import enum
import itertools
import math
import os
import socket
import struct
import sys
from collections.abc import Mapping
from typing import Any, Protocol

import zmq

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.connections import NO_DESCRIPTOR_ERRORS, read_tcp_info
from zmqraft.protocol.endpoints import ENCRYPTED, PLAIN, endpoint_of
from zmqraft.protocol.keys import AUTHORIZED_NAME, Keys, check_has_key, connect
from zmqraft.protocol.url import NO_KEY, parse_url, split_key, tcp_url, with_key
from zmqraft.protocol.zmq_io import receive_messages

#: TCP keepalive options, which detect a dead idle connection 3 s after the last packet. ZeroMQ's own heartbeats are
#: not used, because they would queue behind a large message, and close a healthy connection.
KEEPALIVE: Mapping[int, int] = {
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 1,
    zmq.TCP_KEEPALIVE_INTVL: 1,
    zmq.TCP_KEEPALIVE_CNT: 2,
}
#: `KEEPALIVE`, plus a timeout for unacknowledged data, in milliseconds. On Linux, that timeout also applies while the
#: receiver's window is zero.
DEAD_CONNECTION_TIMEOUTS: Mapping[int, int] = {**KEEPALIVE, zmq.TCP_MAXRT: 2500}
if sys.platform == "win32":
    # Wine lacks that timeout, and libzmq fails every connection on which it cannot set an option.
    DEAD_CONNECTION_TIMEOUTS = KEEPALIVE

#: A reconnect interval that disables reconnection in practice. Do not use -1 or ZMQ_IMMEDIATE instead: with either,
#: libzmq 4.3.5 removes the queue of a closed connection while it is read, and aborts the process if this happens within
#: a message (fq.cpp, "!_more").
_RECONNECT_NEVER_MS = 10**9
#: The timeout for a lookup or a TCP connect.
_CONNECT_TIMEOUT_S = 2.0
#: The connect timeout while untried addresses remain.
_NEXT_ADDRESS_TIMEOUT_S = 1.0
_HANDSHAKE_TIMEOUT_S = 5.0
#: If an attempt is abandoned after it has taken this long, its address is tried last in the future.
_DEMOTION_THRESHOLD_S = 0.25
#: The delay between attempts doubles up to this limit. The limit is low, so that a restarted peer is found quickly.
_BACKOFF_MAX_S = 0.08
_KEY_ERROR_BACKOFF_MAX_S = 1.0
#: The backoff is reset after a connection that has lasted this long.
_BACKOFF_RESET_S = 1.0
#: From Linux's struct tcp_info: retransmits, last_data_sent, last_data_recv (ms ago), and notsent_bytes.
_TCP_INFO = struct.Struct("=2xB41xI4xI88xI")
#: The times in `_TCP_INFO` are coarse, so smaller differences than this are ignored.
_TCP_INFO_RESOLUTION_S = 0.02

_monitor_numbers = itertools.count()


class ConnectionState(enum.Enum):
    """The state of an `OutgoingConnection`."""

    WAITING = "waiting"
    RESOLVING = "resolving"
    CONNECTING = "connecting"
    HANDSHAKE = "handshake"
    CONNECTED = "connected"
    CLOSED = "closed"


class Failure(enum.Enum):
    """The observed cause of a connection failure, ordered from least to most informative."""

    NO_SOCKET = "cannot be reached, because this process cannot open a socket ({detail})"
    UNRESOLVED = "has a host name that does not resolve ({detail})"
    # libzmq does not report the errno, so these two causes cannot be told apart.
    REFUSED = "refuses connections or is unreachable"
    TIMED_OUT = "does not respond to connection attempts (timed out)"
    NO_HANDSHAKE = "accepts connections but does not complete the ZeroMQ handshake"
    HUNG_UP = "closed the connection during the handshake"
    LOST = "was connected, but the connection was closed or timed out"
    NO_RESPONSE = "accepts connections but does not respond to requests"
    KEYS_NEEDED = "accepts only encrypted connections"
    NO_KEYS = "has no keys, but its url has one"
    OTHER_KEY = "repeatedly failed the CURVE handshake with server key {key}"
    KEY_REFUSED = "does not accept the key of this process"

    @property
    def is_key_error(self) -> bool:
        """Whether there is evidence that the keys are wrong."""
        return self in _KEY_REMEDIES


_KEY_REMEDIES = {
    Failure.KEYS_NEEDED: "set keys (or --keys) to the path of a key file",
    Failure.NO_KEYS: "set keys on that peer",
    Failure.OTHER_KEY: "check that this is its public key",
    Failure.KEY_REFUSED: (
        "add its public key, {own_key}, to {authorized} on the peers (for a peer, use zmqraft member add)"
    ),
}


class Problem(str):
    """The text that describes a `Failure`, as in ``RequestTimeoutError.problem``. It also carries its parts."""

    failure: Failure
    #: The address, and what was observed there.
    symptom: str
    #: What to do about a key error, or "".
    remedy: str


class SocketPoller(Protocol):
    """The owner's poller, which a connection notifies whenever it opens or closes a socket."""

    def watch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        """Start polling a socket for messages, and ``monitor_fd`` for events to pass to `advance`."""

    def unwatch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        """Stop polling a socket and its ``monitor_fd``, which are about to be closed."""


class OutgoingConnection:
    """A non-blocking connection to one URL that reconnects after failures. Not thread-safe.

    Call `advance` when `monitor_fd` is readable and at `deadline`. Times are in seconds on any monotonic clock.

    Args:
        socket_type: ``zmq.DEALER`` or ``zmq.SUB``.
        context: Creates the sockets.
        url: A canonical URL.
        keys: Encrypts the connection, if given.
        options: ZeroMQ options for each socket, which override the defaults.
        watcher: Notified when a socket is opened or closed.

    Raises:
        ConfigurationError: The URL is invalid, or ``keys`` is given and the URL has no public key.
    """

    _backoff_min_s = 0.02
    # The backoff limit for a server that closes connections, which may be shedding load.
    _disconnect_backoff_max_s = 0.25

    def __init__(
        self,
        socket_type: int,
        context: zmq.Context[Any],
        url: str,
        *,
        keys: Keys | None = None,
        options: Mapping[int, int | bytes] | None = None,
        watcher: SocketPoller | None = None,
    ) -> None:
        if keys is not None:
            check_has_key(url)
        self.url = url
        self.endpoint = endpoint_of(parse_url(url))
        self.state = ConnectionState.WAITING
        self.deadline = -math.inf
        #: The socket of the latest attempt. After a disconnect, the socket stays open until the owner has read all its
        #: messages.
        self.socket: zmq.Socket[bytes] | None = None
        #: The descriptor that becomes readable when the socket has events, or -1 if there is no socket.
        self.monitor_fd = -1
        #: The numeric address of the latest attempt.
        self.address: str | None = None
        #: Why the connection last failed. It is set once all addresses have failed, and cleared by a handshake.
        self.failure: Failure | None = None
        #: The number of consecutive failures.
        self.failures = 0
        #: The number of successful handshakes.
        self.established = 0
        #: The duration of the last connection setup (three to five round trips).
        self.setup_s = 0.0
        self._socket_type = socket_type
        self._context = context
        _, server_key = split_key(url)
        # A URL with ``?key=none`` explicitly asks for a connection without encryption.
        self._keys = None if server_key == NO_KEY else keys
        self._options = dict(options or {})
        self._watcher = watcher
        self._monitor: zmq.Socket[bytes] | None = None
        # libzmq's descriptor of the latest TCP connection, or -1 before the first.
        self._tcp_fd = -1
        # The start time of the current lookup or attempt.
        self._started_at = -math.inf
        # The host's addresses are tried in turn. These are the remaining addresses, and the failures of the others.
        self._untried: list[str] = []
        self._observed: list[Failure] = []
        # The text of the last error from opening a socket.
        self._detail = ""

    def advance(self, now: float) -> None:
        """Handle socket events and expired timers."""
        self._read_events(now)
        while now >= self.deadline:
            if self.state is ConnectionState.WAITING:
                self._start(now)
            elif self.state is ConnectionState.RESOLVING:
                self._await_lookup(now)
            else:
                self._time_out(now)
            # `monitor_fd` is edge-triggered, so it signals only after all events of a new monitor have been read.
            self._read_events(now)

    def explain(self, failure: Failure, advice: str = "") -> Problem:
        """Describe a failure of this connection for an error message, followed by ``advice``."""
        address, key = split_key(self.url)
        was_resolved = self.address is not None and self.address != self.endpoint.host
        if was_resolved and failure is not Failure.UNRESOLVED:
            address += f" ({self.address})"
        detail = self._detail
        if failure is Failure.UNRESOLVED:
            detail = self.endpoint.error or "no response from the resolver"
        symptom = f"{address} {failure.value.format(detail=detail, key=key)}"
        own_key = self._keys.public if self._keys else None
        remedy = _KEY_REMEDIES.get(failure, "").format(own_key=own_key, authorized=AUTHORIZED_NAME)
        problem = Problem(f"{symptom}: {remedy}{advice}" if remedy else symptom + advice)
        problem.failure = failure
        problem.symptom = symptom
        problem.remedy = remedy
        return problem

    def diagnose(self) -> Failure:
        """Return the most likely reason for a missing response."""
        if self.failure is not None:
            return self.failure
        by_state = {
            ConnectionState.RESOLVING: Failure.UNRESOLVED,
            ConnectionState.HANDSHAKE: Failure.NO_HANDSHAKE,
            ConnectionState.CONNECTED: Failure.NO_RESPONSE,
        }
        return by_state.get(self.state, Failure.TIMED_OUT)

    def progress_at(self, received_at: float, now: float) -> float:
        """Ask the kernel when the first handshake, or an incomplete message, last made progress.

        This lets the owner tell a slow transfer from a peer that does not respond.

        Args:
            received_at: The time at which the owner last read a complete message.
            now: The current time.

        Returns:
            The time at which bytes were last transferred, or ``-inf`` if unknown.
        """
        is_first_handshake = self.state is ConnectionState.HANDSHAKE and not self.failures
        if self.state is not ConnectionState.CONNECTED and not is_first_handshake:
            return -math.inf
        info = _tcp_info(self._tcp_fd)
        if info is None:
            return -math.inf
        retransmits, sent_ms, arrived_ms, unsent_size = info
        sent_at = now - sent_ms / 1000
        arrived_at = now - arrived_ms / 1000
        if self.state is ConnectionState.CONNECTED:
            # The bytes of the completed handshake are not part of a message.
            received_at = max(received_at, self._started_at + self.setup_s)
        # If bytes have arrived since the last message, but no message is ready, a message is still incomplete.
        is_receiving = arrived_at > received_at + _TCP_INFO_RESOLUTION_S and not self._has_input()
        # The kernel of a frozen peer still acknowledges small requests, so a completed send proves nothing. Sending
        # counts as progress only while more data is waiting, and nothing is being retransmitted.
        is_sending = unsent_size > 0 and not retransmits
        receive_progress_at = arrived_at if is_receiving else -math.inf
        send_progress_at = sent_at if is_sending else -math.inf
        return max(receive_progress_at, send_progress_at)

    def abandon(self, now: float) -> None:
        """Close the connection. If an attempt has stalled, the next connection to this URL tries another address."""
        is_attempting = self.state in (ConnectionState.CONNECTING, ConnectionState.HANDSHAKE)
        has_stalled = is_attempting and now > self._started_at + _DEMOTION_THRESHOLD_S
        if self.address and has_stalled:
            self.endpoint.demote(self.address)
        self.close()

    def set_watcher(self, watcher: SocketPoller) -> None:
        """Replace the watcher. The socket must be open."""
        assert self.socket is not None
        if self._watcher is not None:
            self._watcher.unwatch(self.socket, self.monitor_fd)
        self._watcher = watcher
        watcher.watch(self.socket, self.monitor_fd)

    def close(self) -> None:
        """Close the socket and drop its unsent messages. Idempotent."""
        self.state = ConnectionState.CLOSED
        self.deadline = math.inf
        self._close_socket()

    def _has_input(self) -> bool:
        if self.socket is None:
            return False
        events = int(self.socket.getsockopt(zmq.EVENTS))
        return bool(events & zmq.POLLIN)

    def _start(self, now: float) -> None:
        if self._has_input():
            # Closing the old socket would drop its messages, so give the owner time to read them.
            self.deadline = now + _BACKOFF_MAX_S
            return
        self._close_socket()
        self._observed = []
        if zmq.SOCKS_PROXY in self._options:  # The proxy resolves the name.
            self._attempt(self.endpoint.host, now)
        else:
            self.endpoint.refresh()
            self.state = ConnectionState.RESOLVING
            self._started_at = now

    def _await_lookup(self, now: float) -> None:
        if self.endpoint.is_resolving and now < self._started_at + _CONNECT_TIMEOUT_S:
            # Poll for the result, at growing intervals, so that the lookup's thread need not wake up the owner. Most
            # lookups finish before the first poll.
            elapsed_s = now - self._started_at
            self.deadline = now + min(0.001 + elapsed_s / 2, _BACKOFF_MAX_S)
            return
        addresses = self.endpoint.addresses
        if addresses:
            first, *self._untried = addresses
            self._attempt(first, now)
        else:
            self._back_off(Failure.UNRESOLVED, now)

    def _attempt(self, address: str, now: float) -> None:
        self.state = ConnectionState.CONNECTING
        self.address = address
        self._started_at = now
        self.deadline = now + (_NEXT_ADDRESS_TIMEOUT_S if self._untried else _CONNECT_TIMEOUT_S)
        try:
            self._open_socket(address)
        except zmq.ContextTerminated:
            raise
        except zmq.ZMQError as error:
            if self._context.closed:
                raise
            self._detail = str(error)
            self._attempt_failed(Failure.NO_SOCKET, now)

    def _open_socket(self, address: str) -> None:
        self._close_socket()
        sock = self._context.socket(self._socket_type)
        self.socket = sock
        is_ipv6 = ":" in address
        defaults = {zmq.LINGER: 0, zmq.IPV6: int(is_ipv6), **DEAD_CONNECTION_TIMEOUTS}
        set_options(sock, {**defaults, **self._options})
        # These options are set last, so that the owner's options cannot enable libzmq's reconnection.
        set_options(sock, {zmq.RECONNECT_IVL: _RECONNECT_NEVER_MS, zmq.RECONNECT_IVL_MAX: 0})
        # Create the monitor's receiving socket before monitoring starts. The creation can fail, and if monitoring had
        # started without a receiver, `disable_monitor` would block forever.
        monitor = self._context.socket(zmq.PAIR)
        self._monitor = monitor
        monitor_url = f"inproc://zmqraft.monitor.{next(_monitor_numbers)}"
        sock.monitor(monitor_url)
        monitor.connect(monitor_url)
        self.monitor_fd = int(monitor.getsockopt(zmq.FD))
        if self._watcher is not None:
            self._watcher.watch(sock, self.monitor_fd)
        _, key = split_key(self.url)
        numeric_url = with_key(tcp_url(address, self.endpoint.port), key)
        connect(sock, numeric_url, self._keys)

    def _close_socket(self) -> None:
        if self.socket is None:
            return
        if self._watcher is not None and self.monitor_fd >= 0:
            self._watcher.unwatch(self.socket, self.monitor_fd)
        # Disable the monitor first, because libzmq's I/O thread blocks on an event that has no receiver.
        with contextlib.suppress(zmq.ZMQError):
            self.socket.disable_monitor()
        if self._monitor is not None:
            self._monitor.close(linger=0)
        self.socket.close(linger=0)
        self.socket = None
        self._monitor = None
        self.monitor_fd = -1

    def _read_events(self, now: float) -> None:
        # Handling an event can close or replace the monitor, so the events are read one at a time.
        while self._monitor is not None:
            messages = receive_messages(self._monitor, 1)
            if not messages:
                return
            # The event is parsed here because pyzmq's parser leaks memory. That parser creates a permanent enum member
            # for each value that it sees, even for a random retry interval.
            header, _endpoint = messages[0]
            event, value = struct.unpack("=Hi", header)
            if self.state is not ConnectionState.WAITING:
                self._handle_event(event, value, now)

    def _handle_event(self, event: int, value: int, now: float) -> None:
        if event == zmq.EVENT_CONNECTED:
            self.state = ConnectionState.HANDSHAKE
            self.deadline = now + _HANDSHAKE_TIMEOUT_S
            self._tcp_fd = value
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            if self.failure is Failure.REFUSED:
                # The server was not listening before, so it is a new process. Earlier failures say nothing about it.
                self.failures = 0
            self.state = ConnectionState.CONNECTED
            self.deadline = math.inf
            self.failure = None
            self.established += 1
            self.setup_s = now - self._started_at
        elif event == zmq.EVENT_CONNECT_RETRIED:
            self._attempt_failed(self._diagnose_connect(), now)
        elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self._attempt_failed(Failure.KEY_REFUSED if self._keys else Failure.HUNG_UP, now)
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL and value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
            # The next attempt may come from a new connection, and see only a disconnect.
            self.endpoint.set_mechanism(PLAIN if self._keys else ENCRYPTED)
            self._attempt_failed(Failure.NO_KEYS if self._keys else Failure.KEYS_NEEDED, now)
        elif event == zmq.EVENT_DISCONNECTED and self.state is ConnectionState.CONNECTED:
            if now > self._started_at + self.setup_s + _BACKOFF_RESET_S:
                self.failures = 0
            self._back_off(Failure.LOST, now)
        elif event == zmq.EVENT_DISCONNECTED:
            self._attempt_failed(self._diagnose_disconnect(), now)

    def _diagnose_connect(self) -> Failure:
        """Return why a TCP connect has failed. libzmq reports a lack of descriptors like a refusal."""
        try:
            os.close(os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            if error.errno in NO_DESCRIPTOR_ERRORS:
                self._detail = str(error.strerror)
                return Failure.NO_SOCKET
        return Failure.REFUSED

    def _diagnose_disconnect(self) -> Failure:
        """Return the most likely reason why the server closed the connection during the handshake."""
        assert self.address is not None
        # The server's security mechanism, or "" if it is unknown. A server behind a proxy cannot be asked for it.
        mechanism = ""
        if zmq.SOCKS_PROXY not in self._options:
            mechanism = self.endpoint.mechanism(self.address)
        if not mechanism and self.failure in (Failure.KEYS_NEEDED, Failure.NO_KEYS):
            # Keep the earlier diagnosis. libzmq reports a mismatch of mechanisms only in some attempts: those in which
            # it reads the server's greeting before the server disconnects.
            return self.failure
        if mechanism == ENCRYPTED:
            return Failure.OTHER_KEY if self._keys else Failure.KEYS_NEEDED
        if mechanism == PLAIN and self._keys:
            return Failure.NO_KEYS
        return Failure.HUNG_UP

    def _time_out(self, now: float) -> None:
        failure = Failure.TIMED_OUT if self.state is ConnectionState.CONNECTING else Failure.NO_HANDSHAKE
        self._attempt_failed(failure, now)

    def _attempt_failed(self, failure: Failure, now: float) -> None:
        assert self.address is not None
        self._close_socket()
        self.endpoint.demote(self.address)
        self._observed.append(failure)
        if self._untried:
            self._attempt(self._untried.pop(0), now)
        else:
            most_informative = max(self._observed, key=list(Failure).index)
            self._back_off(most_informative, now)

    def _back_off(self, failure: Failure, now: float) -> None:
        if failure.is_key_error:
            limit_s = _KEY_ERROR_BACKOFF_MAX_S
        elif failure in (Failure.HUNG_UP, Failure.LOST):
            limit_s = self._disconnect_backoff_max_s
        else:
            limit_s = _BACKOFF_MAX_S
        self.state = ConnectionState.WAITING
        self.failure = failure
        doubling_count = min(self.failures, 10)  # The cap prevents an overflow.
        delay_s = self._backoff_min_s * 2**doubling_count
        self.deadline = now + min(delay_s, limit_s)
        self.failures += 1


def set_options(target: zmq.Socket[bytes], options: Mapping[int, int | bytes]) -> None:
    """Set ZeroMQ options on a socket.

    Raises:
        ConfigurationError: An option or its value is invalid.
        zmq.ContextTerminated: The context was terminated.
    """
    for option, value in options.items():
        try:
            target.setsockopt(option, value)
        except zmq.ContextTerminated:
            raise
        except (TypeError, zmq.ZMQError) as error:
            raise ConfigurationError(f"invalid socket option {option!r}={value!r}: {error}") from error


def _tcp_info(descriptor: int) -> tuple[int, ...] | None:
    """Return the `_TCP_INFO` of one of libzmq's descriptors, or None if the system does not provide it."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            # The descriptor belongs to libzmq, and may even have been reused for another file, so it must not be
            # changed or closed. SOCK_NONBLOCK keeps Python from changing its flags, and `detach` keeps it open.
            borrowed = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, descriptor)
            try:
                return read_tcp_info(borrowed, _TCP_INFO)
            finally:
                borrowed.detach()
    return None
