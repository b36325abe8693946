"""The `Channel` of a `Peer` or an `Observer`, which also decides what state their objects show.

A channel carries the application's calls to the leader, through a `CallSession`. Its *driver* runs that session, either
in an I/O thread or in an event loop. The *first catch-up* is the moment at which the local copy has everything that was
committed before the start. Until then, the objects cannot be read, and no call is sent.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent import futures
from typing import Final

from zmqraft._process import check_process, make_sigterm_effective
from zmqraft.api.ready_emitter import Emitter
from zmqraft.errors import RequestTimeoutError
from zmqraft.replicated.agent.agent import Agent, Phase
from zmqraft.replicated.caller.calls import Channel, ChannelDriver, check_not_in_command
from zmqraft.replicated.caller.session import Routing
from zmqraft.replicated.messages import Position
from zmqraft.replicated.store.kernel import current_pid
from zmqraft.replicated.store.records import Store
from zmqraft.replicated.store.view import View

#: An alias for the hot path, because Python 3.11 is slow to look up the members of an enum.
_RUNNING: Final = Phase.RUNNING


class LocalCopyChannel(Channel):
    """Connects an agent with the application: its objects, its calls and its callbacks.

    Args:
        agent: The agent whose local copy the objects show.
        is_stepwise: Whether the objects move on to a newer state only in the driver's thread. In an event loop, they
            then change only while the application awaits something. If false, each read sees the latest state.
        timeout: The seconds for which a read waits for the first catch-up. A stepwise read never waits.
    """

    def __init__(self, agent: Agent, *, is_stepwise: bool, timeout: float) -> None:
        super().__init__(agent.new_session())
        self.agent = agent
        self.random = agent.platform.random
        self.events = Emitter()
        #: The functions to call in the driver's thread after the objects have changed, or the agent has stopped. The
        #: dict serves as an ordered set.
        self.watchers: dict[Callable[[], None], None] = {}
        self._is_stepwise = is_stepwise
        self._timeout = timeout
        # The id of the process that has passed `_check_readable`, or 0. One comparison with it lets a read skip the
        # check, but still detects a fork.
        self._reader_id = 0
        # The "leader" events that wait for the first catch-up, because their callbacks may read the objects.
        self._leader_events: deque[tuple[str | None, str]] = deque()
        # The store that stepwise objects show until the next `advance`. It is None until they are read again, and in
        # that time, a change of the local copy need not wake the driver.
        self._shown: Store | None = None
        self._shown_lock = threading.RLock()
        # The routing and the members that were last passed to the session.
        self._routing: Routing | None = None
        self._members = agent.members
        # Whether `_on_change` has scheduled an `_update` that has not run yet.
        self._is_posted = False
        self._is_open = False
        # Whether the "error" event has been emitted.
        self._has_failed = False
        # A call completes only once the objects show its effect.
        self.session.applied = self.advance
        # Hold all calls until the first catch-up, because code that does not fit the data must not write.
        self.session.held_by = self._problem
        #: The current `view`. For a test peer, also the views of the objects that it had before each deploy.
        self.views: list[View] = []
        self.adopt_objects()

    def adopt_objects(self) -> None:
        """Attach the objects in the agent's catalog to a new `View`, so that they show the local copy's state."""
        agent = self.agent
        latest = self._stepwise_store if self._is_stepwise else self._store
        view = View(agent.catalog, latest, agent.platform.wall_seconds)
        self.view = view
        view.is_starting = self._reader_id == 0
        view.is_in_use = lambda: agent.phase is _RUNNING and self.view is view
        view.adopt(agent.catalog)
        self.views.append(view)

    def open(self, driver: ChannelDriver) -> None:
        """Begin to use a driver for the session. Call this between `Agent.claim_start` and `Agent.start`."""
        self.driver = driver
        self.session.post = driver.post
        self.process_id = os.getpid()
        self._is_open = True
        self.agent.on_change = self._on_change
        self.agent.on_leader = self._on_leader
        self.agent.started.add_done_callback(lambda _: driver.post(self._update))

    def close(self) -> None:
        """Fail the pending calls and stop the driver, after the agent has stopped."""
        if self._is_open:
            self.driver.close()
        for watcher in [*self.watchers]:
            watcher()

    def check(self) -> None:
        check_not_in_command()
        self.check_process()
        if self.agent.phase is not _RUNNING:
            error = self.agent.error
            if error is not None:
                raise error
        if self._is_open:
            self.driver.check()
        if self.view.pinned() is not None:
            raise RuntimeError("inside `with peer.reading()`, the objects cannot change; leave the block first")

    def check_process(self) -> None:
        """Raise ClosedError in a process that was forked after the start."""
        if self._is_open:
            check_process(self.process_id, "peer")

    @property
    def has_caught_up(self) -> bool:
        """Whether the local copy has everything that was committed before the start, so that it may be read."""
        started = self.agent.started
        return started.done() and started.exception() is None

    def _check_readable(self) -> None:
        """Wait for the first catch-up if the caller may block, and raise an error if it has not happened."""
        self.check_process()  # In a forked child, the state would never change again.
        agent = self.agent
        # The library's own threads must not wait, because the catch-up depends on them. They can get here through a
        # callback or a log handler.
        is_library_thread = threading.current_thread().name.lower().startswith("zmqraft")
        may_wait = not self._is_stepwise and not is_library_thread
        if may_wait and agent.phase is _RUNNING and not self.has_caught_up:
            futures.wait([agent.started], min(self._timeout, threading.TIMEOUT_MAX))
        if not self.has_caught_up:
            raise agent.error or self._not_caught_up(may_wait)
        self._reader_id = os.getpid()
        self.view.is_starting = False

    @property
    def problem(self) -> str | None:
        # The agent always needs the leader, while this channel's session may have been idle since an earlier outage.
        return self.agent.search_problem if self.has_caught_up else self._problem()

    def _problem(self) -> str:
        return self.agent.problem or "no leader has responded, or the data is still loading"

    def start_timeout_error(self, seconds: float) -> RequestTimeoutError:
        """Return the error for a start that has timed out."""
        problem = self._problem()
        error = RequestTimeoutError(
            f"{self.agent.id} has not caught up with the cluster within {seconds:g} s: {problem}"
        )
        error.problem = problem
        return error

    def _not_caught_up(self, has_waited: bool) -> RequestTimeoutError:
        problem = self._problem()
        when = f"within {self._timeout:g} s" if has_waited else "yet"
        remedy = "`await peer.refresh()` first, or check `peer.ready`" if self._is_stepwise else "check `peer.ready`"
        error = RequestTimeoutError(
            f"cannot read the objects: {self.agent.id} has not caught up with the cluster {when} ({problem}); {remedy}"
        )
        error.problem = problem
        return error

    def _store(self) -> Store:
        if self._reader_id != current_pid():
            self._check_readable()
        return self.agent.local_copy.state.store

    def _stepwise_store(self) -> Store:
        if self._reader_id != current_pid():
            self._check_readable()
        if (store := self._shown) is None:
            with self._shown_lock:
                # Another thread may have chosen a store since the check above.
                store = self._shown or self.agent.local_copy.state.store
                self._shown = store
        return store

    def advance(self) -> Position:
        """Let the objects show the latest state, and return its position.

        For stepwise objects, only the driver's thread may call this.
        """
        position = self.agent.local_copy.state.position
        # Take the lock only for stepwise objects. A blocking caller may run this method in its own thread (the *direct
        # path*; see `caller.direct`), where it must hold no lock that other threads need.
        if self._is_stepwise:
            with self._shown_lock:
                self._shown = None
        return position

    def _on_leader(self, leader_id: str | None, reason: str) -> None:
        self._leader_events.append((leader_id, reason))
        self.driver.post(self._update)

    def _on_change(self) -> None:
        """Handle a change of the agent, in any thread. Wake the driver only if the change matters to it."""
        agent = self.agent
        if (wake_caller := self.session.wake_caller) is not None:
            wake_caller()
        with self._shown_lock:
            has_waiters = self.session.is_waiting or self.watchers
            is_awaited = self._shown is not None or has_waiters
        # While someone waits for entries, the applier thread must not rest between batches.
        is_urgent = wake_caller or has_waiters
        if is_urgent and agent.member and agent.member.peer:
            agent.member.peer.hurry()
        has_cluster_changed = agent.routing is not self._routing or agent.members is not self._members
        needs_update = is_awaited or has_cluster_changed or agent.phase is not _RUNNING
        if needs_update and not self._is_posted:
            self._is_posted = True
            self.driver.post(self._update)

    def _update(self, now: float) -> None:
        """Pass the agent's changes on to the session, the watchers and the callbacks. Runs in the driver's thread."""
        self._is_posted = False
        self._routing = self.agent.routing
        if self._members is not self.agent.members:
            self._members = self.agent.members
            self.session.learn(self._members)
        self.advance()
        self.session.on_applied()
        if (error := self.agent.error) is not None:
            self.session.close(error)
        self.session.set_routing(self._routing, now)
        if self.session.held_by is not None and self.has_caught_up:
            self.session.release()
        for watcher in [*self.watchers]:
            watcher()
        while self._leader_events and self.has_caught_up:
            leader_id, reason = self._leader_events.popleft()
            self.events.emit("leader", leader_id, reason)
        if self.agent.phase is Phase.FAILED and not self._has_failed:
            self._has_failed = True
            make_sigterm_effective()
            self.events.emit("error", self.agent.error)
