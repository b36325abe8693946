"""Connects replicated objects with a cluster. The blocking `Peer` and the one for asyncio are based on it.

Commands run where the program can read the objects safely, which is up to a `Runner`. The log comes from a `Link`,
which is a peer in this process, or the connection of an observer.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, Protocol

from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.api.ready_emitter import Emitter
from zmqraft.client.io.io_thread import check_process
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import (
    ClosedError,
    ConfigurationError,
    CorruptionError,
    OutcomeUnknownError,
    PeerFailedError,
    ReplicaFailedError,
    RequestTimeoutError,
    ResultForgottenError,
    ZmqRaftError,
    shown,
)
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.url import parse_url
from zmqraft.replicated.clock import LogClock
from zmqraft.replicated.duties import Duties
from zmqraft.replicated.locks import LockTable
from zmqraft.replicated.objects import BoundCommand, Replicated
from zmqraft.replicated.observer import Observation
from zmqraft.replicated.proposals import Proposals
from zmqraft.replicated.questions import CALL, MESSAGE, Answers
from zmqraft.replicated.replica import Replica, decode_result, encode_call, named
from zmqraft.replicated.runner import Runner
from zmqraft.replicated.values import UnknownHereError
from zmqraft.server.config.settings import BroadcastSettings, CompactSettings, DataSettings, PeerAddress, Settings
from zmqraft.server.runtime.builder import build_peer

__all__ = ["AnyFuture", "Connect", "Link", "Machine", "Node", "embedded"]

logger = logging.getLogger(__name__)


class AnyFuture(Protocol):
    """A future of `concurrent.futures` or asyncio."""

    def done(self) -> bool: ...
    def cancelled(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: BaseException, /) -> None: ...


class Link(Protocol):
    """What a node needs from `ZmqRaft`, which passes entries to `Node.apply`."""

    @property
    def state(self) -> str: ...
    @property
    def leader_id(self) -> str | None: ...
    @property
    def error(self) -> BaseException | None: ...
    @property
    def is_admitted(self) -> bool: ...
    @property
    def accepts_proposals(self) -> bool: ...
    def on(self, event: str, callback: Callable[..., object]) -> object: ...
    def start(self) -> None: ...
    def close(self) -> None: ...
    def send(self, route: tuple[bytes, bytes], frames: Sequence[bytes]) -> None: ...
    def propose(self, updates: Iterable[tuple[bytes, bytes]]) -> None: ...
    def update(self, data: bytes, *, request_id: bytes | None, timeout: float | None) -> Future[Any]: ...
    def read_index(self, *, timeout: float | None) -> Future[int]: ...
    def compact(self, *, force: bool) -> Future[int]: ...
    def transfer_leadership(self) -> Future[None]: ...


class Machine(StateMachineBase):
    """Passes entries to a replica. If that fails, the peer goes on without it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._last_index = 0

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        self._last_index = entries.last_index
        self._node.apply(entries)

    def snapshot(self) -> Iterable[bytes]:
        index, parts = self._node.snapshot()
        if index != self._last_index:
            raise ReplicaFailedError("the state was copied from another peer, and is newer than the log of this peer")
        return parts

    def restore(self, snapshot: SnapshotBase) -> None:
        self._last_index = snapshot.index
        self._node.restore(snapshot)

    def status(self) -> dict[str, Any]:
        failure, replica = self._node.failure, self._node.replica
        return {
            "objects": {
                "failure": None if failure is None else str(failure),
                "failures": self._node.failure_count,
                "commands": replica.command_counts(),
                "failedCommands": dict(replica.failed),
                "skipped": replica.skipped,
            }
        }

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        if message_type in (MESSAGE, CALL):
            self._node.answers.receive(route, message_type, frames)


#: Each entry counts as this many bytes more than it has, since a restart also takes time for small ones.
_ENTRY_COST: Final = 256
#: How long a thread may keep the interpreter from others, in seconds.
_SWITCH_INTERVAL_S: Final = 0.001
#: Advice for the case that the objects of all peers have failed.
_RESTART: Final = "No other peer has a state to copy. Correct the program and restart it"
#: How often a process tries to take the place of the one that is the peer, in seconds.
_TAKE_OVER_INTERVAL: Final = 0.5

Connect = Callable[["Node"], Link]


