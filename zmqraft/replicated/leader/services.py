"""What all parts of the leader share: the services of their member, and the rule for calls that they cannot run."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import NamedTuple

from zmqraft.errors import (
    SchemaError,
    shown,
)
from zmqraft.replicated import manifests
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.invoker import Invoker
from zmqraft.replicated.messages import (
    POSTPONED,
    refusal,
)
from zmqraft.replicated.store.catalog import Catalog, Target
from zmqraft.replicated.store.records import Space, Store
from zmqraft.replicated.store.schema import (
    UpgradePendingError,
    check_code,
    read_schema,
)
from zmqraft.server.config.settings import ObjectLimits


@dataclass(frozen=True, slots=True)
class Services:
    """What the leader's parts need from their member. Times are in seconds."""

    peer_id: str
    catalog: Catalog
    manifest: bytes
    limits: ObjectLimits
    invoker: Invoker
    random: Random
    now: Callable[[], float]
    wall_seconds: Callable[[], float]
    #: The size limit of a log entry, in bytes.
    entry_size_max: int
    #: Raises SchemaError if the code must not start on a state.
    verify: Callable[[Store], None] = lambda _: None
    is_time_frozen: bool = False
    #: For a test peer: may advance the wall clock up to a cluster time in microseconds, and returns whether it did.
    skip_idle_time: Callable[[float], bool] | None = None


class CallRejection(NamedTuple):
    """Why the leader does not run a command or query now."""

    #: The result for the caller: a refusal, or `POSTPONED`.
    result: bytes
    #: The member that should take over, because it can run the call.
    successor: str | None = None


def reject(
    services: Services,
    clock: LeaderClock,
    members: Collection[str],
    spaces: dict[str, Space],
    name: str,
    target: Target | None,
    code: bytes | None,
) -> CallRejection:
    """Decide what becomes of a call that this leader's code lacks, or that has not passed the gate.

    It is postponed if an upgrade or another leader may help, and refused otherwise. ``code`` is that of the caller, or
    None if it need not pass the gate, as for a timer.
    """
    root = name.partition(".")[0]
    leader = f"the leader, {services.peer_id},"
    schema = read_schema(spaces, root)
    try:
        if code is not None:
            check_code(schema, root, code, "the caller")
    except UpgradePendingError as error:
        return CallRejection(POSTPONED + str(error).encode())
    except SchemaError as error:
        return CallRejection(refusal(error))
    error_class = SchemaError
    try:
        if target is None:
            raise SchemaError(f"the code of {leader} has no {_describe_missing(services.catalog, name)}")
        check_code(schema, root, target.definition.code, leader)
        reason = f"the leader has not stored {root} yet"
        is_temporary = True
    except SchemaError as error:
        reason = str(error)
        is_temporary = isinstance(error, UpgradePendingError)
        error_class = type(error)
    find_successor = partial(manifests.successor, spaces, name, services.peer_id)
    now = services.now()
    successor = find_successor(clock.candidates(members, now))
    if is_temporary or successor is not None or find_successor(clock.awaited(members, now)) is not None:
        return CallRejection(POSTPONED + reason.encode(), successor)
    return CallRejection(refusal(error_class(f"the call was not run: {reason}")))


def _describe_missing(catalog: Catalog, name: str) -> str:
    root = name.partition(".")[0]
    if root in catalog.definitions:
        return f"command or query {shown(name)}"
    for path, instance in catalog.instances.items():
        if type(instance).__name__ != root:
            continue
        outer, _, attribute = path.partition(".")
        if attribute:
            hint = f"nested({type(catalog.instances[outer]).__name__}, {attribute!r})"
        else:
            hint = f"options(object={path!r})"
        return f"object {shown(root)}; a client can name one with {hint}"
    return f"object {shown(root)}"
