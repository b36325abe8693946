"""Real peers on in-memory storage, for testing replicated objects.

The *cluster time* is the time that commands and timers see as `Replicated.now`. Here, it stands still until the test
advances it. The *executor* is the leader's thread that runs commands, timers and migrations, in batches called
*rounds*.
"""

from __future__ import annotations

import contextlib
import math
import secrets
import socket
import time
import warnings
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, NoReturn, TypeVar

from zmqraft import asyncio as aio
from zmqraft._introspection import constructors_of
from zmqraft.client.arguments import ClientOptions, as_seconds
from zmqraft.client.io.waiting import run
from zmqraft.config.settings import DataSettings, ObjectLimits, PeerAddress, Settings
from zmqraft.errors import CommandError
from zmqraft.replicated import compatibility
from zmqraft.replicated.agent.agent import Agent, AgentConfig
from zmqraft.replicated.agent.hosting import RealAgentPlatform, catalog_of
from zmqraft.replicated.agent.member import Member
from zmqraft.replicated.caller.call_queue import COMMAND
from zmqraft.replicated.caller.calls import TIMEOUT, value_types
from zmqraft.replicated.client import Client
from zmqraft.replicated.leader.executor import Executor
from zmqraft.replicated.leader.inline import InlineLeader
from zmqraft.replicated.peer import Observer, Peer, PeerBase, peer_for
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.catalog import Catalog, Objects, named
from zmqraft.replicated.store.objects import path_of, source_of
from zmqraft.replicated.store.view import View
from zmqraft.server.runtime.parts import Parts
from zmqraft.server.runtime.peer import ZmqRaft, peer_from_parts
from zmqraft.storage.memory import MemoryLog, MemoryPersistence

_O = TypeVar("_O", bound=PeerBase)

_PEER_ID: Final = "test"
#: Seconds for which the history of changes is kept: in effect, forever. With a real limit, `pass_time` could expire
#: changes before a watch has read them.
_HISTORY_TTL: Final = 1e12
#: An invocation (name, idempotency key, arguments, code) that only makes the executor run a round. No command has this
#: name, so the call changes nothing, not even the revision.
_NO_OP: Final = ("-", None, b"", b"")
#: How an error message describes a timer, for each state in `timers.PROBLEMS`.
_TIMER_EVENTS: Final = {
    "retrying": "failed and will be retried",
    "waiting": "waits",
    "failed": "failed and is no longer retried",
}


class _FrozenPlatform(RealAgentPlatform):
    """A platform whose wall clock stands still. Timeouts and leases use the monotonic clock, which remains real."""

    is_time_frozen = True

    def __init__(self, options: ClientOptions) -> None:
        super().__init__(options)
        self.wall_us = time.time_ns() // 1000
        # Callers convert the seconds back to microseconds by truncation. The extra half microsecond keeps a rounding
        # error from turning the result into ``wall_us - 1``.
        self.wall_seconds = lambda: (self.wall_us + 0.5) / 1e6
        #: The wall time to which the running `pass_time` advances, in microseconds. None if it is not running.
        self.end_us: int | None = None
        self.skip_idle_time = self._advance

    def _advance(self, idle_until_us: float) -> bool:
        """During `pass_time`, move the clock to the time at which the next work is due. Return whether it has moved."""
        # The executor calls this in its own thread after each round. The next timer can therefore run at once, without
        # waiting until the previous timer's transaction has been committed.
        end_us = self.end_us
        if end_us is None:
            return False
        next_us = min(idle_until_us, end_us)
        if next_us <= self.wall_us:
            return False
        self.wall_us = int(next_us)
        return True