def embedded(
    me: str,
    peers: Mapping[str, str],
    data: str | Path,
    secret: bytes | str,
    keys: Keys | None,
    bind: str | None,
    pub: str | None,
    plain: Mapping[str, str] | None,
) -> Connect:
    """Return a function that creates a peer for a node. Raises ConfigurationError."""
    check_peers(peers)
    if plain is not None:
        check_peers(plain)
    compact = CompactSettings(keep_files=0, keep_snapshots=0)
    settings = Settings(
        id=me,
        peers=tuple(PeerAddress(peer_id, url, plain=(plain or {}).get(peer_id)) for peer_id, url in peers.items()),
        secret=_as_bytes(secret),
        keys=keys,
        data=DataSettings(data, append_id_to_path=True, compact=compact),
        router_bind=bind,
        broadcast=BroadcastSettings(url=pub),
    )

    def connect(node: Node) -> Link:
        node.runner.local_urls = settings.local_urls  # also if another process is the peer
        peer = build_peer(settings, state_machine=lambda _: Machine(node))
        node.link_urls = peer.settings.link_urls  # the peer may have noticed that the cluster has moved
        return peer

    return connect


def check_peers(peers: object) -> None:
    """Raise ConfigurationError if these are not the addresses of peers by id."""
    if not isinstance(peers, Mapping) or not peers:
        raise ConfigurationError(
            f"the peers must be a dict of their ids and addresses, like {{'a': '10.0.0.1:8047'}}, not {shown(peers)}"
        )


def _as_bytes(secret: bytes | str) -> bytes:
    return secret.encode() if isinstance(secret, str) else secret


