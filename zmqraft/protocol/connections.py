"""Limits the TCP connections that libzmq accepts, and what strangers send, because libzmq has no such limits itself.

libzmq accepts connections until no file descriptor is left, and then files cannot be opened either. So when there are
too many, some are closed: first those of strangers, and then those that have been silent for longest.

libzmq also limits only the frames of a message, not their number, and collects them until the message is complete. So a
thread watches the memory of the process, and closes the connections of strangers that fill it. Other connections are
closed only if they have sent much more than the largest message without completing one.

A stranger is a connection that has not sent a complete message with the secret; see `trust`. Clients that use libzmq
reconnect by themselves.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import math
import os
import random
import socket
import stat
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

import zmq

from zmqraft.errors import ConfigurationError

# Windows does not have it. `check_platform` keeps peers from starting there.
with contextlib.suppress(ImportError):
    import resource

#: The number of file descriptors to ask the system for, and the most connections of a process.
_CONNECTIONS_MAX = 8192
#: From about this many connections on, clients must make a request soon. Each connection takes up to 24 KB.
_CROWDED_MIN = 512
#: How soon, in milliseconds.
_PATIENCE_MS = 100
#: How many connections `limit_connections` looks at, which takes about a millisecond.
_LOOKS = 64
#: Lists the file descriptors of this process, on Linux and macOS.
_OWN_DESCRIPTORS = "/dev/fd"
_NO_DESCRIPTOR = (errno.EMFILE, errno.ENFILE)
#: Why an address cannot be bound, where the system's own words do not help.
_BIND_ERRORS = {
    zmq.EADDRINUSE: "another program uses this address, perhaps a second one with the same id",
    zmq.EADDRNOTAVAIL: "this machine does not have the address; if it is forwarded to this machine, set bind "
    "(router.bind in a file) to 0.0.0.0 and the port",
    errno.ENODEV: "there is no host with this name",
}
#: How many times `with_descriptor` tries, and how many seconds it waits between two attempts.
_ATTEMPTS = 200
_ATTEMPT_INTERVAL = 0.01
#: The fields that `_tcp_info` reads from Linux's struct tcp_info.
_TCP_INFO = struct.Struct("=44xI4xI72xQ8xI")
#: Makes a stranger worse than any silence, in milliseconds.
_STRANGE = 1 << 40
#: The memory of the process is checked whenever its threads have used this many seconds of processor time, so an idle
#: process hardly wakes up for it. Between two checks, a fast client can fill 10 MiB or more.
_WATCH_INTERVAL = 0.01
#: A connection may send this many times the size of the largest message without completing one. One time would be too
#: little, because what waits in the system's buffers counts, too.
_ENDLESS_FACTOR = 2
#: How often the usual amount of memory is updated, in seconds.
_USUAL_INTERVAL = 1.0
#: Until strangers have sent this many bytes together, they are not the reason why the memory grows. An empty frame has
#: two bytes and takes 64 bytes of memory, so this can become 8 MiB.
_HARMLESS_SIZE = 256 * 1024

_Result = TypeVar("_Result")


@dataclass(eq=False)
class _Listener:
    """A port on which a socket accepts connections, and the number of those that a limit has closed, by reason."""

    host: str
    port: int
    closed: Counter[str]
    frame_size_max: int
    on_growth: Callable[[], None]

    def covers(self, host: str, port: int) -> bool:
        """Return whether a local TCP address is this listener's. The application may use the port on another one."""
        return port == self.port and self.host in (host.partition("%")[0], "::" if ":" in host else "0.0.0.0")


@dataclass
class _Client:
    """A connection that is no stranger."""

    #: Its name on a ROUTER.
    identity: bytes
    #: How many bytes it had sent when `cut_endless` first saw it after its last complete message; None before that.
    sent: int | None = None


#: All of this process, which may run several peers.
_listeners: list[_Listener] = []
#: The connections that are no strangers, by inode number. Unlike descriptors, these are not used again soon.
_trusted: dict[int, _Client] = {}
#: Ends the thread that watches the memory while there are listeners.
_unwatched = threading.Event()
_lock = threading.Lock()
#: The application may have seeded the global generator.
_random = random.Random()


def check_platform() -> None:
    """Raise ConfigurationError if this system lacks what a peer and its files need. Clients work everywhere."""
    if "resource" not in globals():
        raise ConfigurationError("a peer and its files need Linux or macOS; on other systems, use a client")


def cannot_bind(url: str, error: zmq.ZMQError) -> ConfigurationError:
    """Return an error that says why a url cannot be bound, and what to do."""
    number = error.errno or 0
    return ConfigurationError(f"cannot bind {url}: {_BIND_ERRORS.get(number, zmq.strerror(number))}")