@constructors_of("MemoryPeer")
class _MemoryPeerBase(PeerBase):
    """Base class of `MemoryPeer` and `AsyncMemoryPeer`."""

    def __init__(
        self,
        objects: Objects,
        *,
        types: Iterable[type] = (),
        limits: ObjectLimits | None = None,
        timeout: float | timedelta | None = TIMEOUT,
    ) -> None:
        # Binding port 0 makes the system choose a free port.
        with socket.create_server(("127.0.0.1", 0)) as server:
            _, port = server.getsockname()
        address = PeerAddress(_PEER_ID, f"127.0.0.1:{port}")
        secret = secrets.token_hex(16).encode()
        settings = Settings(id=_PEER_ID, peers=(address,), secret=secret, data=DataSettings("unused"), local=True)

        def open_peer(member: Member, _: Callable[[], bool]) -> ZmqRaft:
            parts = Parts(settings, MemoryLog(), MemoryPersistence(), member, contextlib.ExitStack())
            return peer_from_parts(parts)

        self._types = value_types(types)
        self._platform = _FrozenPlatform(ClientOptions(secret=secret))
        self._reported_timers: set[int] = set()
        limits = replace(limits or ObjectLimits(), history_ttl=_HISTORY_TTL)
        config = AgentConfig(_PEER_ID, dict(settings.peer_urls), secret, open_peer, limits=limits)
        agent = Agent(config, self._catalog_of(objects), self._platform)
        self._attach(agent, wait=True, timeout=timeout)

    @classmethod
    def _from_settings(cls, *_: Any, **__: Any) -> NoReturn:
        raise TypeError(f"a test peer has no configuration or directory; create it with {cls.__name__}(objects)")

    def _catalog_of(self, objects: Objects, types: Iterable[type] | None = None) -> Catalog:
        """Return the `Catalog` that describes the classes and commands of ``objects``."""
        by_name = named(objects)
        # Tests may reuse an object for several peers. Detach it from its previous peer, unless that peer is running.
        for instance in by_name.values():
            view = source_of(instance)
            if isinstance(view, View) and not view.is_in_use():
                view.release(path_of(instance))
        return catalog_of(by_name, self._types if types is None else types)

    def _client_arguments(self, types: Iterable[type] | None) -> dict[str, Any]:
        config = self._agent.config
        timeout = None if self._timeout == math.inf else self._timeout
        types = self._types if types is None else types
        return {"peers": config.peers, "secret": config.secret, "types": types, "timeout": timeout}

    def _new_observer(self, cls: type[_O], objects: Objects, types: Iterable[type] | None) -> _O:
        config = AgentConfig("observer", self._agent.config.peers, self._agent.config.secret)
        agent = Agent(config, self._catalog_of(objects, types), self._platform)
        return peer_for(cls, agent, wait=True, timeout=self._timeout)

    async def _settle(self) -> Executor:
        """Wait until the executor has done all work that is due at the current time, and return the executor."""
        while True:
            await self._run_round()
            assert self._agent.member is not None
            executor = self._agent.member.executor
            if executor is not None and executor.idle_until_us > self._platform.wall_us:
                return executor

    async def _run_round(self) -> None:
        """Make the executor run a round, and wait until the local objects show everything up to that round."""
        await self._channel.request(COMMAND, _NO_OP, self._timeout)

    async def _pass_time(self, seconds: float | timedelta) -> None:
        seconds = as_seconds(seconds)
        if not 0 <= seconds < math.inf:
            raise ValueError(f"seconds must be finite and not negative, not {seconds!r}")
        platform = self._platform
        executor = await self._settle()
        if platform.end_us is not None:
            raise RuntimeError("another pass_time() is running; wait for it first")
        end_us = platform.wall_us + round(seconds * 1e6)
        platform.end_us = end_us
        try:
            # The executor now advances the clock from timer to timer; see `_FrozenPlatform._advance`.
            while platform.wall_us < end_us:
                current_executor = await self._settle()
                if current_executor is not executor:
                    raise RuntimeError("the peer has restarted during pass_time(); do not call deploy() concurrently")
        finally:
            platform.end_us = None
        # Run the timers that are due at the final time, and then expire sessions and idempotency keys.
        await self._settle()
        executor.request_sweep()
        await self._settle()
        # The executor may have finished its work after the last round that `_settle` waited for.
        await self._run_round()
        self._check_timers()

    def _check_timers(self) -> None:
        """Raise CommandError if a timer has a problem that was not reported yet."""
        spaces = self._agent.local_copy.state.store.spaces
        errors = {}
        for state, space_name in timers.PROBLEMS.items():
            for timer_id, timer in timers.list_timers(spaces, space_name):
                if timer_id not in self._reported_timers:
                    errors[timer_id] = f"a timer for {timer.name} {_TIMER_EVENTS[state]}: {timer.error}"
        self._reported_timers.update(errors)
        if errors:
            first, *others = errors.values()
            raise CommandError(f"{first} (and {len(others)} more)" if others else first)

    def _replace_code(self, catalog: Catalog) -> None:
        """Switch to the classes in ``catalog``, and start a new term. To the peer's callers, this is a failover."""
        member = self._agent.member
        peer = self._agent.peer
        assert member is not None
        assert isinstance(peer, ZmqRaft)

        def switch() -> None:
            member.replace_code(catalog)
            now = time.monotonic()
            reason = "the code was replaced"
            peer.engine.raft.step_down(now, reason)
            peer.engine.raft.become_candidate(now, reason)

        peer.call_soon(switch)

    async def _deploy(self, objects: Objects, types: Iterable[type] | None, stacklevel: int) -> None:
        old_executor = await self._settle()
        classes = self._types if types is None else value_types(types)
        agent = self._agent
        catalog = self._catalog_of(objects, classes)
        store = self._agent.local_copy.state.store
        compatibility.check(catalog, store).verify()
        # Try all migrations on a copy of the data first. If one fails, the peer still has its old code and data.
        trial = InlineLeader(_PEER_ID, catalog, agent.config.limits, store, self._platform.wall_us)
        trial.run()
        _check_migrations(trial.executor)
        agent.catalog = catalog
        self._types = classes
        self._replace_code(catalog)
        self._channel.adopt_objects()
        self._commands.clear()
        # The new term has a new executor, which runs the migrations on the real data.
        executor = old_executor
        while executor is old_executor:
            executor = await self._settle()
        await self._run_round()
        _check_migrations(executor)
        if orphans := [*compatibility.orphans(catalog, agent.local_copy.state.store)]:
            warnings.warn(f"the new code lacks stored data: {', '.join(orphans)}", stacklevel=stacklevel)


