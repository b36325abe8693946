"""Gives the `Host` of a running peer real I/O, background threads and clocks. The simulator has its own `Platform`."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from random import Random
from typing import Any, Final, Literal, NamedTuple, TypeVar, cast

from zmqraft._accel import EXTENSIONS, EXTENSIONS_DISABLED, env_flag
from zmqraft._logging import get_logger
from zmqraft.api import PeerHandle, ReadyEmitter
from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.driver import Driver
from zmqraft.client.io.requester import Requester, new_session
from zmqraft.config.settings import Limits
from zmqraft.constants import PEER_STATUS, REQUEST_BROADCAST_URL, VERSION
from zmqraft.errors import ConfigurationError, LocalProtocolError, RemoteProtocolError
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.contexts import start_context
from zmqraft.server.engine.clients.router import ReplyQueue
from zmqraft.server.engine.engine import Changes
from zmqraft.server.engine.peers.addresses import local_urls
from zmqraft.server.engine.queues import Wakeup
from zmqraft.server.host.host import Host, HostedMachine, Route, ThreadName
from zmqraft.server.host.interface import MachineKind
from zmqraft.server.host.local_updates import PrivateContext
from zmqraft.server.runtime.adapter import hosted
from zmqraft.server.runtime.parts import Parts
from zmqraft.server.transport.auth import exposed_files
from zmqraft.server.transport.broadcast import BroadcastStateMachine, allow_insecure
from zmqraft.server.transport.sockets import PeerSockets
from zmqraft.server.transport.tracking import prepare_tracking, send_tracked
from zmqraft.storage import OS_FILE_SYSTEM, FileLog, FileSystem

# To an operator, these are records of the peer itself.
logger = get_logger("zmqraft.server.runtime.peer")

# An alias for the hot path, because Python 3.11 is slow to look up the members of an enum.
_OBJECTS: Final = MachineKind.OBJECTS

#: The field ``build`` of the status.
_BUILD = "compiled" if EXTENSIONS else "pure" if EXTENSIONS_DISABLED else "fallback"
#: Milliseconds that a clean shutdown waits for the last replies to be sent.
_CLOSE_LINGER_MS = 200
#: Seconds that a closing peer waits for a thread that runs the application's code. For other threads, it has no limit.
_APPLICATION_TIMEOUT = 30.0
#: The background threads other than the applier, in the order of their start, and the seconds to wait for each.
_CLOSE_TIMEOUTS: dict[ThreadName, float | None] = {
    "preallocation": None,
    "sync": None,
    "compaction": _APPLICATION_TIMEOUT,
}
#: Seconds for which `Platform.hurry` has effect.
_HURRY_SECONDS = 0.1

_Result = TypeVar("_Result")


class _Worker(NamedTuple):
    """A background thread and its queue of jobs. Putting None into the queue stops the thread."""

    thread: threading.Thread
    jobs: SimpleQueue[Callable[[], None] | None]


class RealPlatform:
    """The `Platform` of a real peer: the system's clocks, ZeroMQ sockets, and threads."""

    now = staticmethod(time.monotonic)
    wall_seconds = staticmethod(time.time)
    file_system: FileSystem = OS_FILE_SYSTEM

    def __init__(self, parts: Parts, random: Random, peer: ReadyEmitter, limits: Limits) -> None:
        settings = parts.settings
        self._settings = settings
        self.random = random
        self.run_id = os.urandom(8)
        self.emit = peer.emit
        self._set_ready = peer.set_ready
        self._thread: threading.Thread | None = None
        self._threads: dict[str, _Worker] = {}
        self.peer_wakeup = Wakeup()
        self.applier_wakeup = Wakeup()
        # Ends the applier thread's rest after a batch; see `HostedMachine.apply_delay`.
        self._rest = Wakeup()
        # Until this time, the applier thread does not rest.
        self._hurry_until = -math.inf
        self._is_stopping = False
        # Whether the shutdown has given up waiting for the applier thread.
        self._is_applier_busy = False
        storage = parts.resources.pop_all()
        parts.resources.callback(self._close_storage, storage)
        parts.resources.callback(self._stop_applier_thread)
        try:
            machine = hosted(parts.state_machine)
        except ConfigurationError:
            parts.state_machine.close()
            raise
        parts.resources.callback(self._close_machine, machine)
        if env_flag("ZMQRAFT_APPLY_SINGLY"):
            limits.apply_size_max = 0  # A batch always has at least one entry.
        host = Host(settings, parts.log, parts.persistence, machine, self, limits)
        engine = host.engine
        self.host = host
        self._engine = engine
        self._sockets = PeerSockets(engine, self.peer_wakeup, host.on_wake, host.machine.message_count_max)
        # Bound directly, because delegating methods would add a call to the hot path.
        self.identify = self._sockets.identify
        self.receive = self._sockets.receive
        self.send = self._sockets.send
        self.wake = self._sockets.wake
        self._send_tracked = functools.partial(send_tracked, engine.unread)
        # Publishes entries once they are applied, unless the state machine is itself the publisher.
        self._publisher: BroadcastStateMachine | None = None
        # Protects _publisher, which both the peer's thread and the applier thread use. The applier thread publishes the
        # entries itself, because passing each batch to the peer's thread would interrupt the compiled commit loop.
        self._publisher_lock = threading.Lock()
        if isinstance(parts.state_machine, BroadcastStateMachine):
            parts.state_machine.dropped = engine.dropped
            if settings.insecure:
                allow_insecure(parts.state_machine)
        elif settings.broadcast.url is not None:
            self._publisher = BroadcastStateMachine.from_settings(settings)
            self._publisher.dropped = engine.dropped

    def run(self, is_closing: Callable[[], bool], on_ended: Callable[[], None]) -> None:
        """Run the host in the calling thread until it is closing. Call ``on_ended`` before stopping the threads."""
        host = self.host
        self._thread = threading.current_thread()
        prepare_tracking()
        start_context(PrivateContext.instance())
        # An application's start and restore can take minutes. Meanwhile, clients and probes must find the port closed.
        if host.machine.has_own_thread:
            host.start()
        with contextlib.ExitStack() as stack:
            self._sockets.open(stack, is_closing)
            stack.callback(self._stop_applier)
            for name in _CLOSE_TIMEOUTS:
                self._start_thread(name)
                stack.callback(self._stop_thread, name)
            # The callbacks run in reverse order. So this one aborts a snapshot in progress before the shutdown waits
            # for the compaction thread.
            stack.callback(host.compactor.close)
            stack.callback(on_ended)
            if not host.machine.has_own_thread:
                host.start()
            self._applier_jobs().put(self._run_applier)
            if self._publisher is not None:
                stack.callback(self._close_publisher, self._publisher)
                self._publisher.start(cast(PeerHandle, host))  # It submits no updates.
            if EXTENSIONS:
                host.use_commit_loop(self._sockets.loop_io())
            self._set_ready()
            while not (is_closing() and host.may_stop()):
                host.begin()
                host.finish()
            # Only a clean shutdown flushes the last replies. After a failure, nothing more may be sent.
            self._sockets.linger_ms = _CLOSE_LINGER_MS

    def close(self, error: BaseException | None) -> None:
        """Fail all pending requests. Call this after `run`."""
        self.host.close(error)
        self._sockets.close()

    # --- threads ------------------------------------------------------------------------------------------------------

    def _start_thread(self, name: ThreadName | Literal["applier"]) -> None:
        jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

        def run() -> None:
            while (job := jobs.get()) is not None:
                job()
                del job  # Do not keep its batch or snapshot alive while this thread waits.

        thread = threading.Thread(target=run, name=f"zmqraft {self._settings.id} {name}", daemon=True)
        thread.start()
        self._threads[name] = _Worker(thread, jobs)

    def _stop_thread(self, name: ThreadName) -> None:
        """Let a thread finish its jobs, and wait for it to end."""
        thread, jobs = self._threads[name]
        jobs.put(None)
        timeout = _CLOSE_TIMEOUTS[name]
        thread.join(timeout)
        if thread.is_alive():
            logger.error("%s: closing although the %s thread is still busy after %g s", self.host.id, name, timeout)

    def _run_applier(self) -> None:
        host = self.host
        is_stopping = False
        while not is_stopping:
            self.applier_wakeup.wait(math.inf)
            # Read the flag first, so that an exclusive state machine still runs the jobs from before the stop.
            is_stopping = self._is_stopping
            try:
                while self._may_apply() and host.applier.run_next():
                    pass
            except BaseException as error:
                host.applier.fail(error)
            may_rest = host.machine.apply_delay > 0 and not is_stopping
            if may_rest and time.monotonic() >= self._hurry_until:
                self._rest.wait(host.machine.apply_delay)

    def _may_apply(self) -> bool:
        """Return whether another job may begin. An application's backlog can take minutes, and a restart replays it."""
        return not self._is_stopping or self.host.machine.kind is _OBJECTS

    def _applier_jobs(self) -> SimpleQueue[Callable[[], None] | None]:
        """Return the job queue of the applier thread, and start that thread if necessary.

        The thread lives from the state machine's first call to its last, which is longer than `run`.
        """
        if "applier" not in self._threads:
            self._start_thread("applier")
        return self._threads["applier"].jobs

    def call_in_applier(self, function: Callable[[], _Result], timeout: float | None = None) -> _Result:
        future: Future[_Result] = Future()
        self._applier_jobs()  # This starts the thread if necessary.
        self.submit("applier", function, future.set_result, future.set_exception)
        return future.result(timeout)

    def in_applier_thread(self) -> bool:
        applier = self._threads.get("applier")
        return applier is not None and threading.current_thread() is applier.thread

    def _stop_applier(self) -> None:
        """End `_run_applier`, and wait for that. The thread stays, to close the state machine."""
        self._is_stopping = True
        self.applier_wakeup.set()
        try:
            # This empty job runs once `_run_applier` has returned.
            self.call_in_applier(lambda: None, _APPLICATION_TIMEOUT)
        except TimeoutError:
            self._is_applier_busy = True
            message = "%s: closing although the applier thread is still busy after %g s"
            logger.error(message, self._settings.id, _APPLICATION_TIMEOUT)

    def _close_machine(self, machine: HostedMachine) -> None:
        if not machine.has_own_thread:
            machine.close()
        elif self._is_applier_busy:
            self._applier_jobs().put(machine.close)
        else:
            self.call_in_applier(machine.close)

    def _stop_applier_thread(self) -> None:
        if (applier := self._threads.get("applier")) is not None:
            applier.jobs.put(None)
            if not self._is_applier_busy:
                applier.thread.join()

    def _close_storage(self, storage: contextlib.ExitStack) -> None:
        """Close the files and unlock the directory, once no thread runs the state machine or writes its snapshot.

        Otherwise, a new peer could apply the same entries to the same database a second time.
        """
        busy = [worker.thread for worker in self._threads.values() if worker.thread.is_alive()]
        if not busy:
            storage.close()
            return

        def close_later() -> None:
            for thread in busy:
                thread.join()
            storage.close()

        logger.error("%s: the data directory stays locked until the state machine has stopped", self._settings.id)
        threading.Thread(target=close_later, name=f"zmqraft {self._settings.id} unlock", daemon=True).start()

    def hurry(self) -> None:
        self._hurry_until = time.monotonic() + _HURRY_SECONDS
        self._rest.set()

    def submit(
        self,
        thread: ThreadName | Literal["applier"],
        work: Callable[[], _Result],
        on_done: Callable[[_Result], object],
        on_error: Callable[[BaseException], object],
    ) -> None:
        def job() -> None:
            try:
                result = work()
            except BaseException as error:
                on_error(error)
            else:
                on_done(result)

        self._threads[thread].jobs.put(job)

    def in_peer_thread(self) -> bool:
        return threading.current_thread() is self._thread

    def in_helper_thread(self) -> bool:
        """Return whether the caller runs in a background thread of this peer. The shutdown waits for all of those."""
        return threading.current_thread() in self.helper_threads or self.host.local_updates.in_client_thread()

    @property
    def helper_threads(self) -> list[threading.Thread]:
        workers = [*self._threads.values()]  # A copy, because another thread may add a worker.
        return [worker.thread for worker in workers]

    # --- sockets ------------------------------------------------------------------------------------------------------

    def reply(self, replies: ReplyQueue) -> None:
        replies.flush(self._sockets.router, self._send_tracked)

    def connect(self, peers: list[tuple[str, str]], driver_type: type[Driver]) -> Requester:
        settings = self._settings
        options = ClientOptions(
            secret=settings.secret,
            keys=settings.keys,
            data_size_max=settings.max_log_entry_data_size,
            context=PrivateContext.instance(),
        )
        session = new_session(dict(peers) | local_urls(settings), options, follows_leader=True)
        session.local_urls = local_urls(settings)
        return Requester(session, driver_type(session, options), options, name=f"the client of peer {settings.id}")

    def on_changes(self, changes: Changes) -> None:
        if changes.links or changes.role:
            self._sockets.update_links()
        if changes.configuration or changes.links or changes.leader:
            self._sockets.update_keys()
        if changes.role and self._publisher is not None:
            with self._publisher_lock:
                self._publisher.on_role_change(self._engine.raft.role.value, self._engine.raft.current_term)

    def on_applied(self, index: int, batch: EntryBatch | None) -> None:
        if batch is not None:
            self._sockets.io_threads.update_policy(len(batch))
        publisher = self._publisher
        if publisher is None:
            return
        # Entries that predate the start are not published. Subscribers fetch them if necessary.
        first_index = self._engine.writer.inherited_index + 1
        with self._publisher_lock:
            if batch is not None and index >= first_index:
                publisher.apply_entries(batch.slice(first_index, index), self._engine.raft.current_term)
            publisher.skip(index)

    def _close_publisher(self, publisher: BroadcastStateMachine) -> None:
        with self._publisher_lock:
            publisher.close()

    def on_message(self, route: Route, message_type: bytes) -> bool:
        if message_type == PEER_STATUS:
            try:
                self.host.send(route, Protocols.PEER_STATUS.encode_response(self.status()))
            except LocalProtocolError:
                raise  # The engine logs and counts it.
            except Exception as error:
                raise RemoteProtocolError(f"the status is not available: {error!r}") from error
        elif message_type == REQUEST_BROADCAST_URL and self._publisher is not None:
            self._publisher.on_message(route, message_type, ())
        else:
            return False
        return True

    def maintain(self, now: float) -> float:
        self._sockets.check_keys(now)
        due = None
        with self._publisher_lock:
            if self._publisher is not None:
                due = self._publisher.tick(now)
        deadline = self._sockets.enforce_limits(now)
        if due is not None:
            deadline = min(deadline, due)
        return deadline

    def status(self) -> dict[str, Any]:
        """Return the peer's status (docs/status.md)."""
        fields = {
            "url": self._settings.url,
            "label": self._settings.label,
            "version": VERSION,
            "build": _BUILD,
            "clock": time.time(),
            **self._disk_status(),
            "exposed": exposed_files(self._settings),
            **self._sockets.status(time.monotonic()),
        }
        return self.host.status(**fields)

    def _disk_status(self) -> dict[str, Any]:
        log = self.host.log
        if isinstance(log, FileLog):
            with contextlib.suppress(OSError):
                return log.disks.status()
        return dict.fromkeys(("diskFree", "diskPath", "logDiskFree", "logDiskSize"))
