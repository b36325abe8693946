"""Runs consecutive calls of a batch under one time limit, because the bookkeeping costs more than a simple call.

The calls of a *series* may have different methods, objects and callers' code. Each call still has its own *source* of
state, a `Transaction` or a `QueryView`, and behaves as if it had been sent alone.

After a timeout, the abandoned thread may keep running the series. So that thread changes nothing but the series itself.
Only the owner counts the calls and keeps their writes, from one reading of the series' progress.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Final, Generic, TypeVar

from zmqraft.protocol.keys import Caller
from zmqraft.replicated.leader import sessions
from zmqraft.replicated.leader.invoker import Outcome
from zmqraft.replicated.leader.round import pack_writes
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.leader.worker import Aborted, Steps, TimedCall
from zmqraft.replicated.messages import Invocation
from zmqraft.replicated.store.catalog import Target
from zmqraft.replicated.store.codec import Versioning
from zmqraft.replicated.store.records import Space, Store, WriteSet
from zmqraft.replicated.store.transaction import Context, Transaction
from zmqraft.replicated.store.view import QueryView

_Source = TypeVar("_Source")

#: Seconds after which a series starts no further call. So only its last call can be slow, or be aborted.
_SERIES_SECONDS: Final = 0.002
#: Returns the outcome of a finished call.
_outcome: Final = itemgetter(1)


class _Series(ABC, Generic[_Source]):
    """Runs the first of ``calls`` on the source ``first``, and as many of the following ones as it can."""

    #: The methods by name.
    _targets: Mapping[str, Target]
    #: Runs a call, given its name, source, method and arguments. It never raises.
    _invoke: Callable[[str, _Source, Target, bytes], Outcome]
    #: Frees the source of the last call, given its name, source and seconds. That call may still be running.
    _close: Callable[[str, _Source, float], None]

    def __init__(self, services: Services, calls: Sequence[Invocation], first: _Source) -> None:
        self._services = services
        self._calls = calls
        # The name, outcome and seconds of each call before the running one.
        self._finished: list[tuple[str, Outcome, float]] = []
        # The index, source and start time of the running call. They are in one tuple, so that they are consistent
        # even while an abandoned thread advances them.
        self._progress = (0, first, services.now())

    @abstractmethod
    def _next_source(self, source: _Source, outcome: Outcome, next_call: Invocation) -> _Source | None:
        """Free the source of a finished call, and return that of the next one. Return None to end the series."""

    def _remember(self, source: _Source, name: str, key: bytes, outcome: Outcome) -> None:
        """Store the idempotency key of a successful call. A query has no use for one."""

    def run(self, deadline: float, size_max: int) -> Steps[tuple[list[Outcome], _Source]]:
        """Return the outcomes of the calls that were run, and the source of the last one."""
        services = self._services
        deadline = min(deadline, services.now() + _SERIES_SECONDS)
        timeout = services.limits.command_timeout + _SERIES_SECONDS
        ending = yield TimedCall(partial(self._run_calls, deadline, size_max), timeout)

        index, source, started_at = self._progress
        seconds = services.now() - started_at
        name, _, _, _ = self._calls[index]
        self._close(name, source, seconds)
        if isinstance(ending, Aborted):
            ending = services.invoker.report_timeout(name, ending)
        finished = [*self._finished[:index], (name, ending, seconds)]
        services.invoker.count(finished)
        return [*map(_outcome, finished)], source

    def _run_calls(self, deadline: float, room: int) -> Outcome:
        """Run calls until the deadline, or until their output has ``room`` bytes. Return the last outcome."""
        calls = self._calls
        now = self._services.now
        index, source, started_at = self._progress
        while True:
            name, key, arguments, _ = calls[index]
            outcome = self._invoke(name, source, self._targets[name], arguments)
            if key and outcome.error is None:
                self._remember(source, name, key, outcome)
            index += 1
            room -= len(outcome.result) + len(outcome.record)
            if index == len(calls) or room <= 0 or (ended_at := now()) >= deadline:
                return outcome
            if (next_source := self._next_source(source, outcome, calls[index])) is None:
                return outcome
            self._finished.append((name, outcome, ended_at - started_at))
            source = next_source
            started_at = ended_at
            self._progress = (index, source, started_at)


class CommandSeries(_Series[Transaction]):
    """A series of commands. It ends before a call that cannot run now, may be a retry, or must evict older keys.

    All its calls see the time and the usage of the quota that the first one sees. ``versioning_of(name, code)`` returns
    None if a call cannot run now. It must change nothing, because an abandoned thread may call it.
    """

    def __init__(
        self,
        services: Services,
        calls: Sequence[Invocation],
        caller: Caller,
        first: Transaction,
        versioning_of: Callable[[str, bytes], Versioning | None],
    ) -> None:
        super().__init__(services, calls, first)
        self._targets = services.catalog.commands
        self._invoke = partial(services.invoker.run_transaction, Transaction.invoke)
        self._close = services.invoker.close_transaction
        self._caller = caller
        self._versioning_of = versioning_of
        name, _, _, code = calls[0]
        # The context of each method and code that may run.
        self._contexts: dict[tuple[str, bytes], Context] = {(name, code): first.context}

    def _remember(self, source: Transaction, name: str, key: bytes, outcome: Outcome) -> None:
        # Join the idempotency key to the command's writes, so that both are kept or discarded together.
        writes = WriteSet(source.spaces)
        sessions.remember(writes, sessions.scoped(key, self._caller), name, outcome.result, source.time_us)
        source.spaces.update(writes.spaces)
        outcome.record += pack_writes(writes)

    def _next_source(self, source: Transaction, outcome: Outcome, next_call: Invocation) -> Transaction | None:
        name, key, _, code = next_call
        # Most commands succeed, and a call for each would cost them a few percent.
        spaces, revision = (source.spaces, source.revision) if outcome.error is None else state_after(source, outcome)
        if key and not (sessions.is_unused(spaces, key) and sessions.has_room_for_key(spaces, self._services.limits)):
            return None
        if (context := self._contexts.get((name, code))) is None:
            if (versioning := self._versioning_of(name, code)) is None:
                return None
            context = replace(source.context, versioning=versioning)
            self._contexts[name, code] = context
        source.close()
        return Transaction(self._targets[name].definition, spaces, context, revision + 1)


def state_after(transaction: Transaction, outcome: Outcome) -> tuple[dict[str, Space], int]:
    """Return the spaces and the revision after a command. One that has failed leaves both as they were."""
    if outcome.error is None:
        return transaction.spaces, transaction.revision
    return transaction.spaces_before, transaction.revision - 1


class QuerySeries(_Series[QueryView]):
    """A series of queries of one store, at one Unix time. The first one must be able to run.

    It ends before a call that cannot run, and after one that fails, which may have left changes in its view.
    """

    def __init__(self, services: Services, calls: Sequence[Invocation], store: Store, time: float) -> None:
        self._new_view = partial(QueryView, services.catalog, store, lambda: time)
        name, _, _, code = calls[0]
        first = self._new_view(code)
        super().__init__(services, calls, first)
        self._targets = services.catalog.queries
        self._invoke = services.invoker.run_query
        # If the values were left to the garbage collector, it would free many at once, and hold the GIL meanwhile.
        self._close = lambda _, view, __: view.forget_values()
        self._store = store
        # The view of each method and code that may run.
        self._views = {(name, code): first}

    def _next_source(self, source: QueryView, outcome: Outcome, next_call: Invocation) -> QueryView | None:
        if outcome.error is not None:
            return None
        name, _, _, code = next_call
        if (view := self._views.get((name, code))) is None:
            if not can_query(self._services, self._store, name, code):
                return None
            view = self._new_view(code)
            self._views[name, code] = view
        source.forget_values()
        return view


def can_query(services: Services, store: Store, name: str, code: bytes) -> bool:
    """Return whether this code has a query, and whether it and the caller's ``code`` fit the stored schema."""
    target = services.catalog.queries.get(name)
    return target is not None and target.definition.may_access(store.spaces, code)
