"""The ZeroMQ contexts of clients, and a way to start a context that keeps libzmq from aborting the process.

A context starts its threads with its first socket, and aborts if descriptors or threads have run out. So contexts start
before the first call, which may come under load, and only after a check that raises an exception instead.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from typing import Any, Self, cast

import zmq

#: A context has an I/O thread, and one that disposes of closed sockets.
CONTEXT_THREAD_COUNT = 2
#: Each of those threads has a poller, and an eventfd or a socket pair.
_DESCRIPTORS_PER_THREAD = 3
#: The longest wait for the kernel to release a thread that has ended, in milliseconds.
_RELEASE_MS_MAX = 1000

_started: weakref.WeakSet[zmq.Context[Any]] = weakref.WeakSet()
#: By class and process id. A forked child keeps its parent's contexts, so that their finalizers do not run.
_instances: dict[tuple[type, int], ClientContext] = {}


class ClientContext(zmq.Context[zmq.Socket[bytes]]):
    """The default context of clients. Each subclass has a separate instance.

    pyzmq's shared context allows only 1,023 sockets, or 170 subscribers, and its first socket makes that limit final.
    """

    @classmethod
    def instance(cls, io_threads: int = 1) -> Self:
        """Return the context of this process. This takes no lock, since a fork could leave one held."""
        key = (cls, os.getpid())
        if key not in _instances:
            context = cls(io_threads)
            context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
            if _instances.setdefault(key, context) is not context:
                context.term()  # Another thread was first.
        return cast(Self, _instances[key])


def start_context(context: zmq.Context[Any]) -> None:
    """Start the threads of a context, once. Raises the errors of `check_resources`."""
    if context not in _started:
        check_resources()
        context.socket(zmq.PAIR).close()
        _started.add(context)


def check_resources(thread_count: int = CONTEXT_THREAD_COUNT) -> None:
    """Check that libzmq could start this many threads now. Call this just before a context's first socket.

    Raises:
        OSError: The process is short of file descriptors.
        RuntimeError: The process is short of threads.
    """
    may_end = threading.Event()
    with contextlib.ExitStack() as stack:
        for _ in range(thread_count * _DESCRIPTORS_PER_THREAD):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        try:
            for _ in range(thread_count):
                thread = threading.Thread(target=may_end.wait, name="zmqraft resource check", daemon=True)
                thread.start()
                stack.callback(_await_release, thread)
        finally:
            may_end.set()


def _await_release(thread: threading.Thread) -> None:
    """Wait until a thread no longer counts against Linux's limits, which it still does when `join` returns."""
    thread.join()
    for _ in range(_RELEASE_MS_MAX):
        if not os.path.exists(f"/proc/self/task/{thread.native_id}"):
            return
        time.sleep(0.001)
