"""Helpers for file descriptors and connection metadata, shared by storage, the engine and the transport."""

from __future__ import annotations

import errno
import importlib.util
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

#: Functions that close connections to free file descriptors, and return whether they closed any.
reclaimers: list[Callable[[], bool]] = []

_Result = TypeVar("_Result")


def check_platform() -> None:
    """Raise ConfigurationError if this platform cannot run a peer or open its files. Clients run everywhere."""
    # The `resource` module exists only on Unix.
    if importlib.util.find_spec("resource") is None:
        raise ConfigurationError("a peer and its files need Linux or macOS; on other systems, use a client")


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