@contextlib.contextmanager
def accepting(
    listener: zmq.Socket[bytes], closed: Counter[str], on_growth: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Allow closing connections to a bound socket while the context is active.

    ``closed`` counts those that were closed because of a limit, by reason. ``on_growth`` is called in another thread
    when the memory of the process has grown by half of the largest message, and should lead to a call of `cut_endless`.
    """
    global _unwatched
    endpoint, frame_size_max = listener.getsockopt(zmq.LAST_ENDPOINT), listener.getsockopt(zmq.MAXMSGSIZE)
    assert isinstance(endpoint, bytes)
    assert isinstance(frame_size_max, int)
    host, _, port = endpoint.rstrip(b"\0").decode().removeprefix("tcp://").rpartition(":")
    added = _Listener(host.strip("[]").partition("%")[0], int(port), closed, frame_size_max, on_growth)
    with _lock:
        _listeners.append(added)
        if len(_listeners) == 1:
            _unwatched = threading.Event()
            threading.Thread(target=_watch_memory, args=(_unwatched,), name="zmqraft watches", daemon=True).start()
    try:
        yield
    finally:
        with _lock:
            if added in _listeners:  # not in a forked process
                _listeners.remove(added)
            if not _listeners:
                _unwatched.set()


def trust(descriptor: int, identity: bytes = b"") -> None:
    """Note that a connection has sent a complete message with the secret. ``identity`` is its name on a ROUTER."""
    with contextlib.suppress(OSError):
        _trusted[os.fstat(descriptor).st_ino] = _Client(identity)


def is_trusted(descriptor: int) -> bool:
    """Return whether a connection has sent a complete message with the secret."""
    try:
        return os.fstat(descriptor).st_ino in _trusted
    except OSError:
        return False


def _close_inherited() -> None:
    """Close the ports and connections of this program's peers in a forked process.

    Otherwise, they would outlive the peer. Then it could not start again, and the others would not notice its end.
    """
    global _lock
    _lock = threading.Lock()  # another thread may have held the old one
    for descriptor in _descriptors() if _listeners else ():
        _on_owned(descriptor, lambda inherited, _: os.close(inherited.fileno()))
    _listeners.clear()


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_close_inherited)


def source_of(frame: zmq.Frame) -> int:
    """Return the file descriptor of the connection that a frame came from, or -1 if libzmq created the frame itself."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return -1


def key_of(frame: zmq.Frame) -> str:
    """Return the public key of the sender of a frame, or nothing if the connection has no keys.

    Without keys, a client can claim any name. That is no key of anybody who may do more.
    """
    try:
        return str(frame.get("User-Id"))
    except zmq.ZMQError:
        return ""
    except UnicodeDecodeError:
        return "?"


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def _has_our_port(descriptor: int) -> bool:
    """Return whether a descriptor may belong to a listener, without any side effect on it."""
    # On Linux and macOS, for IPv4 and IPv6, the port is in the third and fourth byte of an address.
    address = ctypes.create_string_buffer(4)
    _libc().getsockname(descriptor, address, ctypes.byref(ctypes.c_uint32(len(address))))
    port = int.from_bytes(address.raw[2:], "big")
    return any(listener.port == port for listener in _listeners)


def _on_owned(descriptor: int, act: Callable[[socket.socket, _Listener], _Result]) -> _Result | None:
    """Call ``act`` with a listening or accepted socket of a peer, and its listener. Return None for anything else."""
    if not _has_our_port(descriptor):
        return None
    with contextlib.suppress(OSError):
        # After `socket.setdefaulttimeout`, Python makes each socket that it wraps non-blocking, unless the type says
        # that it already is. With an explicit family and type, it does not ask the system for them.
        kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
        borrowed = socket.socket(socket.AF_INET6, kind, 0, descriptor)
        try:
            address = borrowed.getsockname()
            if borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM and type(address) is tuple:
                for listener in _listeners:
                    if listener.covers(str(address[0]), address[1]):
                        return act(borrowed, listener)
        finally:
            borrowed.detach()
    return None


def _on_accepted(descriptor: int, act: Callable[[socket.socket, _Listener], _Result]) -> _Result | None:
    """Call ``act`` with an accepted connection and its port, and return the result.

    Returns None if the descriptor belongs to something else, or is closed by now.
    """

    def if_connected(connection: socket.socket, listener: _Listener) -> _Result:
        # Raises OSError for a listening socket. Shutting that down would make libzmq abort the process.
        connection.getpeername()
        return act(connection, listener)

    return _on_owned(descriptor, if_connected)


def cut(descriptor: int, reason: str = "") -> None:
    """End an accepted connection, and drop what libzmq has not read yet. Count that if there is a ``reason``.

    Does nothing if the descriptor belongs to something else by now.
    """
    if not _has_our_port(descriptor):
        return  # Closing a duplicate of a file would release the application's POSIX locks on it.
    try:
        # libzmq closes its own descriptor as soon as the connection ends. Then another one can get the same number.
        duplicate = os.dup(descriptor)
    except OSError:  # None is left.
        duplicate = descriptor

    def end(connection: socket.socket, listener: _Listener) -> None:
        # Without this, a client whose data has no room would not notice the end.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.shutdown(socket.SHUT_RDWR)
        if reason:
            listener.closed[reason] += 1
        # In the memory of libzmq, it could still become a hundred times as much.
        while duplicate != descriptor and connection.recv(1 << 20, socket.MSG_DONTWAIT | socket.MSG_TRUNC):
            pass

    _on_accepted(duplicate, end)
    if duplicate != descriptor:
        os.close(duplicate)


def _clients() -> Iterator[tuple[int, _Client]]:
    """Yield the connections that are no strangers, with their descriptors."""
    for descriptor in _descriptors():
        with contextlib.suppress(OSError):
            if (client := _trusted.get(os.fstat(descriptor).st_ino)) is not None:
                yield descriptor, client


def cut_client(identity: bytes) -> None:
    """End the connection with this identity, unless it is a stranger."""
    for descriptor, client in _clients():
        if client.identity == identity:
            cut(descriptor)


def cut_endless(closed: Counter[str]) -> None:
    """Close the connections that have sent more than a whole message since the last one that they have completed.

    Before this, read all complete messages of the listener with this ``closed`` (see `accepting`), and call `trust` for
    each connection that has sent one since the last call. The connections of other listeners are left alone.
    """

    def size(connection: socket.socket, listener: _Listener) -> int | None:
        return _tcp_info(connection)[2] if listener.closed is closed else None

    size_max = _ENDLESS_FACTOR * _frame_size_max()
    for descriptor, client in _clients():
        sent = _on_accepted(descriptor, size)
        if sent is None:
            continue
        if client.sent is None:
            client.sent = sent
        elif sent - client.sent > size_max:
            cut(descriptor, "oversized message")


def connected_hosts(closed: Counter[str]) -> Counter[str]:
    """Return how many connections each address has to the listener with this ``closed``; see `accepting`.

    Returns nothing while no file descriptor is left to find out.
    """

    def host(connection: socket.socket, listener: _Listener) -> str | None:
        return str(connection.getpeername()[0]) if listener.closed is closed else None

    with contextlib.suppress(OSError):
        return Counter(filter(None, (_on_accepted(int(each), host) for each in os.listdir(_OWN_DESCRIPTORS))))
    return Counter()


def _descriptors() -> Iterable[int]:
    """Return all file descriptors of this process."""
    try:
        return map(int, os.listdir(_OWN_DESCRIPTORS))
    except OSError:  # None is left to open the directory.
        return range(resource.getrlimit(resource.RLIMIT_NOFILE)[0])


def _close_worst(badness: Callable[[socket.socket, _Listener], int], reason: str) -> bool:
    """Close the worst quarter of the connections whose ``badness`` is above 0. Return whether there was any."""
    bad = sorted((value, each) for each in _descriptors() if (value := _on_accepted(each, badness)))
    for _, descriptor in bad[len(bad) * 3 // 4 :]:
        cut(descriptor, reason)
    return bool(bad)


def _silence(connection: socket.socket, listener: _Listener) -> int:
    """Return for how long a connection has been silent, and more than that for a stranger."""
    sent_ms, received_ms, _, _ = _tcp_info(connection)
    return 1 + min(sent_ms, received_ms) + (0 if is_trusted(connection.fileno()) else _STRANGE)


def _stall(connection: socket.socket, listener: _Listener) -> int:
    sent_ms, _, _, unsent_size = _tcp_info(connection)
    return 1 + sent_ms if unsent_size else 0


def _tcp_info(connection: socket.socket) -> tuple[int, int, int, int]:
    """Return the milliseconds since data was last sent and received, and how many bytes have arrived and are unsent."""
    if not hasattr(socket, "TCP_INFO"):  # Not Linux: treat all connections alike.
        return 0, 0, 0, 1
    return _TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))


