"""`Services`, which all parts of the leader use, and `reject`, which handles a call that the leader cannot run."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import NamedTuple

from zmqraft.config.settings import ObjectLimits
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


@dataclass(frozen=True, slots=True)
class Services:
    """The code, settings and clocks that a member provides to its leader role. Times are in seconds."""

    peer_id: str
    #: The replicated objects of this process, with their commands and queries.
    catalog: Catalog
    #: The encoded description of that code; see `manifests`.
    manifest: bytes
    limits: ObjectLimits
    invoker: Invoker
    random: Random
    #: Returns the monotonic time.
    now: Callable[[], float]
    #: Returns the Unix time.
    wall_seconds: Callable[[], float]
    #: The size limit of a log entry, in bytes.
    entry_size_max: int
    #: Raises SchemaError if this member's code does not fit the given state.
    verify: Callable[[Store], None] = lambda _: None
    #: Whether a test controls the wall clock, which the cluster time then follows exactly.
    is_time_frozen: bool = False
    #: Only set for a test peer. An idle executor calls this function with the cluster time of its next work. Unlike the
    #: other times here, that time is in microseconds. The function may advance the wall clock up to that time, and
    #: returns whether it did.
    skip_idle_time: Callable[[float], bool] | None = None
    #: Whether a new cluster skips revisions; see `gaps`. A test peer counts from 1, so that tests are reproducible.
    starts_with_jump: bool = False


class CallRejection(NamedTuple):
    """Why the leader does not run a command or query now."""

    #: The result for the caller: a refusal, or `POSTPONED`.
    result: bytes
    #: The member that should take over the leadership, because it can run the call.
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
    """Decide how to answer a call that this leader cannot run.

    There are three cases:

    - The leader's code lacks the method. ``target`` is then None.
    - The code of the caller or of the leader does not fit the stored schema.
    - Both fit, but the leader has not stored the object yet; see `migration`.

    The call is postponed if a migration or another leader may help, and refused otherwise.

    ``code`` is the caller's encoded `Code`, or None if it need not be checked, as for a timer.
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
    # The caller's code fits, so find out what is wrong with the leader's code.
    # If the call is refused in the end, the caller gets an error of this class.
    error_class = SchemaError
    if target is None:
        reason = f"the code of {leader} has no {_describe_missing(services.catalog, name)}"
        is_temporary = False
    else:
        try:
            check_code(schema, root, target.definition.code, leader)
        except SchemaError as error:
            reason = str(error)
            is_temporary = isinstance(error, UpgradePendingError)
            error_class = type(error)
        else:
            reason = f"the leader has not stored {root} yet"
            is_temporary = True
    find_successor = partial(manifests.successor, spaces, name, services.peer_id)
    now = services.now()
    # The clock knows which members are reachable, because they report their wall clocks to it.
    successor = find_successor(clock.candidates(members, now))
    if is_temporary or successor is not None:
        return CallRejection(POSTPONED + reason.encode(), successor)
    # Also wait for a suitable member that is no candidate now. It may not have reported to this leader yet, or it may
    # already have been asked to take over the leadership.
    if find_successor(clock.awaited(members, now)) is not None:
        return CallRejection(POSTPONED + reason.encode())
    return CallRejection(refusal(error_class(f"the call was not run: {reason}")))


def _describe_missing(catalog: Catalog, name: str) -> str:
    """Name the method or object that the code lacks, for an error message."""
    root = name.partition(".")[0]
    if root in catalog.definitions:
        return f"command or query {shown(name)}"
    # By default, a client addresses an object by its class name. If an object of that class is nested or has another
    # name, tell the client how to address it.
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
