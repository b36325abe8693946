"""The lifecycle of a process that holds a local copy: it starts, catches up, stays up to date, and closes.

A *member* runs a Raft peer, and applies its own log. An *observer* copies the leader's state, and then polls it for
entries. A *standby* is a further process with the id of a member, such as a web worker. It acts as an observer until it
can lock the data directory, and then becomes the member.

The background work consists of *routines*. A routine is a generator that yields either a request, to receive the
response, or the time until which it wants to sleep. All routines run in the thread of one `CallSession`, which sends
their requests to the leader. The first routine is `Agent._run`.
"""

from __future__ import annotations

import enum
import itertools
import math
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from zmqraft._logging import LOG_QUEUE, get_logger
from zmqraft.config.settings import ObjectLimits
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import (
    AccessDeniedError,
    ClosedError,
    ConfigurationError,
    CorruptionError,
    NotSupportedError,
    PeerFailedError,
    RemoteProtocolError,
    ReplicaFailedError,
    RequestError,
    RequestTimeoutError,
    SchemaError,
    ZmqRaftError,
)
from zmqraft.protocol import EntryBatch, decode_json
from zmqraft.protocol.packing import unpack
from zmqraft.protocol.part_size import next_part_size
from zmqraft.protocol.status.objects import UNREADABLE_KINDS
from zmqraft.replicated import compatibility
from zmqraft.replicated.agent.member import Member, Threads
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.caller.session import CallSession, Routine, Routing, SessionDriver, Task
from zmqraft.replicated.leader.clock import REPORT_INTERVAL
from zmqraft.replicated.local_copy import LocalCopy, State
from zmqraft.replicated.messages import PING, REFRESH, Announce, Operation, Position, ReadEntries, ReadState, Response
from zmqraft.replicated.store import formats
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.records import SnapshotLoader, Store
from zmqraft.replicated.store.schema import NO_SCHEMA, SCHEMAS, read_schema

logger = get_logger(__name__)

#: Seconds between a standby worker's attempts to lock the data directory.
_TAKEOVER_INTERVAL: Final = 0.5
#: Seconds between checks of a local condition during startup or a repair.
_CHECK_INTERVAL: Final = 0.01
#: Seconds between checks for a changed schema, which may add *orphans*: stored names that this code lacks.
_ORPHANS_INTERVAL: Final = 1.0
#: Seconds before a failed background request is retried.
_RETRY_DELAY: Final = 0.5
#: Seconds after which a starting agent logs what it is waiting for.
_WARNING_DELAY: Final = 1.5
#: How many times `Agent.problem` is updated per `_WARNING_DELAY`. A call that times out reports that reason, so it must
#: be more current than the log.
_EXPLANATIONS_PER_WARNING: Final = 15
#: An observer is not ready if the leader has not responded for this many seconds.
_CONTACT_TIMEOUT: Final = 2.0


class Phase(enum.Enum):
    """The run state of an agent. It only moves forward."""

    NEW = enum.auto()
    RUNNING = enum.auto()
    #: The peer has stopped by itself. The resources are released by `Agent.close`.
    FAILED = enum.auto()
    CLOSED = enum.auto()


class AgentRole(enum.Enum):
    """Where an agent gets its entries."""

    MEMBER = enum.auto()
    #: Another process on this host holds the data directory.
    STANDBY = enum.auto()
    OBSERVER = enum.auto()


class AgentPlatform(Threads, Protocol):
    """The clocks, threads and sockets of an agent, which the simulator replaces. Times are in seconds."""

    def start_driver(self, session: CallSession) -> SessionDriver:
        """Run a session in a new thread."""


class RaftPeer(Protocol):
    """The part of `ZmqRaft` that an agent uses."""

    @property
    def error(self) -> BaseException | None: ...
    @property
    # Whether the peer is *admitted* (see `Admission`), or is a read replica that has caught up.
    def _has_joined(self) -> bool: ...
    def on(self, event: str, callback: Callable[..., object]) -> object: ...
    def start(self) -> None: ...
    def close(self) -> None: ...
    def _submit_compaction(self, *, force: bool) -> Future[int]: ...


