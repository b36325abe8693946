"""Runs replicated objects with real transactions and virtual time, without threads, sockets or files.

The pytest fixture ``replicas`` (see `zmqraft.pytest_plugin`) is the class `SimulatedPeer`.
"""

from __future__ import annotations

import contextlib
import copy
import math
import time
import warnings
from collections.abc import Iterable, Iterator
from random import Random
from typing import Any, Final, NamedTuple, ParamSpec, Self, TypeAlias, TypeVar, cast

from zmqraft.errors import ClosedError, CommandError
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated.calls import Callee, hash_key
from zmqraft.replicated.hosting import catalog_of
from zmqraft.replicated.locks import TTL
from zmqraft.replicated.node import compatibility, manifests
from zmqraft.replicated.node.clock import LeaderClock
from zmqraft.replicated.node.executor import Executor, Proposal, Request, Services
from zmqraft.replicated.node.invoker import Invoker
from zmqraft.replicated.node.messages import Commands, Invocation, OpenSession, Operation, Status, decode_result
from zmqraft.replicated.node.worker import Job
from zmqraft.replicated.store import entries, timers
from zmqraft.replicated.store.catalog import Catalog, Objects
from zmqraft.replicated.store.kernel import SIZE_MAX
from zmqraft.replicated.store.locks import LOCKS, check_ttl
from zmqraft.replicated.store.objects import BoundCommand, path_of, source_of
from zmqraft.replicated.store.records import Store
from zmqraft.replicated.store.view import View
from zmqraft.server.config.settings import ObjectLimits

__all__ = ["Replicas", "SimulatedLease", "SimulatedPeer"]

_P = ParamSpec("_P")
_R = TypeVar("_R")

_TERM: Final = 1
_ENTRY_SIZE_MAX: Final = 1024 * 1024
#: A lease needs no renewal: it lasts this many seconds of uptime, which counts a jump of the clocks as a stall.
_LEASE_TTL: Final = 365 * 86400
_CALLER: Final = Caller("", "test", KeyRole.PEER)
_TIMER_EVENTS: Final = {
    "retrying": "failed and will be retried",
    "waiting": "waits for code that can run it",
    "failed": "failed and is no longer retried",
}


class InlineLeader:
    """Drives an `Executor` in the calling thread, and commits each of its entries at once. Times are in seconds."""

    def __init__(self, peer_id: str, catalog: Catalog, limits: ObjectLimits, store: Store, wall_us: int) -> None:
        #: The committed state. As on a follower, it results from applying the entries.
        self.store = store
        #: The virtual Unix time, in microseconds.
        self.wall_us = self._started_us = wall_us
        self._responses: dict[Request, tuple[Status, Any]] = {}
        self._session: tuple[bytes, int] = (b"", 0)
        invoker = Invoker(peer_id, limits, self.now)
        manifest, clocks = manifests.encode(catalog), (self.now, self.wall_seconds)
        self.services = Services(peer_id, catalog, manifest, limits, invoker, Random(), *clocks, _ENTRY_SIZE_MAX)
        self.clock = LeaderClock(store, self.now())
        self.executor = Executor(self.services, _TERM, store, self.clock, self.commit)
        self._steps = self.executor.steps()

    def now(self) -> float:
        """Return the virtual monotonic time."""
        return (self.wall_us - self._started_us) / 1e6

    def wall_seconds(self) -> float:
        """Return the virtual Unix time."""
        # Readers truncate to microseconds, so a rounding error must not make it smaller.
        return (self.wall_us + 0.5) / 1e6

    def commit(self, proposal: Proposal) -> None:
        """Apply an entry, and release its responses."""
        for payload in proposal.payloads:
            self.store = entries.apply(self.store, _TERM, payload)
        self._responses.update((request, (status, value)) for request, status, value in proposal.responses)
        self.executor.committed_cost += proposal.cost
        self.clock.committed_uptime_us = self.store.uptime_us

    def run(self) -> None:
        """Do everything that is due."""
        outcome = None
        while isinstance(step := self._steps.send(outcome), Job) or step <= self.now() or self.executor.has_backlog:
            outcome = step.function() if isinstance(step, Job) else None

    def pass_time(self, seconds: float) -> None:
        """Advance the clocks, and stop at each timer."""
        end_us = self.wall_us + round(seconds * 1e6)
        while self.wall_us < end_us:
            # Skip the sweeps in between, so that a year passes as fast as a minute.
            stop_us = min(end_us, self.executor.next_timer_us)
            self.wall_us = max(int(stop_us), self.wall_us + 1)
            self.run()

    def request(self, operation: Operation, caller: Caller = _CALLER) -> tuple[Status, Any]:
        """Return the response to a write request."""
        self.executor.inbox.append(request := Request(operation, caller, None, lambda _: None, 0))
        self.run()
        return self._responses.pop(request)

    def call(self, invocation: Invocation) -> bytes:
        """Run a command, and return its encoded result."""
        while True:
            self._session = session_id, number = self._session[0], self._session[1] + 1
            status, results = self.request(Commands(session_id, number, None, [invocation]))
            if status is Status.OK:
                return cast(bytes, results[0])
            self._session = self.request(OpenSession())[1], 0