def cut_stalled() -> None:
    """Close connections to clients that do not read, to free the memory of the replies that wait for them."""
    _close_worst(_stall, "too many unread replies")


def _sleep_until_used(seconds: float) -> None:
    """Wait until the threads of this process have used so many seconds of processor time together. Needs Linux."""
    duration = (ctypes.c_long * 2)(0, int(seconds * 1e9))
    if _libc().clock_nanosleep(time.CLOCK_PROCESS_CPUTIME_ID, 0, duration, None) != 0:
        time.sleep(seconds)  # Some sandboxes refuse this clock.


def _frame_size_max() -> int:
    return max((each.frame_size_max for each in [*_listeners]), default=0)


def _watch_memory(unwatched: threading.Event) -> None:
    """Close the connections of strangers if these fill the memory.

    Three of the largest messages have room. What a message takes depends on its frames, which only libzmq sees. So
    this compares the memory of the whole process with that at a time when strangers had sent next to nothing.
    """
    # Clients may have sent much before the first look.
    usual_size, seen_size, update_at, has_closed = math.inf, math.inf, 0.0, False
    wait: Callable[[float], None] = _sleep_until_used
    try:
        statm = open("/proc/self/statm", "rb", buffering=0)  # noqa: SIM115
    except OSError:  # Not Linux.
        return
    with statm:
        while not unwatched.is_set():
            wait(_WATCH_INTERVAL)
            _, resident, shared, *_ = map(int, os.pread(statm.fileno(), 200, 0).split())
            size = (resident - shared) * resource.getpagesize()
            usual_size, seen_size = min(usual_size, size), min(seen_size, size)
            frame_size_max = _frame_size_max()
            # Large frames fill the memory with little processor time.
            wait = time.sleep if size > usual_size + frame_size_max // 2 else _sleep_until_used
            if size > seen_size + frame_size_max // 2:
                seen_size = size
                for each in [*_listeners]:
                    each.on_growth()
            has_grown = size > usual_size + 3 * frame_size_max
            if not has_grown and time.monotonic() < update_at:
                continue
            update_at = time.monotonic() + _USUAL_INTERVAL
            sent = _sent_by_strangers()
            if sum(sent.values()) >= _HARMLESS_SIZE:
                if has_grown:
                    cut(max(sent, key=sent.__getitem__), "oversized message")
                    has_closed = True
            elif has_closed:
                # The C library keeps what was freed. The next strangers could fill that as well before it shows.
                if (trim := getattr(_libc(), "malloc_trim", None)) is not None:
                    trim(0)
                has_closed = False
            else:
                usual_size = size


