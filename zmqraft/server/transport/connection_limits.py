"""Limits on accepted TCP connections and on the memory that they consume. libzmq enforces neither.

libzmq accepts connections until file descriptors are exhausted, and then files cannot be opened either. Excess
connections are therefore evicted: unauthenticated ones first, then those that have been idle longest.

libzmq limits the size of a frame, but not the number of frames in a message, and it buffers all frames until the
message is complete. A watchdog thread therefore monitors the memory of the process, and evicts unauthenticated
connections that make it grow.
Authenticated connections are evicted only after sending far more than the maximum message size without completing a
message.

A connection is authenticated once it has sent a complete message with the secret; see `mark_authenticated`. After an
eviction, clients that use libzmq reconnect automatically.

libzmq has no API for its connections. This module finds them by scanning the file descriptors of the process for
sockets whose local address belongs to a listener (see `track_listener`).

Scans also run in the peer's thread, so they must not release the GIL for each descriptor: while an application thread
is busy, getting the GIL back takes up to a millisecond each time. `os.listdir`, `os.fstat` and
`socket.socket.getsockname` all release the GIL, so scans use `select.poll` and `ctypes.PyDLL` instead.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import math
import os
import random
import select
import socket
import struct
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

import zmq

from zmqraft._process import call_after_fork
from zmqraft.protocol.connections import NO_DESCRIPTOR_ERRORS, check_platform, read_tcp_info, reclaimers

# Unavailable on Windows, where `check_platform` prevents peers from starting.
with contextlib.suppress(ImportError):
    import fcntl
    import resource
    import termios

#: The descriptor limit to request from the system, and the maximum number of connections per process.
_CONNECTIONS_MAX = 8192
#: Approximate number of connections that may stay unauthenticated for longer than `_AUTH_TIMEOUT_MS`. Any more count as
#: a flood. Some are legitimate, as when all clients come to a new leader at once. Each connection uses up to 24 KB.
_OVERLOAD_MIN = 512
#: Milliseconds after which an unauthenticated connection may be evicted during a flood.
_AUTH_TIMEOUT_MS = 100
#: The number of descriptors that `limit_connections` samples, which takes about a millisecond.
_SAMPLE_SIZE = 64
#: Describes this process, on Linux.
_OWN_STATUS = "/proc/self/status"
#: Holds a struct sockaddr_in6 or a struct sockaddr_in.
_AddressBuffer = ctypes.c_char * 28
#: The fields that `_tcp_info` reads from Linux's struct tcp_info, in the order of `_TcpInfo`: tcpi_last_data_sent,
#: tcpi_last_data_recv, tcpi_bytes_received and tcpi_notsent_bytes.
_TCP_INFO = struct.Struct("=44xI4xI72xQ8xI")
#: The socket option of macOS for the bytes in the send buffer.
_SO_NWRITE = 0x1024
#: Added to the idle time of an unauthenticated connection. It exceeds any real idle time, so such connections are
#: evicted first.
_UNAUTHENTICATED_PENALTY_MS = 1 << 40
#: Without statistics: the seconds for which a send buffer must stay full before its connection counts as stalled.
_STALL_SECONDS = 1.0
#: Seconds after which a scan says nothing about that, because the connection may have recovered meanwhile.
_SCAN_TTL = 5.0
#: Seconds between memory checks. They are normally measured in CPU time of the process, so an idle process rarely wakes
#: up. A fast client can consume 10 MiB or more between two checks.
_WATCH_INTERVAL = 0.01
#: The number of those intervals for which the last listener waits for the watchdog to end.
_JOIN_ATTEMPTS = 100
#: Limit on the size of an incomplete message, as a multiple of the maximum message size. A factor of 1 would be
#: too low, because data in kernel buffers counts too.
_OVERSIZE_FACTOR = 2
#: Seconds between updates of the baseline memory use.
_BASELINE_INTERVAL = 1.0
#: Unauthenticated connections are blamed for memory growth only if they have sent at least this many bytes in total. An
#: empty frame is 2 bytes on the wire and 64 bytes in memory, so less data cannot take more than 8 MiB.
_HARMLESS_SIZE = 256 * 1024

_Result = TypeVar("_Result")
#: A host and a port.
_Address = tuple[str, int]


@dataclass(eq=False)
class _Listener:
    """A listening TCP endpoint. See `track_listener` for ``evictions`` and ``on_growth``."""

    host: str
    port: int
    evictions: Counter[str]
    frame_size_max: int
    on_growth: Callable[[], None]

    def covers(self, host: str, port: int) -> bool:
        """Return whether a local address belongs to this listener."""
        # The port alone does not tell, because the application may use the same port on another interface.
        wildcard = "::" if ":" in host else "0.0.0.0"
        return port == self.port and self.host in (host, wildcard)


@dataclass
class _Authenticated:
    """An authenticated connection."""

    #: The routing id on the ROUTER.
    identity: bytes
    #: The total bytes that the client had sent at the first `disconnect_oversized` after its last complete message, or
    #: None until that call. All further bytes belong to an incomplete message.
    sent_baseline: int | None = None


class _TcpInfo(NamedTuple):
    """The kernel's statistics of a connection."""

    since_send_ms: int
    since_receive_ms: int
    received_size: int
    unsent_size: int