@dataclass(frozen=True)
class AgentConfig:
    """Who an agent is, and how it reaches the cluster."""

    id: str
    #: Canonical URLs of members, by id.
    peers: Mapping[str, str]
    secret: bytes
    #: The function that builds the peer of a member, or None for an observer. It receives the state machine, and a
    #: function that returns whether to abort the start. If another process holds the data directory, it raises a
    #: ConfigurationError whose cause is a BlockingIOError.
    open_peer: Callable[[Member, Callable[[], bool]], RaftPeer] | None = None
    #: URLs by id that override those that the cluster advertises.
    local_urls: Mapping[str, str] = field(default_factory=dict)
    limits: ObjectLimits = field(default_factory=ObjectLimits)
    #: The directory of `Peer.local`, whose data is only for development.
    development_dir: str | None = None
    #: Canonical URLs of peers that may have become members, by id.
    spares: Mapping[str, str] = field(default_factory=dict)
    #: Returns a sentence about the process that holds a standby worker's data directory.
    describe_owner: Callable[[], str] | None = None


class Agent:
    """A local copy of the objects in ``catalog``, and the background work that keeps it up to date. Thread-safe."""

    def __init__(self, config: AgentConfig, catalog: Catalog, platform: AgentPlatform) -> None:
        self.id = config.id
        self.catalog = catalog
        self.platform = platform
        self.phase = Phase.NEW
        self.role = AgentRole.OBSERVER if config.open_peer is None else AgentRole.STANDBY
        #: The local copy that the application reads.
        self.local_copy = LocalCopy(config.id, self._on_change)
        #: The state machine and its peer, once this process is the member.
        self.member: Member | None = None
        self.peer: RaftPeer | None = None
        #: Completes when the agent has caught up for the first time, or has stopped before that.
        self.started: Future[None] = Future()
        self.started.set_running_or_notify_cancel()  # Nobody may cancel it.
        #: While `started` is pending, the likely reason for the wait, if it is known.
        self.problem: str | None = None
        #: Called in any thread after the state, the routing or the phase has changed.
        self.on_change: Callable[[], None] = lambda: None
        #: Called in the peer's thread with the id of a new leader, or None, and the reason.
        self.on_leader: Callable[[str | None, str], None] = lambda leader_id, reason: None
        self.config = config
        # The state machine and the peer that `open_peer` has created, until `_take_over` starts that peer.
        self._opened: tuple[Member, RaftPeer] | None = None
        # Reentrant, because a signal handler may close the peer.
        self._lock = threading.RLock()
        self._error: BaseException | None = None
        self._session = self.new_session()
        self._driver: SessionDriver | None = None
        # The tasks to wake when the routing changes, or the local copy fails.
        self._reactive: list[Task] = []
        # The routing and the local copy's number of failures when those tasks were last woken.
        self._seen: tuple[Routing | None, int] = (None, 0)
        # When the leader last responded to `_follow`. A member does not use this.
        self._contact_at = -math.inf

    def new_session(self) -> CallSession:
        """Return a session for requests to the leader. Its owner must pass it each new `routing`."""
        config = self.config
        urls = {**config.peers, **config.local_urls}
        peers: list[tuple[str | None, str]] = [*urls.items()]
        session = CallSession(peers, config.secret, config.id, config.spares)
        session.local_urls = dict(config.local_urls)
        return session

    @property
    def members(self) -> tuple[tuple[str, str], ...]:
        """The members that the agent's own session has found, as ``(id, url)``.

        Other sessions need this list in case all the peers in the configuration file have been removed.
        """
        return self._session.members

    @property
    def routing(self) -> Routing | None:
        """The member's view of the cluster, or None if this process is not the member."""
        member = self.member
        return None if member is None else member.routing

    @property
    def is_ready(self) -> bool:
        """Whether the agent has caught up, has a healthy local copy, and is in contact with a leader."""
        if self.phase is not Phase.RUNNING or not self.started.done() or self.local_copy.failure is not None:
            return False
        if (routing := self.routing) is not None:
            return routing.leader_id is not None
        return self.platform.now() < self._contact_at + _CONTACT_TIMEOUT

    @property
    def failed_upgrades(self) -> list[str]:
        """The objects whose upgrade has failed with the code and limits of this process, and not with others."""
        spaces = self.local_copy.state.store.spaces
        failed = []
        for name, definition in self.catalog.definitions.items():
            failure = (read_schema(spaces, name) or NO_SCHEMA).failure
            if failure and failure.applies_to(definition.version, definition.digest):
                failed.append(definition.name)
        return failed

    @property
    def error(self) -> Exception | None:
        """Why the agent cannot be used, or None while it is running."""
        if self.phase is Phase.RUNNING:
            return None
        if isinstance(self._error, SchemaError):
            if (directory := self.config.development_dir) is not None:
                return SchemaError(f"{self._error}. To start over without the data instead, delete {directory}")
            return SchemaError(str(self._error))
        if self._error is not None:
            error = PeerFailedError(f"the peer has failed: {self._error}")
            error.__cause__ = self._error
            return error
        if self.phase is Phase.NEW:
            return ClosedError("the peer is not started; use it in a `with` or `async with` block")
        return ClosedError("the peer is closed")

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def claim_start(self) -> None:
        """Enter the running phase. Raises ClosedError if the agent was already started or closed."""
        with self._lock:
            if self.phase is not Phase.NEW:
                raise ClosedError("this peer was already started or closed; create a new one, with new objects")
            self.phase = Phase.RUNNING

    def start(self) -> None:
        """Start the agent, after `claim_start`.

        This raises the errors of `build_peer` and `ZmqRaft.start`. After an error, the caller must call `close`.
        """
        if self.role is AgentRole.STANDBY:
            if (member := self._take_over()) is not None:
                self.local_copy = member.local_copy
            else:
                # Not a warning, because this is what the workers of a web server are meant to do.
                logger.info("%s: another process runs this peer; this one takes over when that one ends", self.id)
        with self._lock:
            if (error := self.error) is not None:
                raise error
            self._driver = self.platform.start_driver(self._session)
            self._session.post = self._driver.post
        self._driver.post(self._begin)

    def close(self) -> None:
        """Stop the agent, and wait until its peer has released the data directory. Idempotent."""
        self._stop(Phase.CLOSED, error=None)
        if self._driver is not None:
            self._driver.close()
        if (opened := self._opened) is not None:
            _, peer = opened
            peer.close()
        if self.peer is not None:
            self.peer.close()

    def _stop(self, phase: Phase, error: BaseException | None) -> None:
        if error is not None:
            LOG_QUEUE.flush()  # The application may exit as soon as it learns of the failure.
        with self._lock:
            if self.phase is Phase.CLOSED:
                return
            self._error = self._error or error
            self.phase = phase
            if not self.started.done():
                self.started.set_exception(self.error)
        self._on_change()

    def open_peer(self, stopped: Callable[[], bool]) -> RaftPeer:
        """Lock and open the data directory.

        If another process holds the directory, `start` makes this agent a standby. To get an error instead, call this
        method before `start`.
        """
        assert self.config.open_peer is not None
        member = Member(self.id, self.catalog, self.config.limits, self.platform, self._on_change)
        # A standby worker that has caught up has already checked its code against the data.
        member.is_verified = self.started.done()
        peer = self.config.open_peer(member, stopped)
        self._opened = (member, peer)
        return peer

    def _take_over(self) -> Member | None:
        """Become the member, and return its state machine. Return None if another process holds the data directory."""
        try:
            if self._opened is None:
                self.open_peer(lambda: self.phase is not Phase.RUNNING)
        except ConfigurationError as error:
            if isinstance(error.__cause__, BlockingIOError):
                return None
            raise
        assert self._opened is not None
        member, peer = self._opened
        self._opened = None
        try:
            # The lambda looks up `on_leader` at each event, because the channel assigns that attribute.
            peer.on("leader", lambda leader_id, reason: self.on_leader(leader_id, reason))
            peer.on("close", partial(self._on_peer_closed, peer))
            peer.start()
            with self._lock:
                if self.phase is not Phase.RUNNING:
                    raise ClosedError("the peer is closed")
                self.member = member
                self.peer = peer
                self.role = AgentRole.MEMBER
        except BaseException:
            peer.close()
            raise
        if peer.error is not None:
            # The peer may have failed before `self.peer` was set, in which case its "close" event was ignored.
            self._on_peer_closed(peer)
        self._on_change()
        return member

    def _on_peer_closed(self, peer: RaftPeer) -> None:
        if peer is self.peer:
            self._stop(Phase.FAILED, peer.error)

    def _on_change(self) -> None:
        """Notify the application, and wake the background tasks if the change concerns them. Runs in any thread."""
        self.on_change()
        member = self.member
        seen = (None, 0) if member is None else (member.routing, member.local_copy.failure_count)
        must_react = seen != self._seen or self.phase is not Phase.RUNNING
        if must_react and self._driver is not None:
            self._seen = seen
            self._driver.post(self._react)

    # --- background work; in the session's thread ---------------------------------------------------------------------

    def _begin(self, now: float) -> None:
        # Set the routing before the first request. Without it, a member would connect to itself through a socket.
        self._react(now)
        self._spawn(self._run())

    def _react(self, now: float) -> None:
        if self.phase is not Phase.RUNNING:
            self._session.close()
        self._session.set_routing(self.routing, now)
        for task in self._reactive:
            task.wake()

    def _spawn(self, routine: Routine[None]) -> Task:
        """Start a routine. If it raises an exception, the agent fails."""

        def guarded() -> Routine[None]:
            try:
                yield from routine
            except NotSupportedError as error:
                logger.critical("%s: stopped: %s", self.id, error)
                if self.member is not None:
                    self.member.fail(error)
                self._stop(Phase.FAILED, error)
            except Exception as error:
                logger.critical("%s: stopped by an error: %s", self.id, error, exc_info=error)
                self._stop(Phase.FAILED, error)

        return self._session.spawn(guarded())

    def _request(self, operation: Callable[[], Operation], timeout: float = math.inf) -> Routine[Response]:
        response: Response = yield Call.of(operation, self.platform.now() + timeout)
        return response

    def _sleep(self, seconds: float) -> Routine[None]:
        yield self.platform.now() + seconds

    def _run(self) -> Routine[None]:
        """The main routine. It follows the leader unless this agent is the member, and starts a member's routines."""
        self._spawn(self._explain_wait())
        if self.member is None:
            tasks = [self._spawn(self._follow(self.local_copy)), self._spawn(self._catch_up(self.local_copy))]
            if self.role is AgentRole.OBSERVER:
                return
            yield from self._await_takeover()
            for task in tasks:
                task.cancel()
        assert self.member is not None
        assert self.peer is not None
        self._reactive = [self._spawn(self._report(self.member)), self._spawn(self._repair(self.member, self.peer))]
        # A peer that has started without data may vote only once it is admitted. It must not seem ready before that,
        # because a rolling deploy would go on to replace the next peer's disk.
        while not self.peer._has_joined:
            yield from self._sleep(_CHECK_INTERVAL)
        while not (yield from self._announce(self.member)):
            yield from self._sleep(_CHECK_INTERVAL)
        yield from self._catch_up(self.member.local_copy)
        yield from self._track_orphans(self.member)

    def _await_takeover(self) -> Routine[None]:
        """Try to become the member until that succeeds. Each new error is logged once."""
        logged = ""
        while self.member is None:
            yield from self._sleep(_TAKEOVER_INTERVAL)
            try:
                self._take_over()
            except Exception as error:
                if str(error) != logged and self.phase is Phase.RUNNING:
                    logged = str(error)
                    cause = None if isinstance(error, ZmqRaftError) else error
                    logger.error("%s: cannot take over: %s", self.id, logged, exc_info=cause)
        logger.warning("%s: this process has taken over the peer", self.id)

    @property
    def search_problem(self) -> str | None:
        """Why the started agent finds no leader, if it is looking for one."""
        return self._session.connector.search_problem

    def _explain_wait(self) -> Routine[None]:
        """Keep `problem` current until the agent has started."""
        logged = None
        for count in itertools.count(1):
            yield from self._sleep(_WARNING_DELAY / _EXPLANATIONS_PER_WARNING)
            if self.started.done():
                return
            # Nothing is logged for a peer that has not joined, because that peer logs the reason itself.
            if self.peer is not None and not self.peer._has_joined:
                self.problem = "it has not joined the cluster yet, and its log says why"
                continue
            problem = self._session.explain()
            is_standby = self.role is AgentRole.STANDBY
            is_cut_off = is_standby and not self._session.connector.peers.has_responded(self.id)
            if problem is not None and is_cut_off and self.config.describe_owner is not None:
                problem += f". {self.config.describe_owner()}"
            self.problem = self._session.postponement or problem
            is_due = count % _EXPLANATIONS_PER_WARNING == 0
            is_new = problem is not None and problem != logged
            # A standby worker that reaches its peer logs nothing, because that peer's process logs the same problem.
            if is_due and is_new and (is_cut_off or not is_standby):
                logged = problem
                logger.warning("%s: waiting for a majority: %s", self.id, logged)

    def _catch_up(self, local_copy: LocalCopy) -> Routine[None]:
        """Show a local copy to the application once it has everything that was committed before now."""
        position: Position | None = None
        while position is None or not local_copy.state.position.covers(position):
            try:
                # Ask the leader for its position. Ask again if the local copy has another origin (the id of a cluster's
                # first transaction; empty before that), since the cluster may have been bootstrapped again.
                if position is None or local_copy.state.position.origin not in (b"", position.origin):
                    response = yield from self._request(lambda: REFRESH)
                    position = response.position
                    continue
            except (AccessDeniedError, ReplicaFailedError) as error:
                self._stop(Phase.FAILED, error)
                return
            yield from self._sleep(_CHECK_INTERVAL)
        try:
            self._check_code(local_copy.state.store)
        except SchemaError as error:
            if self.member is not None:
                self.member.fail(error)
            self._stop(Phase.FAILED, error)
            return
        self.local_copy = local_copy
        self.on_change()
        with self._lock:
            if not self.started.done():
                self.started.set_result(None)

    def _check_code(self, store: Store) -> None:
        """Log how the code differs from the data. Raises SchemaError if the agent must not start with this code."""
        report = compatibility.check(self.catalog, store)
        if not self.started.done():
            report.verify()
        if self.member is not None:
            self.member.is_verified = True
        for text in (*report.errors, *report.warnings):
            logger.warning("%s: %s", self.id, text)
        # An observer may have only some of the objects.
        ignored = ("object ",) if self.role is AgentRole.OBSERVER else ()
        orphans = [orphan for orphan in compatibility.orphans(self.catalog, store) if not orphan.startswith(ignored)]
        if unreadable := [orphan for orphan in orphans if orphan.startswith(UNREADABLE_KINDS)]:
            logger.warning(
                "%s: the stored values that use %s cannot be read, unless it is only in fields that this code lacks. "
                "The data is kept. To read it, deploy code that has the definition",
                self.id,
                " or ".join(unreadable),
            )
        if unused := [orphan for orphan in orphans if orphan not in unreadable]:
            logger.warning(
                "%s: this code lacks stored data: %s. The data is kept. To delete it, use upgrade(), or drop() for a "
                "whole object. If newer code has added it, nothing is wrong",
                self.id,
                ", ".join(unused),
            )

    def _track_orphans(self, member: Member) -> Routine[None]:
        """Keep `Member.orphans` current. The search may scan the store, so it only runs when a schema has changed."""
        checksum = None
        while True:
            store = member.local_copy.state.store
            latest = store.space(SCHEMAS).checksum
            if latest != checksum:
                checksum = latest
                member.orphans = [*compatibility.orphans(self.catalog, store)]
            yield from self._sleep(_ORPHANS_INTERVAL)

    def _announce(self, member: Member) -> Routine[bool]:
        """Report this member's clock and code to the leader. Return False if that should be retried at once."""
        if member.routing is None or not member.routing.is_voter:
            return True
        try:
            yield from self._request(partial(self._announcement, member), REPORT_INTERVAL)
        except RequestError as error:
            logger.debug("%s: cannot report to the leader: %s", self.id, error)
            return not isinstance(error, RequestTimeoutError)
        return True

    def _announcement(self, member: Member) -> Announce:
        wall_us = int(self.platform.wall_seconds() * 1e6)
        return Announce(
            self.id, wall_us, member.manifest, format_min=formats.SUPPORTED[0], format_max=formats.SUPPORTED[-1]
        )

    def _report(self, member: Member) -> Routine[None]:
        """Announce this member regularly, and at once after a timeout or a change of the routing."""
        while True:
            routing = member.routing
            is_done = yield from self._announce(member)
            if is_done and routing is member.routing:
                yield from self._sleep(REPORT_INTERVAL)

    def _repair(self, member: Member, peer: RaftPeer) -> Routine[None]:
        """Whenever the local copy has failed, copy the leader's state, and continue from there with the local log."""
        while True:
            while member.local_copy.failure is None:
                yield math.inf  # Sleep until `_react` wakes this task.
            index = max(member.last_applied, member.local_copy.state.position.log_index)
            state = yield from self._copy_state(index)
            member.resume_from(state)
            copied_index = state.position.log_index
            del state  # It would keep its records alive after later entries have replaced them.
            logger.warning("%s: repaired the objects with a copy from the leader", self.id)
            # The copy may be ahead of the local log, and stays ahead on a member that has missed its removal.
            while member.last_applied < copied_index and not member.has_failed:
                yield from self._sleep(_RETRY_DELAY)
            # Compact the log, so that a restart cannot replay the entry that has failed. The compaction needs retries,
            # because it fails until the local copy and the local log are at the same index.
            is_compacted = False
            while not is_compacted and not member.has_failed:
                compaction = peer._submit_compaction(force=True)
                while not compaction.done():
                    yield from self._sleep(_CHECK_INTERVAL)
                is_compacted = compaction.exception() is None
                if not is_compacted:
                    yield from self._sleep(_RETRY_DELAY)

    def _follow(self, local_copy: LocalCopy) -> Routine[None]:
        """Keep the local copy of an observer or a standby current: copy the leader's state, then poll for entries."""
        while True:
            state = yield from self._copy_state(local_copy.state.position.log_index)
            local_copy.replace(state, force=True)
            del state  # It would keep its records alive after later entries have replaced them.
            while local_copy.failure is None:
                self._contact_at = self.platform.now()
                position = local_copy.state.position
                try:
                    response = yield from self._request(partial(ReadEntries, position.log_index, position.term))
                    if response.value is None or response.position.origin != position.origin:
                        break  # The leader's log does not continue from this local copy, so copy the state again.
                    if response.value:
                        batch = unpack(position.log_index + 1, *response.value)
                        self._learn_members(batch)
                        local_copy.apply(batch)
                except NotSupportedError:
                    raise
                except (RequestError, RemoteProtocolError):
                    # The error is not logged here. If its cause persists, `_copy_state` logs it.
                    yield from self._sleep(_RETRY_DELAY)
                    break

    def _learn_members(self, batch: EntryBatch) -> None:
        """Follow membership changes at once, because all the peers that this process knows may be about to leave."""
        for offset in batch.config_positions():
            configuration = ClusterConfiguration.from_value(decode_json(batch.payload(offset)))
            self._session.learn([*configuration.urls.items()])

    def _copy_state(self, index: int) -> Routine[State]:
        """Return a copy of the leader's state. It includes entry ``index``, unless the leader lacks that entry."""
        logged = ""
        while True:
            try:
                state = yield from self._read_snapshot(index)
                if state is not None:
                    return state
            except NotSupportedError:
                raise
            except (RequestError, CorruptionError) as error:
                if str(error) != logged:
                    logged = str(error)
                    logger.error("%s: cannot copy the state of the leader: %s", self.id, error)
                yield from self._sleep(_RETRY_DELAY)

    def _read_snapshot(self, index: int) -> Routine[State | None]:
        """Fetch a state part by part. Return None if the leader has meanwhile discarded that state."""
        loader = SnapshotLoader()
        first: Position | None = None
        round_trip: float | None = None
        size = 0
        while True:
            response, seconds = yield from self._timed_request(ReadState(index, loader.cursor, size))
            _, value, position = response
            if first is None:
                first = position
            if value is None or position != first:
                return None
            data, is_last = value
            loader.feed(data)
            index = position.log_index
            if is_last:
                return State(position, loader.finish())
            if round_trip is None:
                _, round_trip = yield from self._timed_request(PING)
            size = next_part_size(len(data), seconds, round_trip)

    def _timed_request(self, operation: Operation) -> Routine[tuple[Response, float]]:
        """Return the response to a request, and the seconds that it has taken."""
        sent_at = self.platform.now()
        response = yield from self._request(lambda: operation)
        return response, self.platform.now() - sent_at