def _sent_by_strangers() -> dict[int, int]:
    """Return the descriptors of all strangers, and how many bytes each has sent. Forget connections that have ended."""
    sent, trusted, found = {}, [*_trusted], set()
    for descriptor in _descriptors():
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            if status.st_ino in _trusted:
                found.add(status.st_ino)
            elif stat.S_ISSOCK(status.st_mode):
                sent[descriptor] = _on_accepted(descriptor, lambda connection, _: _tcp_info(connection)[2]) or 0
    # Others may have been trusted in the meantime.
    for inode in set(trusted) - found:
        _trusted.pop(inode, None)
    return sent


def with_descriptor(open_one: Callable[[], _Result]) -> _Result:
    """Return ``open_one()``, which opens a file or a socket. If no file descriptor is left, close connections first.

    Raises whatever ``open_one`` raises, but EMFILE only if there is no connection to close.
    """
    for _ in range(_ATTEMPTS):
        try:
            return open_one()
        except (OSError, zmq.ZMQError) as error:
            if error.errno not in _NO_DESCRIPTOR or not _close_worst(_silence, "too many connections"):
                raise
        # Give libzmq time to close the descriptors.
        time.sleep(_ATTEMPT_INTERVAL)
    return open_one()


def limit_connections() -> bool:
    """Close connections if there are too many, or if no file descriptor is left for new clients.

    Returns whether there is a flood of connections without a request. Then call this again soon, because each call
    closes only a few of them, at random. So a flood does not hold up the peer.
    """
    try:
        descriptors = os.listdir(_OWN_DESCRIPTORS)
    except OSError as error:
        if error.errno in _NO_DESCRIPTOR:
            _close_worst(_silence, "too many connections")
        return False
    if len(descriptors) <= _CROWDED_MIN:
        return False
    looked_at = [*map(int, _random.sample(descriptors, min(_LOOKS, len(descriptors))))]
    silences = {each: silence for each in looked_at if (silence := _on_accepted(each, _silence))}
    # An estimate, because most descriptors may belong to the program around the peer.
    count = len(descriptors) * len(silences) / len(looked_at)
    if count > _CONNECTIONS_MAX:
        _close_worst(_silence, "too many connections")
    if count <= _CROWDED_MIN:
        return False
    unused = [each for each, silence in silences.items() if silence > _STRANGE + _PATIENCE_MS]
    for descriptor in unused:
        cut(descriptor, "too many connections")
    return bool(unused)


def raise_descriptor_limit() -> None:
    """Raise this process's limit to 8192 file descriptors, or as far as the system allows. It often starts at 1024."""
    check_platform()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _CONNECTIONS_MAX if hard == resource.RLIM_INFINITY else min(_CONNECTIONS_MAX, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