#: Stands in where the system has no statistics, so that all connections are alike, and none is too large.
_UNKNOWN = _TcpInfo(since_send_ms=0, since_receive_ms=0, received_size=0, unsent_size=0)
#: Without statistics: the first and the last time of the consecutive scans that have found a send buffer equally full.
_blocked: dict[tuple[int, _Address | None, int | None], tuple[float, float]] = {}
#: All listeners in the process, which may belong to several peers.
_listeners: list[_Listener] = []
#: Authenticated connections by descriptor and remote address. The descriptor alone does not identify a connection,
#: because the system reuses its number as soon as the connection is closed.
_authenticated: dict[tuple[int, _Address | None], _Authenticated] = {}
#: Stops the memory watchdog, which runs while there are listeners.
_stop_watchdog = threading.Event()
_watchdog: threading.Thread
#: Protects changes of `_listeners` and of the watchdog.
_lock = threading.Lock()
#: A separate random generator, because the application may have seeded the global generator.
_random = random.Random()


@contextlib.contextmanager
def track_listener(
    listener: zmq.Socket[bytes], evictions: Counter[str], on_growth: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Enforce the limits on the socket's most recently bound endpoint, while the context is active.

    Exit the context just before closing the socket, because that resets the connections that have a backlog.

    Args:
        listener: The socket.
        evictions: Counts evicted connections by reason. Also identifies the listener in later calls.
        on_growth: Called in the watchdog thread when memory use has grown by half the maximum message size. It should
            schedule `disconnect_oversized`.
    """
    global _stop_watchdog, _watchdog
    endpoint = listener.getsockopt(zmq.LAST_ENDPOINT)
    frame_size_max = listener.getsockopt(zmq.MAXMSGSIZE)
    assert isinstance(endpoint, bytes)
    assert isinstance(frame_size_max, int)
    url = endpoint.rstrip(b"\0").decode()
    host, _, port = url.removeprefix("tcp://").rpartition(":")
    # An IPv6 host is in brackets and may have a zone, as in "[fe80::1%eth0]".
    host, _, _zone = host.strip("[]").partition("%")
    tracked = _Listener(host, int(port), evictions, frame_size_max, on_growth)
    with _lock:
        _listeners.append(tracked)
        if len(_listeners) == 1:
            _stop_watchdog = threading.Event()
            _watchdog = threading.Thread(
                target=_watch_memory, args=[_stop_watchdog], name="zmqraft watchdog", daemon=True
            )
            _watchdog.start()
    try:
        yield
    finally:
        _disconnect_backlogged(tracked)
        with _lock:
            # In a forked child, `_close_inherited` has already emptied the list.
            if tracked in _listeners:
                _listeners.remove(tracked)
            stopping = None if _listeners else _watchdog
            if stopping is not None:
                _stop_watchdog.set()
        if stopping is not None:
            _join_watchdog(stopping)


def _disconnect_backlogged(closing: _Listener) -> None:
    """Reset the connections of a listener that have unsent data.

    libzmq aborts the process if a connection with a half-sent message ends just as its socket closes (its issue 3442).
    """

    def has_backlog(connection: socket.socket, listener: _Listener) -> bool:
        if listener is not closing:
            return False
        info = _tcp_info(connection) or _UNKNOWN
        return info.unsent_size > 0 or not _is_writable(connection)

    for descriptor in _descriptors():
        if _with_connection(descriptor, has_backlog):
            disconnect(descriptor)


def _join_watchdog(watchdog: threading.Thread) -> None:
    """Wait for the stopped watchdog. It sleeps for an interval of CPU time, which an idle process would never use."""
    for _ in range(_JOIN_ATTEMPTS):
        spin_until = time.process_time() + _WATCH_INTERVAL
        while watchdog.is_alive() and time.process_time() < spin_until:
            pass
        watchdog.join(_WATCH_INTERVAL)


def mark_authenticated(descriptor: int, identity: bytes = b"") -> None:
    """Record that a connection has sent a complete message with the secret. ``identity`` is its routing id."""
    if (remote := _remote_address(descriptor)) is not None:
        _authenticated[descriptor, remote] = _Authenticated(identity)


def is_authenticated(descriptor: int) -> bool:
    """Return whether a connection has sent a complete message with the secret."""
    return (descriptor, _remote_address(descriptor)) in _authenticated


def _close_inherited() -> None:
    """Close the inherited listeners and connections of peers in a forked child.

    The child's copies would keep these sockets open after a peer has stopped. That peer could then not bind its port
    again, and the other peers would not detect that it has stopped.
    """
    global _lock
    _lock = threading.Lock()  # Another thread may have held the old lock at the time of the fork.
    if not _listeners:
        return
    for descriptor in _descriptors():
        _with_peer_socket(descriptor, lambda inherited, _: os.close(inherited.fileno()))
    _listeners.clear()


call_after_fork(_close_inherited)


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


@functools.cache
def _libc_with_gil() -> ctypes.PyDLL:
    """Return the C library, loaded so that its functions do not release the GIL."""
    return ctypes.PyDLL(None)


def _address(query: Callable[..., int], descriptor: int) -> _Address | None:
    """Call getsockname or getpeername. Return None if that fails, or if the descriptor is not an IP socket."""
    buffer = _AddressBuffer()
    buffer_size = ctypes.c_uint32(len(buffer))
    if query(descriptor, buffer, ctypes.byref(buffer_size)) != 0:
        return None
    data = buffer.raw
    # On Linux, a sockaddr starts with a 16-bit family. On macOS and BSD, a length byte precedes an 8-bit family.
    family = int.from_bytes(data[:2], sys.byteorder) if sys.platform == "linux" else data[1]
    if family not in (socket.AF_INET, socket.AF_INET6):
        return None
    # The port follows in network byte order, and then the host. IPv6 has 4 bytes of flow information between them.
    host = data[4:8] if family == socket.AF_INET else data[8:24]
    port = int.from_bytes(data[2:4])
    return socket.inet_ntop(family, host), port


def _remote_address(descriptor: int) -> _Address | None:
    return _address(_libc_with_gil().getpeername, descriptor)


def _listener_of(descriptor: int) -> _Listener | None:
    """Return the listener that has the local address of a descriptor, without side effects on the descriptor."""
    if (address := _address(_libc_with_gil().getsockname, descriptor)) is not None:
        for listener in _listeners:
            if listener.covers(*address):
                return listener
    return None


def _with_peer_socket(descriptor: int, action: Callable[[socket.socket, _Listener], _Result]) -> _Result | None:
    """Call ``action`` if the descriptor is a peer's listening or accepted socket. Otherwise return None."""
    listener = _listener_of(descriptor)
    if listener is None:
        return None
    with contextlib.suppress(OSError):
        # Wrap libzmq's descriptor in a Python socket, without changing its blocking mode. If the application has called
        # `socket.setdefaulttimeout`, Python sets that mode, unless SOCK_NONBLOCK says that the socket is non-blocking
        # already. The family may be wrong, and is given only to keep Python from querying it.
        kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
        borrowed = socket.socket(socket.AF_INET6, kind, proto=0, fileno=descriptor)
        try:
            if borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM:
                return action(borrowed, listener)
        finally:
            borrowed.detach()
    return None


def _with_connection(descriptor: int, action: Callable[[socket.socket, _Listener], _Result]) -> _Result | None:
    """Call ``action`` if the descriptor is an open connection that a peer accepted. Otherwise return None."""
    # Skip listening sockets, which have no remote address. If ``action`` shut one down, libzmq would abort the process.
    if _remote_address(descriptor) is None:
        return None
    return _with_peer_socket(descriptor, action)


def disconnect(descriptor: int, reason: str = "") -> None:
    """Reset an accepted connection and discard its unread data. If ``reason`` is given, count the eviction.

    Does nothing if the descriptor has been reused for something other than a peer's connection.
    """
    if _listener_of(descriptor) is None:
        # The number may now belong to a file of the application. Duplicating it below, and closing the duplicate,
        # would release the application's POSIX locks on that file.
        return
    try:
        # Work on a duplicate. libzmq closes its own descriptor as soon as the connection ends, and the number can then
        # be reused for something else.
        duplicate = os.dup(descriptor)
    except OSError:  # Descriptors are exhausted.
        duplicate = descriptor
    has_duplicate = duplicate != descriptor

    def reset(connection: socket.socket, listener: _Listener) -> None:
        # Lingering for 0 seconds makes the kernel send a TCP reset. A client that is blocked on a full send window
        # would not notice an orderly shutdown.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.shutdown(socket.SHUT_RDWR)
        if reason:
            listener.evictions[reason] += 1
        # Discard the unread data, which could expand a hundredfold in memory if libzmq read it. That is safe only on a
        # duplicate: after the shutdown, libzmq may close its own descriptor, and the data would then be taken from
        # whichever socket gets that number next.
        if has_duplicate:
            while connection.recv(1 << 20, socket.MSG_DONTWAIT | socket.MSG_TRUNC):
                pass

    _with_connection(duplicate, reset)
    if has_duplicate:
        os.close(duplicate)


def _clients() -> Iterator[tuple[int, _Authenticated]]:
    """Yield ``(descriptor, client)`` for each authenticated connection that is still open."""
    for (descriptor, remote), client in _authenticated.copy().items():
        if _remote_address(descriptor) == remote:
            yield descriptor, client


def disconnect_clients(identities: set[bytes]) -> None:
    """Reset the authenticated connections with these routing ids."""
    for descriptor, client in _clients():
        if client.identity in identities:
            disconnect(descriptor)


def disconnect_oversized(evictions: Counter[str]) -> None:
    """Evict connections that have sent over `_OVERSIZE_FACTOR` times the maximum message size in an incomplete message.

    Affects only the authenticated connections of the listener that was tracked with the counter ``evictions``.

    Before each call, read all complete messages from that listener. Then call `mark_authenticated` for every connection
    that has delivered a message since the previous call, which restarts the count of that connection's bytes.
    """

    def size(connection: socket.socket, listener: _Listener) -> int | None:
        if listener.evictions is not evictions:
            return None
        return _received_size(connection, listener)

    size_max = _OVERSIZE_FACTOR * _frame_size_max()
    for descriptor, client in _clients():
        sent = _with_peer_socket(descriptor, size)
        if sent is None:
            continue
        if client.sent_baseline is None:
            client.sent_baseline = sent
        elif sent - client.sent_baseline > size_max:
            disconnect(descriptor, "oversized message")


def connected_hosts(evictions: Counter[str]) -> Counter[str]:
    """Return a listener's number of connections by remote address. Empty while descriptors are exhausted.

    Each listener has its own ``evictions`` counter, so that object identifies the listener.
    """

    def host_of(connection: socket.socket, listener: _Listener) -> str | None:
        if listener.evictions is not evictions:
            return None
        remote = _remote_address(connection.fileno())
        if remote is None:
            return None
        remote_host, _port = remote
        return remote_host

    with contextlib.suppress(OSError):
        hosts = [_with_peer_socket(descriptor, host_of) for descriptor in _open_descriptors()]
        return Counter(host for host in hosts if host is not None)
    return Counter()


def _open_descriptors() -> list[int]:
    """Return all file descriptors of this process. Raises OSError if none is free."""
    after_label = b""
    with contextlib.suppress(FileNotFoundError), open(_OWN_STATUS, "rb", buffering=0) as status:
        _, _, after_label = status.read().partition(b"\nFDSize:")
    if not after_label:  # Other systems than Linux, and some sandboxes.
        return [*map(int, os.listdir("/dev/fd"))]
    # FDSize is the size of the process's descriptor table, so every open descriptor is lower.
    table_size = int(after_label.split()[0])
    soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    candidates = range(min(table_size, soft_limit))
    # One poll tests all candidates: it reports POLLNVAL for a closed descriptor, even if no events are requested.
    poller = select.poll()
    no_events = 0
    for descriptor in candidates:
        poller.register(descriptor, no_events)
    closed = {descriptor for descriptor, events in poller.poll(0) if events & select.POLLNVAL}
    return [descriptor for descriptor in candidates if descriptor not in closed]


def _descriptors() -> Iterable[int]:
    """Like `_open_descriptors`, but return all possible descriptors if none is free."""
    try:
        return _open_descriptors()
    except OSError:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return range(soft_limit)


def _evict(score: Callable[[socket.socket, _Listener], int], reason: str) -> bool:
    """Evict the top quarter of the connections with a positive score. Return whether there were any."""
    ranked = []
    for descriptor in _descriptors():
        value = _with_connection(descriptor, score)
        # The value is None if the descriptor is not a peer's connection, and 0 if the connection must be kept.
        if value:
            ranked.append((value, descriptor))
    ranked.sort()
    for _, descriptor in ranked[len(ranked) * 3 // 4 :]:
        disconnect(descriptor, reason)
    return bool(ranked)


def _evict_idle() -> bool:
    return _evict(_idle_score, "too many connections")


# Code that cannot open a file or socket for lack of descriptors calls the reclaimers, and then tries again.
reclaimers.append(_evict_idle)


def _idle_score(connection: socket.socket, listener: _Listener) -> int:
    """Return the idle time in milliseconds, plus the penalty if the connection is unauthenticated."""
    info = _tcp_info(connection) or _UNKNOWN
    # Add 1, because a score of 0 would exempt the connection from eviction.
    score = 1 + min(info.since_send_ms, info.since_receive_ms)
    if not is_authenticated(connection.fileno()):
        score += _UNAUTHENTICATED_PENALTY_MS
    return score


def _received_size(connection: socket.socket, listener: _Listener) -> int:
    return (_tcp_info(connection) or _UNKNOWN).received_size


def _tcp_info(connection: socket.socket) -> _TcpInfo | None:
    fields = read_tcp_info(connection, _TCP_INFO)
    return None if fields is None else _TcpInfo(*fields)


def _is_writable(connection: socket.socket) -> bool:
    poller = select.poll()
    poller.register(connection, select.POLLOUT)
    return bool(poller.poll(0))


def _queued_size(connection: socket.socket) -> int | None:
    """Return the bytes in a connection's send buffer, or None if the system does not tell."""
    with contextlib.suppress(OSError):
        if sys.platform == "darwin":
            return connection.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
        return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return None


def disconnect_stalled() -> None:
    """Evict clients that have stopped reading, to free the replies queued for them."""
    global _blocked
    blocked = {}
    now = time.monotonic()

    def stall_score(connection: socket.socket, _: _Listener) -> int:
        """Return 0 if all data has been sent. Otherwise, return a score that grows the longer nothing is sent."""
        if (info := _tcp_info(connection)) is not None:
            return 1 + info.since_send_ms if info.unsent_size else 0
        if _is_writable(connection):
            return 0
        # The send buffer of a client that reads a backlog is full too, but the amount in it changes.
        key = (connection.fileno(), _remote_address(connection.fileno()), _queued_size(connection))
        first_at, last_at = _blocked.get(key, (now, now))
        if now > last_at + _SCAN_TTL:
            first_at = now
        blocked[key] = (first_at, now)
        return int(1000 * (now - first_at)) if now >= first_at + _STALL_SECONDS else 0

    _evict(stall_score, "too many unread replies")
    _blocked = blocked


def _sleep_cpu_time(seconds: float) -> None:
    """Sleep for ``seconds`` of process CPU time. Linux only."""
    # A struct timespec has whole seconds and nanoseconds. Only the latter are set, so ``seconds`` must be below 1.
    timespec = (ctypes.c_long * 2)(0, int(seconds * 1e9))
    no_flags = 0
    if _libc().clock_nanosleep(time.CLOCK_PROCESS_CPUTIME_ID, no_flags, timespec, None) != 0:
        time.sleep(seconds)  # Some sandboxes do not support this clock.


def _frame_size_max() -> int:
    """Return the largest frame size limit of any listener. For a peer's ROUTER, that is the maximum message size."""
    # Iterate over a copy, because other threads may change the list.
    return max((listener.frame_size_max for listener in [*_listeners]), default=0)


def _watch_memory(stop: threading.Event) -> None:
    """Evict unauthenticated connections while they inflate the memory of the process.

    The memory that a connection uses cannot be measured, because it depends on the framing, which only libzmq sees. So
    the watchdog compares the resident size of the whole process with a baseline, which it updates only while the
    unauthenticated connections have sent almost nothing. If the process grows by more than three messages of maximum
    size, the unauthenticated connection that has sent the most is evicted.
    """
    # Start without a baseline: clients may have sent a lot before the first check.
    baseline = math.inf
    # The lowest size since the listeners' ``on_growth`` was last called.
    notified_size = math.inf
    next_update = 0.0
    has_evicted = False
    wait: Callable[[float], None] = _sleep_cpu_time
    try:
        statm = open("/proc/self/statm", "rb", buffering=0)  # noqa: SIM115
    except OSError:  # Not Linux.
        return
    with statm:
        while not stop.is_set():
            wait(_WATCH_INTERVAL)
            size = _private_memory_size(statm.fileno())
            baseline = min(baseline, size)
            notified_size = min(notified_size, size)
            frame_size_max = _frame_size_max()
            # Large frames consume memory while using little CPU time. So once memory has grown, pace the checks by
            # elapsed time instead of CPU time.
            wait = time.sleep if size > baseline + frame_size_max // 2 else _sleep_cpu_time
            if size > notified_size + frame_size_max // 2:
                notified_size = size
                for listener in [*_listeners]:
                    listener.on_growth()
            has_grown = size > baseline + 3 * frame_size_max
            if not has_grown and time.monotonic() < next_update:
                continue
            next_update = time.monotonic() + _BASELINE_INTERVAL
            sent = _sent_unauthenticated()
            if sum(sent.values()) >= _HARMLESS_SIZE:
                if has_grown:
                    largest_sender = max(sent, key=sent.__getitem__)
                    disconnect(largest_sender, "oversized message")
                    has_evicted = True
            elif has_evicted:
                # Return the freed memory to the system before the next baseline is taken. If malloc retained it, the
                # next attacker could fill that memory without raising the resident size.
                if (trim := getattr(_libc(), "malloc_trim", None)) is not None:
                    trim(0)
                has_evicted = False
            else:
                baseline = size


def _private_memory_size(statm_descriptor: int) -> int:
    """Return the resident bytes of this process, without shared pages, from an open ``/proc/self/statm``."""
    line = os.pread(statm_descriptor, 200, 0)  # At most 200 bytes, from the start of the file.
    _total_pages, resident_pages, shared_pages, *_ = map(int, line.split())
    return (resident_pages - shared_pages) * resource.getpagesize()


def _sent_unauthenticated() -> dict[int, int]:
    """Return the bytes received per unauthenticated descriptor, and prune closed connections from `_authenticated`."""
    sent = {}
    # Assume that every known connection is closed, until the scan finds it. The keys are copied first, so that a
    # connection that another thread adds during the scan is not pruned.
    closed = {*_authenticated.copy()}
    for descriptor in _descriptors():
        if (remote := _remote_address(descriptor)) is not None:
            closed.discard((descriptor, remote))
            if (descriptor, remote) not in _authenticated:
                sent[descriptor] = _with_peer_socket(descriptor, _received_size) or 0
    for key in closed:
        _authenticated.pop(key, None)
    return sent


def limit_connections() -> bool:
    """Evict connections if there are too many, or if descriptors are exhausted.

    Each call handles only a random sample, so that a flood cannot stall the peer.

    Returns:
        Whether there is a flood of unauthenticated connections. If so, call again soon.
    """
    try:
        descriptors = _open_descriptors()
    except OSError as error:
        if error.errno in NO_DESCRIPTOR_ERRORS:
            _evict_idle()
        return False
    if len(descriptors) <= _OVERLOAD_MIN:
        return False
    sample = _random.sample(descriptors, min(_SAMPLE_SIZE, len(descriptors)))
    scores = {}
    for descriptor in sample:
        score = _with_connection(descriptor, _idle_score)
        if score is not None:
            scores[descriptor] = score
    # Estimate the number of connections from the sample, because most descriptors may belong to the application.
    connection_count = len(descriptors) * len(scores) / len(sample)
    if connection_count > _CONNECTIONS_MAX:
        _evict_idle()
    # Only an unauthenticated connection that has been idle for longer than the timeout can exceed this score.
    timeout_score = _UNAUTHENTICATED_PENALTY_MS + _AUTH_TIMEOUT_MS
    expired = [descriptor for descriptor, score in scores.items() if score > timeout_score]
    expired_count = len(descriptors) * len(expired) / len(sample)
    if expired_count <= _OVERLOAD_MIN:
        return False
    for descriptor in expired:
        disconnect(descriptor, "too many connections")
    return True


def raise_descriptor_limit() -> None:
    """Raise the soft limit on file descriptors, often 1024, to 8192 or to the hard limit if that is lower."""
    check_platform()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = _CONNECTIONS_MAX if hard == resource.RLIM_INFINITY else min(_CONNECTIONS_MAX, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
