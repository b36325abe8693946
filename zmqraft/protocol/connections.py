"""Helpers for file descriptors and connection metadata, shared by storage, the engine and the transport."""

from __future__ import annotations

import contextlib
import errno
import importlib.util
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import TypeVar

import zmq

from zmqraft.errors import ConfigurationError

#: The errors which mean that the process, or the system, has run out of file descriptors.
NO_DESCRIPTOR_ERRORS = (errno.EMFILE, errno.ENFILE)
#: The retry limit of `with_descriptor`.
_ATTEMPTS = 200
#: The delay between attempts, in seconds.
_RETRY_DELAY = 0.01
#: The position of tcpi_snd_mss in Linux's struct tcp_info. A real kernel never reports a segment size of 0.
_SEGMENT_SIZE = slice(16, 20)

#: Functions that close connections to free file descriptors, and return whether they closed any.
reclaimers: list[Callable[[], bool]] = []

_Result = TypeVar("_Result")


def check_platform() -> None:
    """Raise ConfigurationError if this platform cannot run a peer or open its files. Clients run everywhere."""
    # The `resource` module exists only on Unix.
    if importlib.util.find_spec("resource") is None:
        raise ConfigurationError("a peer and its files need Linux or macOS; on other systems, use a client")


def read_tcp_info(connection: socket.socket, layout: struct.Struct) -> tuple[int, ...] | None:
    """Return the fields of Linux's struct tcp_info that ``layout`` selects, or None if the system lacks them.

    The struct is shorter before Linux 4.6 and under emulation, and some sandboxes leave most of its fields 0.
    """
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        with contextlib.suppress(OSError, struct.error):
            data = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, layout.size)
            if any(data[_SEGMENT_SIZE]):
                return layout.unpack(data)
    return None


def with_descriptor(opener: Callable[[], _Result]) -> _Result:
    """Call ``opener`` to open a file or socket, evicting connections if descriptors are exhausted.

    Returns:
        The result of ``opener``.

    Raises:
        OSError: ``opener`` failed. EMFILE and ENFILE propagate only if eviction does not help.
        zmq.ZMQError: The same, for a ZeroMQ socket.
    """
    for _ in range(_ATTEMPTS):
        try:
            return opener()
        except (OSError, zmq.ZMQError) as error:
            if error.errno not in NO_DESCRIPTOR_ERRORS:
                raise
            has_reclaimed = any(reclaim() for reclaim in reclaimers)
            if not has_reclaimed:
                raise
        # Wait before the next attempt, because libzmq closes the descriptors asynchronously.
        time.sleep(_RETRY_DELAY)
    return opener()


def source_of(frame: zmq.Frame) -> int:
    """Return the file descriptor of the connection that delivered a frame, or -1 if libzmq created the frame."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return -1


def key_of(frame: zmq.Frame) -> str:
    """Return the public key of a frame's sender, or an empty string for a plaintext connection."""
    # The peer's authentication handler stores the key in the User-Id property.
    # A plaintext client can forge this property, but gains nothing: plaintext connections already have full access.
    try:
        return str(frame.get("User-Id"))
    except zmq.ZMQError:
        return ""
    except UnicodeDecodeError:
        return "?"  # The property is forged, and matches no key.