def _check_migrations(executor: Executor) -> None:
    if executor.failures:
        raise CommandError("; ".join(executor.failures.values()))


class MemoryPeer(_MemoryPeerBase, Peer):
    """A real `~zmqraft.Peer` for tests: a cluster of one, which writes no files and listens on a free loopback port.

    `~zmqraft.Replicated.now` stands still until `pass_time` is called. Timeouts, leases and locks use real time::

        def test_hold_expires():
            with MemoryPeer(office) as peer:
                peer.apply(office.hold, "A1", "ada")
                peer.pass_time(601)
                assert "A1" not in office.seats

    With freezegun, pass ``ignore=["zmqraft"]`` to ``freeze_time()``. Otherwise, calls hang instead of timing out, and
    locks are lost. The ``time-machine`` package needs no such setting.

    Args:
        objects: The objects to replicate: one, an iterable, or a mapping from name to object. Objects of a peer that
            is closed or was never started move to the new peer, and return to their initial state.
        types: Value classes to support in addition to those in the annotations and the module of an object.
        limits: Time and size limits. Defaults to ``ObjectLimits()``. ``history_ttl`` has no effect.
        timeout: The default time limit of each call, in seconds or as a timedelta, or None for no limit.

    Raises:
        TypeError: An object cannot be replicated.
        ValueError: An object belongs to a running peer, or its name is invalid.
    """

    def client(self, *, types: Iterable[type] | None = None) -> Client:
        """Return a new `~zmqraft.Client` of this peer. Use it as a context manager, or close it.

        Args:
            types: The client's value classes, if they differ from those of this peer.
        """
        return Client(**self._client_arguments(types))

    def observer(self, objects: Objects, *, types: Iterable[type] | None = None) -> Observer:
        """Return a new `~zmqraft.Observer` of this peer, such as a host that gets other code before the others.

        Args:
            objects: New instances, whose classes may be older or newer than those of this peer.
            types: The observer's value classes, if they differ from those of this peer.

        Returns:
            An observer that has not been started. Use it as a context manager.
        """
        return self._new_observer(Observer, objects, types)

    def pass_time(self, seconds: float | timedelta) -> None:
        """Advance `~zmqraft.Replicated.now`, and run each timer at its due time. Leases and locks remain held.

        Args:
            seconds: The duration, in seconds or as a timedelta. The cost depends only on the timers that run: up to
                about a millisecond each.

        Raises:
            CommandError: A timer has raised an exception and no retry has succeeded so far, or this code cannot run it.
                Each timer is reported once. The time has passed nevertheless.
            ValueError: The duration is negative or not finite.
        """
        run(self._pass_time(seconds))

    def deploy(self, objects: Objects, *, types: Iterable[type] | None = None) -> None:
        """Continue with other code and the same data, to test an upgrade or a rollback.

        This returns when all migrations have finished. Timers, leases, locks and clients continue. Objects are matched
        by name, so deploy a renamed class under its old name: ``peer.deploy({"BoxOffice": NewOffice()})``. A
        `UserWarning` lists any stored objects, attributes, classes and fields that the new code lacks.

        This call stands for the moment in a rolling upgrade at which the last member gets the new code. To test a host
        that is upgraded earlier, give the new code to `observer` or `client` before this call. To test a host that is
        upgraded later, keep using an old observer, an old client or the previous objects after it. In both cases, the
        results and errors are the same as in production.

        Args:
            objects: New instances, which replace all objects of this peer.
            types: The value classes of the new code, if they differ from the current ones.

        Raises:
            SchemaError: A peer would refuse to start with the new code.
            CommandError: `~zmqraft.Replicated.upgrade` or another migration has failed. Migrations first run on a copy
                of the data. If one fails there, the peer keeps its old objects.
        """
        run(self._deploy(objects, types, stacklevel=4))


class AsyncMemoryPeer(_MemoryPeerBase, aio.Peer):
    """A real `zmqraft.asyncio.Peer` for tests, with the arguments of `MemoryPeer`. Use it with ``async with``."""

    def client(self, *, types: Iterable[type] | None = None) -> aio.Client:
        """Return a new `zmqraft.asyncio.Client`, like `MemoryPeer.client`. Use it with ``async with``, or close it."""
        return aio.Client(**self._client_arguments(types))

    def observer(self, objects: Objects, *, types: Iterable[type] | None = None) -> aio.Observer:
        """Return a new `zmqraft.asyncio.Observer`, like `MemoryPeer.observer`. Use it with ``async with``."""
        return self._new_observer(aio.Observer, objects, types)

    async def pass_time(self, seconds: float | timedelta) -> None:
        """Advance the time, and run the timers. The argument and errors are those of `MemoryPeer.pass_time`."""
        await self._pass_time(seconds)

    async def deploy(self, objects: Objects, *, types: Iterable[type] | None = None) -> None:
        """Continue with other code and the same data. The arguments and errors are those of `MemoryPeer.deploy`."""
        await self._deploy(objects, types, stacklevel=3)