class SimulatedLease(NamedTuple):
    """The result of `SimulatedPeer.lease`.

    Attributes:
        id: The id of the lease, for `KeyValue.put` and `Replicated.call_on_lease_end`.
    """

    id: int


class SimulatedPeer:
    """A cluster of one member in memory, for tests. The pytest fixture ``replicas`` is this class.

    Commands are real transactions, values are really encoded, and the objects become read-only views, as with a `Peer`.
    But time stands still until `pass_time` is called, so `ObjectLimits.command_timeout` aborts nothing::

        def test_hold_expires(replicas):
            office = BoxOffice()
            peer = replicas(office)
            peer.apply(office.hold, "A1", "ada")
            peer.pass_time(601)
            assert "A1" not in office.seats

    Args:
        objects: The objects to replicate: one, an iterable, or a mapping from name to object.
        types: Value classes to support in addition to those in the annotations and the module of an object.
        limits: Time and size limits. Defaults to ``ObjectLimits()``.

    Raises:
        TypeError: An object cannot be replicated.
        ValueError: An object already belongs to a peer, or its name is invalid.
    """

    def __init__(self, objects: Objects, *, types: Iterable[type] = (), limits: ObjectLimits | None = None) -> None:
        self._types = [*types]
        self._key: bytes | None = None
        # Shared with the results of `options` and `deploy`.
        self._reported_timers: set[int] = set()
        self._start(objects, limits or ObjectLimits(), Store({}), time.time_ns() // 1000)

    def _start(self, objects: Objects, limits: ObjectLimits, store: Store, wall_us: int) -> None:
        catalog = catalog_of(objects, self._types)
        compatibility.check(catalog, store, expects_all_objects=False).verify()
        self._leader = leader = InlineLeader("test", catalog, limits, store, wall_us)
        self._view = View(catalog, lambda: leader.store, leader.wall_seconds)
        self._view.adopt(catalog)
        # Shared with the results of `options`.
        self._replacements: list[SimulatedPeer] = []
        leader.run()
        if failures := leader.executor.failures:
            raise CommandError("; ".join(failures.values()))

    def _check(self) -> None:
        self._view.current()  # raises in a command
        if self._replacements:
            raise ClosedError("this peer was replaced; use the one that deploy() has returned")

    def apply(self, command: BoundCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a command as a transaction, like `Peer.apply`. If it raises an exception, nothing changes.

        Args:
            command: A `command` method of one of this peer's objects.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            A copy of the command's result.

        Raises:
            TypeError: ``command`` is not a command of this peer's objects, or an argument is not supported.
        """
        self._check()
        given: object = command
        if not isinstance(given, BoundCommand) or source_of(given.target) is not self._view:
            raise TypeError(f"apply() needs a @command of one of this peer's objects, not {command!r}")
        definition = self._leader.services.catalog.definitions[path_of(command.target).partition(".")[0]]
        callee = Callee.of(command.name, command.method, definition.codec, definition.versions)
        result = self._leader.call(callee.invocation(args, kwargs, self._key, SIZE_MAX))
        return cast(_R, decode_result(callee.codec, result))

    def options(self, *, timeout: float | None = None, idempotency_key: str | None = None) -> Self:
        """Return a handle with different call options, like `Peer.options`.

        Args:
            timeout: Ignored, since no call waits.
            idempotency_key: Repeating a successful call with the same key returns the first result.
        """
        other = copy.copy(self)
        other._key = self._key if idempotency_key is None else hash_key(idempotency_key)
        return other

    @contextlib.contextmanager
    def lease(self, *, ttl: float = TTL) -> Iterator[SimulatedLease]:
        """Hold a lease during a ``with`` block, like `Peer.lease`.

        When the block ends, the commands of `Replicated.call_on_lease_end` run, as after a crash of the holder.

        Args:
            ttl: The duration in seconds. It is only validated, since the lease counts as renewed.

        Yields:
            The lease.

        Raises:
            CommandError: A timer has failed, as for `pass_time`.
        """
        check_ttl(ttl)
        lease = SimulatedLease(self._leader.store.revision + 1)
        self._call_locks("grant", lease=lease.id, ttl=_LEASE_TTL)
        try:
            yield lease
        finally:
            peer = self
            while peer._replacements:
                peer = peer._replacements[0]
            peer._call_locks("release", lease=lease.id)
        peer.pass_time(0)

    def _call_locks(self, method: str, **arguments: object) -> None:
        self._check()
        codec = self._leader.services.catalog.definitions[LOCKS].codec
        decode_result(codec, self._leader.call((f"{LOCKS}.{method}", None, codec.encode(arguments), b"")))

    def refresh(self) -> None:
        """Do nothing, since the objects are always up to date. For code that expects a `Peer`."""

    def reading(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager in which all reads see the same revision, like `Peer.reading`."""
        return self._view.reading()

    def pass_time(self, seconds: float) -> None:
        """Advance `Replicated.now`, and run each timer at the time at which it is due.

        Args:
            seconds: The duration.

        Raises:
            CommandError: A timer has raised an exception and no retry has succeeded so far, or this code cannot run it.
                Each timer is reported once. The time has passed nevertheless.
            ValueError: The duration is negative or not finite.
        """
        self._check()
        if not 0 <= seconds < math.inf:
            raise ValueError(f"seconds must be finite and not negative, not {seconds!r}")
        self._leader.pass_time(seconds)
        errors = {
            timer_id: f"a timer for {timer.name} {_TIMER_EVENTS[state]}: {timer.error}"
            for state, name in timers.PROBLEMS.items()
            for timer_id, timer in timers.list_timers(self._leader.store.spaces, name)
            if timer_id not in self._reported_timers
        }
        self._reported_timers.update(errors)
        if errors:
            first, *others = errors.values()
            raise CommandError(f"{first} (and {len(others)} more)" if others else first)

    def deploy(self, objects: Objects) -> Self:
        """Restart with other code and the same data, to test an upgrade or a rollback.

        Objects are matched by name, so give a class with another name the old one:
        ``peer = peer.deploy({"BoxOffice": NewOffice()})``. A `UserWarning` lists any stored objects, attributes,
        classes and fields that the new code lacks.

        Args:
            objects: New instances of the objects to replicate.

        Returns:
            The peer to use from now on. All migrations have finished.

        Raises:
            SchemaError: A real peer would refuse to start with the new code. This peer remains usable.
            CommandError: `Replicated.upgrade` or another migration has failed. This peer remains usable.
        """
        self._check()
        other, old = copy.copy(self), self._leader
        other._start(objects, old.services.limits, old.store, old.wall_us)
        new = other._leader
        if orphans := compatibility.check(new.services.catalog, new.store, expects_all_objects=True).orphans:
            warnings.warn(f"the new code lacks stored data: {', '.join(orphans)}", stacklevel=2)
        self._replacements.append(other)
        return other


#: The type of the fixture ``replicas``.
Replicas: TypeAlias = type[SimulatedPeer]
