"""The life of a peer: it opens its parts, runs in a thread of its own, and releases them when it is closed or fails.

`ZmqRaft` is the public interface in front of this. The asyncio peer, the command and the test helpers need more than
that interface offers, so they get the `Lifecycle` from `lifecycle_of`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from random import Random
from typing import Any, Final

from zmqraft._logging import LOG_QUEUE, get_logger
from zmqraft._process import check_interpreter, check_process, join, make_sigterm_effective
from zmqraft.api import ReadyEmitter
from zmqraft.client.io.io_thread import RequestFuture, complete
from zmqraft.config.settings import Limits
from zmqraft.errors import (
    RESTART_REMEDY,
    ClosedError,
    CorruptionError,
    NotSupportedError,
    PeerFailedError,
    ZmqRaftError,
)
from zmqraft.server.engine.disk_space import FULL_DISK_REMEDY
from zmqraft.server.host.host import Host
from zmqraft.server.host.interface import MachineKind
from zmqraft.server.host.local_updates import LocalUpdates, own_machine_error
from zmqraft.server.runtime.parts import Parts
from zmqraft.server.runtime.real_platform import RealPlatform
from zmqraft.storage.fs.failure import is_disk_full

# To an operator, these are records of the peer itself.
logger = get_logger("zmqraft.server.runtime.peer")

# An alias for the hot path, because Python 3.11 is slow to look up the members of an enum.
_PLAIN_LOG: Final = MachineKind.PLAIN_LOG

#: Opens the parts of a peer when it starts. Its argument is a function that returns whether to abort the start.
PartsOpener = Callable[[Callable[[], bool]], Parts]


class Lifecycle:
    """The thread, the platform and the resources of one peer, from before its start until it has stopped.

    Args:
        peer_id: The id of the peer.
        emitter: Gets the peer's events, and the flag that it is ready.
        parts: The parts, which this takes over at once, or a function that `open` calls for them.
        on_open: Called with the parts once they are open.
    """

    def __init__(
        self, peer_id: str, emitter: ReadyEmitter, parts: Parts | PartsOpener, on_open: Callable[[Parts], None]
    ) -> None:
        self._id = peer_id
        self._emitter = emitter
        self._parts = parts
        self._on_open = on_open
        self._limits = Limits()
        self._platform: RealPlatform | None = None
        self._resources = contextlib.ExitStack()
        # Protects _thread and is_closing in `start` and `stop`. Reentrant, because a signal handler may close the peer.
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None
        self._process_id: int | None = None
        # Has the host in each thread that has passed `host_for_apply`, whose checks cost as much as the rest of a call.
        self._checked_callers = threading.local()
        #: Whether the peer was told to stop.
        self.is_closing = False
        self._has_loop_ended = False
        # For each pending future of `submit_status`, a function that fails it.
        self._status_failures: set[Callable[[], None]] = set()
        #: Set once the peer has stopped and has released its resources.
        self.stopped = threading.Event()
        #: The exception that stopped the peer.
        self.error: BaseException | None = None
        if isinstance(parts, Parts):
            self._open(parts)

    # --- state --------------------------------------------------------------------------------------------------------

    @property
    def state(self) -> str:
        """See `ZmqRaft.state`."""
        if self.error is not None:
            return "failed"
        if self.stopped.is_set() or self._thread is None or self._platform is None:
            return "closed"
        return self._platform.host.engine.raft.role.value

    @property
    def has_opened(self) -> bool:
        """Whether the peer has taken over its parts. This stays true after it has stopped."""
        return self._platform is not None

    @property
    def platform(self) -> RealPlatform:
        """The platform. Raises ClosedError unless the peer `has_opened`."""
        if self._platform is None:
            if self.is_closing or self.error:
                raise ClosedError("the peer is closed")
            raise ClosedError("the peer is not started")
        return self._platform

    def started_host(self) -> Host:
        """Return the host. Raise ClosedError before `start`, because a request would never complete."""
        check_interpreter()
        if self._thread is None and not self.stopped.is_set():
            raise ClosedError("the peer is not started: use it in a `with` block, or call `start`")
        return self.platform.host

    @property
    def local_updates(self) -> LocalUpdates:
        """The `LocalUpdates` of the `started_host`."""
        return self.started_host().local_updates

    @property
    def threads(self) -> list[threading.Thread]:
        """The threads in which the peer may run the application's code."""
        threads = [] if self._thread is None else [self._thread]
        return threads if self._platform is None else threads + self._platform.helper_threads

    def in_own_thread(self) -> bool:
        """Return whether the shutdown waits for the calling thread."""
        if threading.current_thread() is self._thread:
            return True
        platform = self._platform
        return platform is not None and (platform.in_helper_thread() or platform.host.machine.in_machine_thread())

    # --- calls --------------------------------------------------------------------------------------------------------

    def check_has_results(self) -> None:
        """Raise NotSupportedError if the peer has no state machine, or ClosedError if it has not been started."""
        if self.started_host().machine.kind is _PLAIN_LOG:
            raise NotSupportedError(
                f"peer {self._id} has no state machine, so apply() has no result, and nothing was sent. Start it with "
                "one, or use ZmqRaftClient.request_update() to append without a result"
            )

    def host_for_apply(self) -> Host:
        """Return the `started_host`, or raise an error if the calling thread cannot wait for an update's result."""
        host: Host | None = getattr(self._checked_callers, "host", None)
        # A thread cannot become one of the peer's own, but it can begin to run the state machine's event loop.
        if host is None or host.machine.in_machine_thread() or sys.is_finalizing():
            host = self.started_host()
            self.check_has_results()
            host.local_updates.check_can_wait()
            self._checked_callers.host = host
        return host

    def _check_not_forked(self) -> None:
        if self._process_id is not None:
            check_process(self._process_id, "peer")

    def poll_leader(self) -> bool:
        """See `HasLeader`. A leader that does not replicate to this peer cannot complete its updates."""
        host = self.platform.host
        return host.engine.raft.known_leader_id is not None and host.local_updates.poll_leader()

    def submit_compaction(self, *, force: bool, install: bool = False) -> Future[int]:
        """Begin a `ZmqRaft.compact` or a `ZmqRaft.install_snapshot`. Cancelling the future does not stop it."""
        self._check_not_forked()
        request = self.started_host().compactor.request(force=force, install=install)
        # Unlike `request`, this future is safe from KeyboardInterrupt, and cannot hang a signal handler.
        future: RequestFuture[int] = RequestFuture()

        def copy(_: object) -> None:
            error = request.exception()
            result = None if error else request.result()
            complete(future, result, error)

        request.add_done_callback(copy)
        self.platform.wake()
        return future

    def submit_status(self) -> Future[dict[str, Any]]:
        """Return a future of the status. It stays pending while the peer is stalled, and fails if the peer stops."""
        check_interpreter()
        future: RequestFuture[dict[str, Any]] = RequestFuture()
        future.set_running_or_notify_cancel()

        def fail() -> None:
            complete(future, error=ClosedError("the peer is closed"))

        def collect() -> None:
            try:
                future.set_result(self.platform.status())
            except Exception as error:
                future.set_exception(error)

        self._status_failures.add(fail)
        future.add_done_callback(lambda _: self._status_failures.discard(fail))
        if self._thread is None or self._platform is None or self._has_loop_ended:
            fail()
        elif not self._emitter.is_ready and self.in_own_thread():
            # The peer's thread waits for `StateMachineBase.start`, which may be the caller.
            complete(future, error=ClosedError("the peer is not started"))
        else:
            self._platform.host.call_soon(collect)
        return future

    def submit_status_to_wait(self) -> Future[dict[str, Any]]:
        """Like `submit_status`, but raise an error if the caller would wait for the future forever."""
        self._check_not_forked()
        future = self.submit_status()
        if not future.done() and threading.current_thread() is self._thread:
            raise own_machine_error()
        return future

    # --- start --------------------------------------------------------------------------------------------------------

    def forgo_listening(self) -> None:
        """Let a sole founder create its cluster at once, because no other one can exist. Call this before `open`."""
        self._limits.founder_listen_time = 0.0

    def open(self, stopped: Callable[[], bool]) -> None:
        """Open the parts, unless they are open. See `build_peer` for ``stopped`` and the errors."""
        if not isinstance(self._parts, Parts):
            self._open(self._parts(stopped))

    def _open(self, parts: Parts) -> None:
        """Take ownership of the parts. If the platform cannot be created, close them."""
        self._parts = parts
        with parts.resources:
            self._id = parts.settings.id
            self._on_open(parts)
            self._platform = RealPlatform(parts, Random(), self._emitter, self._limits)
            self._resources = parts.resources.pop_all()

    def start(self, while_running: contextlib.AbstractContextManager[object]) -> None:
        """Start the peer's thread, which opens the parts and runs the host inside the context ``while_running``."""
        with self._lock:
            if self._thread is not None or self.is_closing:
                raise ClosedError("this peer was already started or closed; create a new one")
            self._process_id = os.getpid()
            name = f"zmqraft {self._id}"
            self._thread = threading.Thread(target=self._run, args=[while_running], name=name, daemon=True)
            self._thread.start()

    def _run(self, while_running: contextlib.AbstractContextManager[object]) -> None:
        try:
            with while_running:
                self._run_host()
        finally:
            self._finalize()

    def _run_host(self) -> None:
        try:
            self.open(lambda: self.is_closing)
            if not self.is_closing:
                self.platform.run(lambda: self.is_closing, self._on_loop_ended)
        except BaseException as error:
            # A `stop` during the startup interrupts it with ClosedError, which is not a failure.
            is_closed_early = self.is_closing and not self._emitter.is_ready
            if not (is_closed_early and isinstance(error, ClosedError)):
                self._fail(error)

    # --- shutdown -----------------------------------------------------------------------------------------------------

    @property
    def waits_for_updates(self) -> bool:
        """Whether closing the peer waits for its submissions. A peer that has failed does, to report the lost ones."""
        return self._platform is not None and not self.is_closing

    def forgo_transfer(self) -> None:
        """Keep the peer from transferring the leadership when it closes, because no member will be left to take it."""
        if self._platform is not None:
            self._platform.host.forgo_transfer()

    def begin_stop(self) -> None:
        """Make a running peer stop, without waiting for that."""
        self.is_closing = True
        self.platform.host.local_updates.submissions.abandon()
        self.platform.wake()

    def stop(self) -> None:
        """Make the peer stop, and wait for that unless the shutdown waits for the caller."""
        with self._lock:
            is_first = not self.is_closing
            self.is_closing = True
            thread = self._thread
            platform = self._platform
        if platform is not None:
            platform.host.local_updates.submissions.abandon()
            platform.wake()
        if thread is None:
            # The peer was never started, so it has no thread that would release its resources.
            if is_first:
                self._finalize()
            else:
                self.stopped.wait()
            return
        # The peer's own threads cannot wait for the shutdown, because the shutdown waits for them.
        if not self.in_own_thread():
            is_joined = join(thread)
            if not is_joined:
                logger.warning(
                    "close() was called in a signal handler, and returns before the thread %r has ended", thread.name
                )

    def _on_loop_ended(self) -> None:
        """Fail the status futures. The state machine may wait for one, and the shutdown waits for that machine."""
        self._has_loop_ended = True
        for fail in self._status_failures.copy():
            fail()

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, CorruptionError) and error.remedy is not None and self._emitter.is_ready:
            # The storage's remedy is meant for a peer that cannot start.
            error = CorruptionError(
                error.problem, remedy=RESTART_REMEDY, path=error.path, offset=error.offset, index=error.index
            ).with_traceback(error.__traceback__)
        self.error = error
        if isinstance(error, ZmqRaftError):
            # A PeerFailedError wraps an exception from the state machine, whose author needs the traceback.
            cause = error.__cause__ if isinstance(error, PeerFailedError) else None
            logger.critical("%s: stopped: %s", self._id, error, exc_info=cause)
        else:
            logger.critical("%s: stopped by an unexpected error", self._id, exc_info=error)
        if is_disk_full(error):
            logger.error("%s: the disk is full. %s", self._id, FULL_DISK_REMEDY)
        make_sigterm_effective()
        self._emitter.emit("error", error)

    def _finalize(self) -> None:
        if self.stopped.is_set():
            return
        self._on_loop_ended()
        if self._platform is not None:
            self._platform.close(self.error)
        try:
            self._resources.close()
        except Exception as error:
            if self.error is None:
                self._fail(error)
        LOG_QUEUE.flush()  # The application may exit as soon as it learns that the peer has stopped.
        self.stopped.set()
        self._emitter.emit("close")
