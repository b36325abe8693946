"""Runs the migrations of all objects on the leader, and knows which commands must wait for them.

A *migration* adapts the stored data of one object to the leader's code, in one or more transactions; see
`zmqraft.replicated.leader.migration`. An *upgrade* is the step of a migration that raises the version of the data.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from zmqraft._logging import get_logger
from zmqraft.errors import (
    DiskFullError,
)
from zmqraft.replicated import manifests
from zmqraft.replicated.leader import migration
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.invoker import Outcome
from zmqraft.replicated.leader.round import CLUSTER, Round
from zmqraft.replicated.leader.services import Services, reject
from zmqraft.replicated.leader.worker import Steps
from zmqraft.replicated.messages import (
    POSTPONED,
    refusal,
)
from zmqraft.replicated.store.catalog import Target
from zmqraft.replicated.store.codec import Versioning
from zmqraft.replicated.store.kernel import SIZE_MAX
from zmqraft.replicated.store.records import WriteSet
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    FailedUpgrade,
    read_schema,
    write_schema,
)
from zmqraft.server.host.interface import Shortage

logger = get_logger(__name__)

#: Seconds between checks of whether the members that an upgrade waits for are still alive.
_REPLAN_INTERVAL: Final = 0.25
#: The number of characters of an error that a schema records.
_ERROR_LENGTH_MAX: Final = 2000


class _Progress(NamedTuple):
    """A migration that has not finished."""

    steps: migration.Migration
    next_step: migration.Step


class Migrator:
    """Plans the migrations that the leader's code needs, and adds their steps to the executor's current `Round`."""

    def __init__(
        self,
        services: Services,
        clock: LeaderClock,
        current_round: Round,
        shortage: Callable[[], Shortage | None],
        spare_size: Callable[[], float],
    ) -> None:
        #: The unfinished migrations, by object.
        self.running: dict[str, _Progress] = {}
        #: The names of the commands that can run now: their object is not being migrated, and its stored schema accepts
        #: the leader's code.
        self.runnable: set[str] = set()
        #: The members for which the migrations were planned, or None once a member has announced other code.
        self.planned_members: Sequence[str] | None = None
        #: When to check again whether a waiting upgrade can start.
        self.replan_at = math.inf
        #: Maps the name of an object to the reason why its migration has failed.
        self.failures: dict[str, str] = {}
        #: The same reasons, without any application data that an error message may quote.
        self.failure_summaries: dict[str, str] = {}
        #: Maps the name of a command to the number of its timers whose arguments an upgrade has not looked at.
        #: ``zmqraft check`` reports these.
        self.unconverted_timers: dict[str, int] = {}
        self._services = services
        self._clock = clock
        self._round = current_round
        self._shortage = shortage
        self._spare_size = spare_size
        # The objects whose upgrade was too large for the free disk space. They are in `failures`, too, but their
        # upgrade is retried once there is space.
        self._oversized_upgrades: set[str] = set()
        # The names of the commands, by top-level object.
        self._commands: dict[str, set[str]] = {name: set() for name in services.catalog.definitions}
        for command, target in services.catalog.commands.items():
            self._commands[target.definition.name].add(command)

    def announce(self, member_id: str, manifest: bytes) -> None:
        """Store the manifest of a member. If it has changed, the next `run` plans the migrations again."""
        if manifests.stored(self._round.spaces, member_id) != manifest:
            writes = WriteSet(self._round.spaces)
            manifests.record(writes, member_id, manifest, self._round.members, self._round.time_us)
            self._round.add_writes(writes)
            self.planned_members = None

    def reject_or_hand_over(self, name: str, target: Target | None, code: bytes | None) -> bytes:
        """Return the encoded result for a command that cannot run now: a refusal, or `POSTPONED`.

        If another member can run the command, also make that member the round's successor, so that it gets the
        leadership. The arguments are the same as for `reject`.
        """
        root = name.partition(".")[0]
        if root in self.running:
            return POSTPONED + f"{root} is being migrated".encode()
        result, successor = reject(
            self._services, self._clock, self._round.members, self._round.spaces, name, target, code
        )
        if successor:
            self._round.successor = successor
        if root in self._oversized_upgrades and successor is None:
            return refusal(DiskFullError(f"{name} was not run: {self.failures[root]}"))
        return result

    def run(self) -> Steps[bool]:
        """Run the next step of each migration.

        First, plan the migrations again if the members or their code have changed, or if `replan_at` has passed.

        Returns:
            Whether `runnable` may have changed.
        """
        members = self._round.members
        planned: list[str] = []
        if self.planned_members != members:
            self.planned_members = members
            self._update_schemas()
            planned = [name for name in self._services.catalog.definitions if name not in self.running]
            self._plan(planned, members)
        elif self._services.now() >= self.replan_at:
            planned = self._waiting_upgrades()
            self._plan(planned, members)
        groups = self._atomic_groups()
        for names in groups:
            is_ok = yield from self._run_steps(names)
            for name in names:
                self._advance(name, self.running[name].steps, is_ok)
        return bool(planned or groups)

    def _atomic_groups(self) -> list[list[str]]:
        """Return the objects that are being migrated, in groups whose next steps must succeed or fail together."""
        names = sorted(self.running)
        upgrades = [name for name in names if self.running[name].next_step.is_upgrade]
        groups = [[name] for name in names if name not in upgrades]
        # All upgrades form one group. If only some objects were upgraded, neither this release of the application nor
        # the previous release could serve all objects.
        if upgrades:
            groups.insert(0, upgrades)
        return groups

    def _run_steps(self, names: list[str]) -> Steps[bool]:
        """Run the next steps of some migrations, all or nothing, and return whether they have succeeded."""
        services = self._services
        savepoint = self._round.savepoint()
        size = 0
        for name in names:
            step = self.running[name].next_step
            schema = read_schema(self._round.spaces, name) or NO_SCHEMA
            versioning = Versioning(schema.defaults, is_upgrade=step.is_upgrade)
            transaction = self._round.begin(services.catalog.definitions[name], CLUSTER, versioning)
            outcome = yield from services.invoker.transact(step.name, transaction, step.function, is_bulk=True)
            if outcome.error is not None:
                self._round.roll_back(savepoint)
                self._record_failure(names, step, outcome)
                return False
            size += len(outcome.record)
            size_max = self._upgrade_size_max() if step.is_upgrade else math.inf
            if size > size_max:
                self._round.roll_back(savepoint)
                self._put_off_upgrades(names, size, size_max)
                return False
            self._round.add_transaction(transaction, outcome.record)
        self._update_schemas(names)
        return True

    def _record_failure(self, names: list[str], step: migration.Step, outcome: Outcome) -> None:
        """Report a failed step for all objects of its group. A failed upgrade is also stored in their schemas."""
        writes = WriteSet(self._round.spaces)
        text = f"{step.name} failed, and changed nothing"
        logger.error("%s: %s: %s", self._services.peer_id, text, outcome.error)
        for name in names:
            self.failures[name] = f"{text}: {outcome.error}"
            self.failure_summaries[name] = f"{text}: {outcome.summary}"
            if not step.is_upgrade:
                continue
            schema = read_schema(self._round.spaces, name)
            if schema is not None:
                definition = self._services.catalog.definitions[name]
                failure = FailedUpgrade(definition.version, definition.digest, self.failures[name][:_ERROR_LENGTH_MAX])
                write_schema(writes, name, schema._replace(failure=failure))
        self._round.add_writes(writes)

    def _upgrade_size_max(self) -> float:
        """Return the bytes that an upgrade may write without filling a disk, or infinity if none is low on space."""
        # Check both, because a new leader knows that its own disk is low before `_shortage` reports it.
        spare_size = self._spare_size()
        if spare_size == math.inf and self._shortage() is None:
            return math.inf
        # Leave half of the leader's spare space for deletes. The leader does not know how much space the followers
        # have, but they must have room for the largest single command, which is `SIZE_MAX`.
        return min(spare_size / 2, SIZE_MAX)

    def _put_off_upgrades(self, names: list[str], size: int, size_max: float) -> None:
        """Report that upgrades lack disk space. The schema records no failure, because this same code may succeed."""
        reason = (
            f"the upgrade of {', '.join(names)} would write {size:,} bytes, but the limit is {size_max:,.0f} while a "
            "disk is nearly full. It runs once there is space. Enlarge the disk or remove other files; or roll back, "
            "delete data, and deploy again"
        )
        logger.error("%s: %s", self._services.peer_id, reason)
        for name in names:
            self.failures[name] = reason
            self.failure_summaries[name] = reason
        self._oversized_upgrades.update(names)
        self.replan_at = self._services.now() + _REPLAN_INTERVAL

    def _update_schemas(self, names: list[str] | None = None) -> None:
        """Record the members' code in the schemas of some objects, or of all."""
        writes = WriteSet(self._round.spaces)
        manifests.update_schemas(writes, self._round.members, names)
        self._round.add_writes(writes)

    def _plan(self, names: list[str], members: Sequence[str]) -> None:
        """Start the migrations that some objects need, if any."""
        services = self._services
        now = self._services.now()
        # The leader does not report to itself, so add it, unless it was removed from the members.
        alive = {*self._clock.alive(members, now), services.peer_id} & set(members)
        for name in names:
            self.failures.pop(name, None)
            self.failure_summaries.pop(name, None)
            self._oversized_upgrades.discard(name)
            steps = migration.migrate(
                services.catalog, name, lambda: self._round.spaces, alive, self.unconverted_timers
            )
            self._advance(name, steps)
        if self._waiting_upgrades() or self._oversized_upgrades:
            self.replan_at = now + _REPLAN_INTERVAL
        else:
            self.replan_at = math.inf

    def _waiting_upgrades(self) -> list[str]:
        """Return the objects whose upgrade is worth planning again.

        A failed upgrade is not, because it needs other code. The exception is an upgrade that only lacked disk space.
        """
        blocked = {*self.running, *self.failures}
        if self._upgrade_size_max() == math.inf:
            blocked -= self._oversized_upgrades
        definitions = self._services.catalog.definitions
        newer = [name for name, each in definitions.items() if each.version > each.data_version(self._round.spaces)]
        return [name for name in newer if name not in blocked]

    def _advance(self, name: str, steps: migration.Migration, is_ok: Any = None) -> None:
        """Get the next step of a migration. If there is none, let the object's commands run, if the code fits.

        ``is_ok`` tells the migration whether its previous step has succeeded. It must be None for a new migration.
        """
        definition = self._services.catalog.definitions[name]
        try:
            next_step = steps.send(is_ok)
            self.running[name] = _Progress(steps, next_step)
        except StopIteration:
            self.running.pop(name, None)
        if name not in self.running and definition.may_access(self._round.spaces):
            self.runnable |= self._commands[name]
        else:
            self.runnable -= self._commands[name]