class Node:
    """Replicated objects, and their connection to a cluster. Thread-safe."""

    def __init__(
        self,
        me: str,
        peers: Mapping[str, str],
        objects: Replicated | Iterable[Replicated] | Mapping[str, Replicated],
        runner: Runner,
        *,
        secret: bytes | str,
        connect: Connect,
        is_member: bool = True,
    ) -> None:
        """``peers`` are the addresses of all members. Raises TypeError or ValueError."""
        check_peers(peers)
        self.peers = {peer_id: parse_url(url) for peer_id, url in peers.items()}
        #: Returns the urls at which this peer reaches the members, from those that the cluster knows.
        self.link_urls: Callable[[Mapping[str, str]], dict[str, str]] = dict
        self.secret = _as_bytes(secret)
        self.runner = runner
        self.now = runner.now
        self._connect = connect
        self.is_member = is_member
        self.locks = LockTable()
        all_objects = {**named(objects), "_locks": self.locks}
        self._names = {id(each): name for name, each in all_objects.items()}
        self.replica = Replica(me, all_objects, self._deliver)
        self.replica.is_live = False
        self.replica.keeps_others = is_member
        self.clock = LogClock()
        #: Done when the peer can serve for the first time, or has ended.
        self.started: Future[None] = Future()
        # Otherwise, a cancelled task that waits for it would cancel it.
        self.started.set_running_or_notify_cancel()
        #: The calls that went through a client and have not ended: their request ids and deadlines.
        self._sent: dict[AnyFuture, tuple[bytes, float]] = {}
        #: Why the objects cannot be used, although the peer runs.
        self.failure: ReplicaFailedError | None = None
        #: How often that has happened. The state may be copied from another peer before anybody notices.
        self.failure_count = 0
        self._lock = threading.Lock()
        self._waiting: dict[bytes, list[AnyFuture]] = {}
        self._proposals = Proposals(self)
        self._watchers: set[Callable[[], None]] = set()
        #: Calls the callbacks of the program between two commands.
        self.events = Emitter()
        #: Held while entries are applied, so that nothing else uses the replica between two of its steps.
        self._busy = threading.Lock()
        #: The entries that were not applied since `begin_rebuild`, and the index of the last one that was passed on.
        self._missed: list[EntryBatch] | None = None
        self._last_index = 0
        #: When the leader tells the time after this entry, it does so now. Before, the time is that of an old entry.
        self.live_from: int | None = None
        #: How many bytes of entries were applied since the last compaction, and the size of the last snapshot.
        self.entries_size = 0.0
        self.state_size = 0
        #: When the next object expires, in seconds since the epoch.
        self.expiry: float | None = None
        self._cannot_expire = False
        #: Set this to wake the task for the duties.
        self.wake = runner.new_signal()
        self._closing = threading.Event()
        self._is_started = self._is_running = False
        self.raft: Link
        #: The connection to the cluster while another process is this peer, and the thread that waits for its end.
        self._observation: Observation | None = None
        self._waiter: threading.Thread | None = None
        self.answers = Answers(self)
        self._duties = Duties(self)

    # --- the life of the peer -----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Run the peer. Raises the errors of `build_peer` and `ZmqRaft.start`.

        If another process on this host is already this peer, observe the cluster until that process ends.
        """
        self.check_new()
        self._is_started, self._process_id = True, os.getpid()
        # The peer's thread must get its turn soon while the program computes, or others would take over the leadership.
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
        self.replica.guard()
        try:
            self._use(self._connect(self))
        except ConfigurationError as error:
            if not isinstance(error.__cause__, BlockingIOError):
                raise
            # Not a warning, because this is what the workers of a web server are meant to do.
            logger.info(
                "%s: another process already runs this peer; this one takes over when that process ends",
                self.replica.id,
            )
            self._observation = Observation(self)
            self._use(self._observation)
            self._waiter = threading.Thread(
                target=self._take_over, name=f"zmqraft {self.replica.id} waits", daemon=True
            )
            self._waiter.start()
        if self.is_closed:
            # Another thread or a signal handler has called `close`, which may not have seen the peer.
            self.close()
            raise self._closed_error()

    def check_new(self) -> None:
        """Raise ClosedError if the peer was already started or closed."""
        if self._is_started or self.is_closed:
            raise ClosedError("this peer was already started or closed; create a new one, with new objects")

    def _use(self, link: Link) -> None:
        link.on("close", lambda: self._ended(link))
        link.on("state", lambda role, term: self.wake.set())
        link.on("leader", self._leader_changed)
        link.on("config", self._follow_members)
        try:
            link.start()
        except BaseException:
            link.close()
            raise
        self.raft = link
        self._is_running = True
        if self.is_member and link is not self._observation:
            self._proposals.start()
            self._duties.start(0 if self._observation is None else self.replica.index)

    def _leader_changed(self, leader_id: str | None, reason: str) -> None:
        if leader_id is not None:
            self._proposals.leader_changed()

        def tell() -> None:
            self.events.emit("leader", leader_id, reason)

        self.runner.call_soon(tell)

    def _follow_members(self, configuration: ClusterConfiguration) -> None:
        """Remember the addresses of the current members. Those that the program knows may all have left."""
        self.peers = self.link_urls(configuration.urls)

    def _take_over(self) -> None:
        """Become the peer as soon as its data directory is free."""
        assert self._observation is not None
        said = ""
        while self.raft is self._observation and not self._closing.wait(_TAKE_OVER_INTERVAL):
            try:
                # The peer passes on its log from the beginning, and this node ignores what it knows.
                self._use(self._connect(self))
            except Exception as error:
                # Otherwise, the other process still runs.
                if not isinstance(error.__cause__, BlockingIOError) and str(error) != said:
                    said, cause = str(error), None if isinstance(error, ZmqRaftError) else error
                    logger.error("%s: cannot take over: %s", self.replica.id, said, exc_info=cause)
        if not self.is_closed:
            logger.warning("%s: this process has taken over the peer", self.replica.id)
            self._observation.stop_reading()

    @property
    def is_elsewhere(self) -> bool:
        """Whether this process was forked from the one with the peer."""
        return self._is_started and os.getpid() != self._process_id

    def check_process(self) -> None:
        """Raise ClosedError in a forked process."""
        if self._is_started:
            check_process(self._process_id, "peer")

    def close(self) -> None:
        """Stop the peer. Commands that are under way fail with ClosedError."""
        if self.is_elsewhere:
            return
        self._closing.set()
        self.wake.set()
        if self._waiter is not None:
            self._waiter.join()
        if self._is_running:
            self.raft.close()
        if self._observation is not None:
            self._observation.close()
        self._proposals.join()
        self._duties.join()
        self.replica.release()

    @property
    def is_closed(self) -> bool:
        """Whether the peer has stopped, or is about to."""
        return self._closing.is_set()

    def _ended(self, link: Link) -> None:
        """Tell everything that waits that the peer has stopped."""
        if not self._is_running or link is not self.raft:
            return
        self._closing.set()
        self.wake.set()
        error = self.raft.error
        if not self.started.done():
            self.started.set_exception(self._closed_error())
        self._fail_all(self._closed_error())
        if error is not None:
            logger.debug("%s has failed", self.replica.id, exc_info=error)

    def _closed_error(self) -> Exception:
        error = self.raft.error
        return ClosedError("the peer is closed") if error is None else PeerFailedError(f"the peer has failed: {error}")

    def name_of(self, target: Replicated) -> str:
        """Return the name of an object of this peer. Raises TypeError for other objects."""
        if (name := self._names.get(id(target))) is None:
            raise TypeError(f"{target!r} is not an object that was passed to this peer")
        return name

    @property
    def is_ready(self) -> bool:
        """Whether the peer knows a leader, and its objects can be used."""
        is_usable = not (self.is_closed or self.is_elsewhere) and self.failure is None
        return is_usable and self.started.done() and self.raft.leader_id is not None

    # --- commands -----------------------------------------------------------------------------------------------------

    def encode(self, method: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Return the log entry for a call. Raises TypeError or ValueError if something is wrong with it."""
        if not isinstance(method, BoundCommand):
            raise TypeError(
                f"apply() needs a method with @command of an object of this peer, such as counter.add, not {method!r}"
            )
        if (name := self._names.get(id(method.target))) is None:
            raise TypeError(
                f"the {type(method.target).__name__} of {method!r} was not passed to this peer; if it is part of an "
                "object that was, write a command for the whole object"
            )
        self.check_usable()
        command = method.command
        given, defaults = command.signature.bind_command(args, kwargs)
        time_us = self.clock.time_us(self.now())
        return encode_call(self.replica.codec, f"{name}.{command.name}", time_us, given, defaults)

    def encode_drop(self, name: str) -> bytes:
        """Return the log entry that deletes the state of an object."""
        self.check_usable()
        return encode_call(self.replica.codec, "drop", 0, {"name": name}, {})

    def decode(self, cls: type[Replicated], result: bytes) -> Any:
        """Return what a command of ``cls`` has returned, or raise its exception."""
        return decode_result(self.replica.codec, cls, result)

    def submit(self, data: bytes, request_id: bytes, timeout: float | None, future: AnyFuture) -> None:
        """Write an entry to the log. ``future`` gets its encoded result as soon as it is applied here.

        This blocks while thousands of entries are under way.
        """
        result = self.replica.result(request_id)
        if result is not None:
            self.runner.call_soon(lambda: None if future.done() else future.set_result(result))
            return
        with self._lock:
            self._waiting.setdefault(request_id, []).append(future)
        if not self._proposals.add(data, request_id, timeout, future):
            self._send(data, request_id, timeout, future)
        elif self.is_closed:
            # `_ended` may not have seen this call.
            self._forget(request_id, future)
            self._fail(future, self._closed_error())

    def send(self, data: bytes, request_id: bytes, timeout: float | None, future: AnyFuture) -> None:
        """Send an entry of `submit` through a client. If that is impossible, ``future`` gets the exception."""
        try:
            self._send(data, request_id, timeout, future)
        except Exception as error:
            self._fail(future, error)

    def _send(self, data: bytes, request_id: bytes, timeout: float | None, future: AnyFuture) -> None:
        self._sent[future] = (request_id, math.inf if timeout is None else self.now() + timeout)
        try:
            committing = self.raft.update(data, request_id=request_id, timeout=timeout)
        except BaseException:
            self._sent.pop(future, None)
            self._forget(request_id, future)
            raise
        committing.add_done_callback(lambda done: self._committed(request_id, future, done))

    @property
    def in_flight(self) -> int:
        """How many calls went through a client and have not ended."""
        return len(self._sent)

    def fail_overdue(self) -> None:
        """End the calls whose deadline has passed. If this peer hangs, they wait for entries that are committed."""
        now = self.now()
        for future, (request_id, deadline) in [*self._sent.items()]:
            if deadline < now and self._sent.pop(future, None) is not None:
                self._forget(request_id, future)
                self._fail(future, OutcomeUnknownError(request_id))

    def _deliver(self, request_id: bytes, result: bytes) -> None:
        """Pass on a result. Called where the objects are used."""
        if request_id in self._waiting:
            with self._lock:
                futures = self._waiting.pop(request_id, [])
                self._proposals.applied(request_id)
            for future in futures:
                if not future.done():
                    future.set_result(result)

    def _committed(self, request_id: bytes, future: AnyFuture, committing: Future[Any]) -> None:
        """Handle the leader's answer, which usually comes after the result. Called in the client's thread."""
        self._sent.pop(future, None)
        if future.done() or committing.cancelled():
            if future.cancelled():
                self._forget(request_id, future)
            return
        error = committing.exception()
        if isinstance(error, RequestTimeoutError):
            error = OutcomeUnknownError(request_id)
        elif error is None or isinstance(error, ResultForgottenError):
            # It was applied before this call.
            result = self.replica.result(request_id)
            if result is not None:
                self.runner.call_soon(lambda: self._deliver(request_id, result))
                return
            error = self.failure or error or ResultForgottenError(self.replica.index)
        self._forget(request_id, future)
        self._fail(future, error)

    def _forget(self, request_id: bytes, future: AnyFuture) -> None:
        with self._lock:
            futures = self._waiting.get(request_id, [])
            if future in futures:
                futures.remove(future)
            if not futures:
                self._waiting.pop(request_id, None)

    def _fail(self, future: AnyFuture, error: BaseException) -> None:
        def fail() -> None:
            if not future.done():
                future.set_exception(error)

        self.runner.call_soon(fail)

    # --- the state machine; in the thread that applies entries --------------------------------------------------------

    def apply(self, entries: EntryBatch) -> None:
        """Apply entries, unless the replica has failed."""
        with self._busy:
            self.entries_size += entries.size + len(entries) * _ENTRY_COST
            self._last_index = entries.last_index
            if self.failure is not None:
                if self._missed is not None:
                    self._missed.append(entries)
            elif entries.last_index > self.replica.index:
                self._run(self._steps(entries))

    def _run(self, steps: Iterator[None]) -> None:
        try:
            self.runner.run(steps)
        except Exception as error:
            if not self.is_closed:
                self._give_up(error)

    def _steps(self, entries: EntryBatch) -> Iterator[None]:
        replica = self.replica
        if entries.first_index <= replica.index:
            # The state of another peer contained the first ones.
            entries = entries.slice(replica.index + 1, entries.last_index)
        elif entries.first_index > replica.index + 1:
            # For example, if two threads copied the state of a peer at the same time.
            raise ReplicaFailedError(f"entry {replica.index + 1} is missing")
        yield from replica.apply(entries)
        index, time_us = replica.clock
        if self.live_from is not None and index > self.live_from:
            self.live_from = index
            self.told_time(time_us, self.now())
        expiry = self.expiry
        try:
            self.expiry = replica.next_expiry()
        except Exception as error:
            if not self._cannot_expire:  # once, not for each entry
                self._cannot_expire = True
                logger.error("%s: expires_at() failed, so nothing expires", replica.id, exc_info=error)
            self.expiry = None
        is_earlier = self.expiry is not None and (expiry is None or self.expiry < expiry)
        if replica.wants_clock or replica.digests[0] >= entries.first_index or is_earlier:
            self.wake.set()
        self.answers.applied(entries)
        if self._observation is not None:
            self._observation.finish_applied()
        self._notify()

    def told_time(self, time_us: int, now: float) -> None:
        """Note that the leader has just told the time. Then the objects are up to date, too."""
        self.clock.set(time_us, now)
        self.replica.is_live = True
        if not self.started.done():
            if self._observation is not None:
                self._compare_objects()
            self.started.set_result(None)

    def _compare_objects(self) -> None:
        """Warn if the process that is the peer has objects that this one lacks."""
        schema = self.replica.agreement.schemas.get(self.replica.id, self.replica.schema)
        names = {command.partition(".")[0] for command in schema["commands"]}
        if lacking := " and ".join(sorted(names - self.replica.objects.keys())):
            logger.warning(
                "%s: this program lacks %s, which the process that runs this peer has. When this program takes over, "
                "calls of %s fail in the whole cluster. Pass the same objects, or use an Observer.",
                self.replica.id,
                lacking,
                lacking,
            )

    def _give_up(self, error: Exception) -> None:
        self.failure = (
            error if isinstance(error, ReplicaFailedError) else ReplicaFailedError(f"unexpected error: {error!r}")
        )
        self.failure_count += 1
        name, cause = self.replica.id, error.__cause__ if isinstance(error, ReplicaFailedError) else error
        logger.critical(
            "%s: the objects cannot be used until their state is copied from another peer: %s",
            name,
            error,
            exc_info=cause,
        )
        if self.is_member and len(self.peers) == 1 and not self.started.done():
            self.started.set_exception(self.failure)  # there is no other peer
        self._fail_all(self.failure)
        self.wake.set()

    def remain_failed(self) -> None:
        """Say what to do if no other peer has a state that could be copied."""
        with self._busy:
            self._missed = None  # the next `begin_rebuild` may be long after this
            if self.failure is not None and _RESTART not in str(self.failure):
                self.failure = ReplicaFailedError(f"{self.failure}. {_RESTART}")
                logger.critical("%s: %s", self.replica.id, self.failure)

    def _fail_all(self, error: Exception) -> None:
        """End everything that waits."""
        with self._lock:
            waiting, self._waiting = self._waiting, {}
        self._proposals.clear()
        for futures in waiting.values():
            for future in futures:
                self._fail(future, error)
        self.runner.call_soon(self._notify)

    def snapshot(self) -> tuple[int, list[bytes]]:
        """Return the index of the last applied entry, and the encoded state in parts. Raises ReplicaFailedError."""
        parts: list[bytes] = []

        def steps() -> Iterator[None]:
            for part in self.replica.snapshot():
                parts.append(part)
                yield

        with self._busy:
            if self.failure is not None:
                raise self.failure
            self.runner.run(steps())
            self.state_size = sum(map(len, parts))
            return self.replica.index, parts

    @property
    def has_caught_up(self) -> bool:
        """Whether the log of this peer contains the whole state. It may not if that comes from another peer."""
        return self.replica.index <= self._last_index

    def restore(self, snapshot: SnapshotBase) -> None:
        """Replace the state by a snapshot from the disk or the leader."""
        with self._busy:
            # Even if this state has failed, the next one must not be older than what the program has seen.
            newest = self.replica.index if self.failure is None else self.replica.index - 1
            if newest >= snapshot.index > 0:
                return
            self._last_index = snapshot.index
            try:
                self._replace(snapshot.index, snapshot.chunks(), [])
            except (UnknownHereError, CorruptionError) as error:
                self._give_up(ReplicaFailedError(f"cannot use the snapshot up to entry {snapshot.index}: {error}"))

    def begin_rebuild(self) -> int:
        """Keep the entries from now on for `rebuild`, which needs a state with all earlier ones. Return their index."""
        with self._busy:
            self._missed = []
            return max(self._last_index, self.replica.index)

    def has_same_log(self, entries: EntryBatch, history: int) -> bool:
        """Return False if these are the next entries, but of another log: `Replica.history` would differ after them."""
        with self._busy:
            return entries.first_index != self.replica.index + 1 or self.replica.history_after(entries) == history

    def forget_history(self) -> None:
        """Let any state of the cluster replace this one, which belongs to a log that the cluster no longer has."""
        with self._busy:
            self._last_index = self.replica.index = 0
            self._give_up(ReplicaFailedError("the cluster was recovered or started anew, so it has another state now"))

    def rebuild(self, index: int, parts: Iterable[bytes]) -> None:
        """Replace the state by that of another peer, and apply what has been missed since.

        Do nothing if the objects have got there in the meantime, because this process has become the peer. Raises
        ReplicaFailedError if this program cannot use the state, for example because it is too old.
        """
        with self._busy:
            missed, self._missed = self._missed or [], None
            if self.failure is None and index <= self.replica.index:
                return
            try:
                self._replace(index, parts, missed)
            except UnknownHereError as error:
                failure = ReplicaFailedError(f"{error}; update the program")
                if not str(self.failure).startswith(str(failure)):  # once, not for each attempt
                    self._give_up(failure)
                raise failure from None
            if self.failure is not None:
                raise self.failure

    def _replace(self, index: int, parts: Iterable[bytes], missed: list[EntryBatch]) -> None:
        replace = self.replica.read_snapshot(parts)

        def steps() -> Iterator[None]:
            replace(index)
            for batch in missed:
                if batch.last_index > index:
                    yield from self._steps(batch)
            self._notify()

        self.failure = None
        self._run(steps())

    def check_usable(self) -> None:
        """Raise ClosedError or ReplicaFailedError if the objects are not those of the cluster any more."""
        if not self._is_running:
            raise ClosedError("the peer is not started; use it in a `with` or `async with` block")
        self.check_process()
        if self.is_closed:
            raise self._closed_error()
        if self.failure is not None:
            raise self.failure

    def changed_at(self, name: str) -> int:
        """Return the index of the last command for an object. Raises the errors of `check_usable`."""
        self.check_usable()
        return self.replica.changed_at[name]

    @contextlib.contextmanager
    def watching(self, watcher: Callable[[], None]) -> Iterator[None]:
        """Call a function after each change, and when the objects cannot be used any more."""
        self._watchers.add(watcher)
        try:
            yield
        finally:
            self._watchers.discard(watcher)

    def _notify(self) -> None:
        for watcher in [*self._watchers]:
            watcher()
