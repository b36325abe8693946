"""A model test of deploys: jobs, keys, timers, leases, the quota, a full disk, rollbacks and upgrades, all at once.

A run takes random steps on a real executor (`support/virtual/inline_cluster.py`), with the releases of one application
(`support/apps/releases.py`). After each step, it compares the data with a model of plain dicts, which follows the
contract in docs/deploys.md. **Every call and every deploy must succeed, unless one of the `Reason` values below
applies.**

To run 1,000 seeds of the deploy model, in 5 to 10 minutes (``1000@57`` starts at seed 57)::

    ZMQRAFT_DEPLOY_SEEDS=1000 pytest tests/simulation/test_deploy_model.py -s --timeout 0
"""

from __future__ import annotations

import logging
import math
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import pytest

from support.apps.releases import KINDS, Release, build
from support.virtual.executors import START_US
from support.virtual.inline_cluster import InlineCluster
from zmqraft import JobQueue, KeyValue, ObjectLimits
from zmqraft.errors import DecodeError, DiskFullError, QuotaExceededError, SchemaError
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.keys import decode_key
from zmqraft.replicated.store.locks import LOCKS, Locks

#: How many seeds to run, and optionally the first one, as in ``1000`` or ``1@57``.
_COUNT, _, _FIRST = os.environ.get("ZMQRAFT_DEPLOY_SEEDS", "").partition("@")
#: The seeds of plain `pytest`. They are enough to exercise everything in `EXPECTED_EVENTS`.
DEFAULT_SEEDS = range(24)
SEEDS = range(int(_FIRST or 0), int(_FIRST or 0) + int(_COUNT or len(DEFAULT_SEEDS)))
STEP_COUNT = 60
QUOTA = 60_000
#: The fractions of the quota from which new jobs, other commands and timers are refused (sizing.md).
JOB_USAGE_MAX = 0.9
COMMAND_USAGE_MAX = 1.0
TIMER_USAGE_MAX = 1.1
#: Seconds. Leases end only when a step releases them.
LEASE_TTL = 1_000_000
#: The kinds of class that lose the fields which the code lacks, when they are copied or pass through a caller.
KINDS_WITHOUT_DICT = {"slots", "NamedTuple", "attrs slots"}


# --- the reasons that the docs name -----------------------------------------------------------------------------------


class Reason(NamedTuple):
    """Why a call may fail."""

    name: str
    error: type[Exception]


# recovery.md, "Disk full", and sizing.md, "When the quota is full".
DISK_FULL = Reason("the disk is full", DiskFullError)
QUOTA_FULL = Reason("the quota is full", QuotaExceededError)
# upgrades.md, "What your application sees during an upgrade": code only ever sees data of its own version.
OLD_VERSION = Reason("the code is older than the data", SchemaError)
# upgrades.md, "An upgrade waits or fails": if `upgrade()` fails, the new code fails its calls.
FAILED_UPGRADE = Reason("the upgrade has failed", SchemaError)
# deploys.md, "Compatible deploys": the leader's code decides what a command does.
MISSING_COMMAND = Reason("the leader lacks the command", SchemaError)
# deploys.md, "Rollback": values of new classes raise `DecodeError` until the new code is back.
MISSING_CLASS = Reason("the code lacks the class", DecodeError)
# values.md, "Read-only values": `KeyValue` hands out read-only values.
READ_ONLY = Reason("the value is read-only", TypeError)
# `JobQueue.take` in the API reference.
NO_JOB = Reason("no job is ready", IndexError)


class Space(Enum):
    """What a call does to the size of the state, and so what becomes of it while space is short."""

    #: It must be refused.
    GROWS = auto()
    #: That depends on the value which it replaces.
    MAY_GROW = auto()
    #: It must succeed. Reads, deletions, leases and the calls of job workers continue.
    CONTINUES = auto()


#: The result of a call that has failed for a documented reason.
REFUSED = object()


# --- the model --------------------------------------------------------------------------------------------------------


def is_order(value: Any) -> bool:
    return isinstance(value, dict) and "number" in value


def is_gift(value: Any) -> bool:
    return isinstance(value, dict) and "gift" in value


def seen_by(release: Release, value: Any) -> Any:
    """Return a value without the fields that a release lacks."""
    return reset_unknown_fields(release, value, of_order=True, of_line=True)


def reset_unknown_fields(release: Release, value: Any, *, of_order: bool, of_line: bool) -> Any:
    """Return a value after a release has constructed a new instance of the order, of its line, or of both."""
    if not is_order(value):
        return value
    if of_order and not release.has_order_note:
        value = value | {"order_note": ""}
    if of_line and not release.has_line_note:
        value = value | {"line_note": ""}
    return value


def copied_by(release: Release, order: Any) -> Any:
    """Return an order after it has passed through a caller with some release."""
    loses_order = release.order_kind in KINDS_WITHOUT_DICT
    loses_line = release.line_kind in KINDS_WITHOUT_DICT
    return reset_unknown_fields(release, order, of_order=loses_order, of_line=loses_line)


@dataclass
class ModelJob:
    value: Any
    attempts_max: int
    backoff: int
    timeout: int | None
    ready_at: int
    state: str = "waiting"
    attempts: int = 0
    lease: object = None
    started_at: int = 0
    #: Whether the job has lost its worker, and only its last attempt remains.
    is_suspect: bool = False

    def start(self, lease: object, now: int) -> None:
        self.state = "running"
        self.attempts += 1
        self.lease = lease
        self.started_at = now

    def give_back(self) -> None:
        self.state = "waiting"
        self.attempts -= 1
        self.lease = None

    def fail(self, now: int, *, has_lost_worker: bool = False) -> None:
        self.is_suspect = has_lost_worker and self.attempts + 1 == self.attempts_max
        self.state = "dead" if self.attempts >= self.attempts_max else "waiting"
        self.ready_at = now + self.backoff * 2 ** (self.attempts - 1)
        self.lease = None


@dataclass
class ModelKey:
    value: Any
    expires_at: float = math.inf
    lease: int | None = None
    #: None after a write that does not return it. The next comparison requires a new one.
    revision: int | None = None


@dataclass
class ModelTimer:
    handle: Any
    due_at: int
    #: None for a timer of `remind`.
    order: Any
    needs_space: bool


class Run:
    """One seed. The attributes from `now` on are the model, whose times are seconds since the start."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.trace: list[str] = []
        self.events: Counter[str] = Counter()
        kinds = [*KINDS]
        #: The code of the leader.
        self.release = Release(
            order_kind=kinds[seed % len(kinds)],
            line_kind=kinds[(seed + seed // len(kinds)) % len(kinds)],
            has_order_note=self.chance(0.8),
            has_line_note=self.chance(0.8),
            has_gift=self.chance(0.7),
            has_remind=self.chance(0.7),
            has_subclass=self.chance(0.3),
        )
        #: The code before the last deploy, which some callers still run. After a rollback, it is the newer code.
        self.previous = self.release
        #: The code that makes the calls of the current step.
        self.caller = self.release
        self.cluster = InlineCluster(build(self.release).catalog, ObjectLimits(state_size=QUOTA))
        self._clients: dict[Release, Any] = {}
        self.now = 0
        self.last_number = 0
        self.last_key_revision = 0
        self.last_timer_revision = 0
        self.orders: dict[str, Any] = {}
        self.recent: list[Any] = []
        self.jobs: dict[int, ModelJob] = {}
        self.suspects: list[int] = []
        self.keys: dict[str, ModelKey] = {}
        self.timers: dict[int, ModelTimer] = {}
        self.leases: list[int] = []
        self.ended_leases: set[int] = set()

    def run(self) -> None:
        self.log(f"start {self.release}")
        for step in self.choose_steps():
            self.caller = self.previous if self.chance(0.25) else self.release
            step(self)
            self.compare()
        self.recover()

    def choose_steps(self) -> Iterator[Callable[[Run], None]]:
        # An early deploy should find a value in every place.
        yield from [Run.store_order, Run.store_order, Run.put_key, Run.put_job, Run.set_timer, Run.set_timer]
        # Each seed favors other steps, so that some build up a backlog and others deploy all the time.
        weights = [weight * self.random.choice([0.3, 1, 1, 3]) for weight in STEPS.values()]
        for step in self.random.choices([*STEPS], weights, k=STEP_COUNT):
            yield step
            if step in (Run.deploy, Run.roll_back):
                # Let the new code meet the data of the old one, before other steps overwrite it.
                yield from self.random.sample([Run.change_orders, Run.pass_time, Run.run_worker], k=2)

    def recover(self) -> None:
        """Whatever has happened, the complete code can free space, upgrade, and finish all accepted work."""
        release = self.release._replace(
            has_order_note=True, has_line_note=True, has_gift=True, has_remind=True, has_recipes=True
        )
        self.restart(release)
        self.switch_to(release, "deploy")
        self.caller = release
        self.compare()
        self.call(Space.CONTINUES, "purge")
        self.cluster.is_disk_full = False
        self.compare()
        self.upgrade_to(release._replace(version=release.version + 1))
        self.caller = self.release
        self.advance(60)
        self.compare()
        assert not self.timers
        self.run_worker()
        self.compare()

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def log(self, text: str) -> None:
        self.trace.append(f"{self.now:4} s {self.cluster.usage:4.0%}  {text}")

    def new_number(self) -> int:
        self.last_number += 1
        return self.last_number

    def new_order(self) -> dict[str, Any]:
        number = self.new_number()
        order = {"number": number, "edits": 0, "order_note": f"o{number}", "line_note": f"l{number}"}
        return seen_by(self.caller, order)

    def instance(self, value: Any) -> Any:
        return build(self.caller).instance(value) if isinstance(value, dict) else value

    def assert_received(self, received: Any, value: Any) -> None:
        assert build(self.caller).plain(received) == seen_by(self.caller, value)

    # --- calls --------------------------------------------------------------------------------------------------------

    def client(self, nested: str = "") -> Any:
        code = build(self.caller)
        if self.caller not in self._clients:
            self._clients[self.caller] = self.cluster.client(code.catalog, code.types, self.random)
        client = self._clients[self.caller]
        return client.nested(code.Shop, nested) if nested else client

    def shortage(self, usage_max: float) -> Reason | None:
        if self.cluster.is_disk_full:
            return DISK_FULL
        if self.cluster.usage >= usage_max:
            return QUOTA_FULL
        return None

    def mismatch(self, path: str) -> Reason | None:
        """Return why the leader does not run a call of the current caller at all."""
        # jobs.md, upgrades.md: a worker with old code finishes its job.
        if self.caller.version < self.release.version and path != "jobs.done":
            return OLD_VERSION
        if "." in path and not self.release.has_recipes:
            return MISSING_COMMAND
        return None

    def call(self, space: Space, path: str, *args: Any, fails: Reason | None = None, **kwargs: Any) -> Any:
        """Call a command or query, and return its result or `REFUSED`. It may only fail for a `Reason`."""
        nested, _, name = path.rpartition(".")
        owner = {"": build(self.caller).Shop, "jobs": JobQueue, "kv": KeyValue}[nested]
        client = self.client(nested)
        send = client.query if name in ("find", "get") else client.apply
        shortage = self.shortage(JOB_USAGE_MAX if path == "jobs.put" else COMMAND_USAGE_MAX)
        required = self.mismatch(path) or fails
        if required is None and space is Space.GROWS:
            required = shortage
        allowed = required
        if allowed is None and space is Space.MAY_GROW:
            allowed = shortage
        sender = "" if self.caller == self.release else "the previous release: "
        self.log(f"{sender}{path} {args} {kwargs or ''}")
        try:
            result = send(getattr(owner, name), *args, **kwargs)
        except Exception as error:
            if allowed is None or not isinstance(error, allowed.error):
                raise
            self.log(f"  refused: {allowed.name}")
            self.events[allowed.name] += 1
            return REFUSED
        assert required is None, f"{path} has succeeded, although {required.name}"
        self.events[path] += 1
        if shortage is not None and space is Space.CONTINUES:
            self.events[f"{path} without space"] += 1
        return result

    def call_locks(self, command: Any, *args: Any) -> Any:
        self.log(f"{command.method.function.__name__} {args}")
        return self.client().options(object=LOCKS).apply(command, *args)

    # --- steps: orders ------------------------------------------------------------------------------------------------

    def store_order(self) -> None:
        key = self.random.choice("abc")
        order = self.new_order()
        space = Space.MAY_GROW if key in self.orders else Space.GROWS
        if self.call(space, "store", key, self.instance(order)) is not REFUSED:
            self.replace_order(key, order, "overwrite")

    def change_orders(self) -> None:
        changes = [self.edit_order, self.rebuild_order, self.copy_order, self.resend_order, self.discard_order]
        for key in [*self.orders]:
            (change,) = self.random.choices(changes, [3, 1, 3, 3, 1])
            change(key)

    def edit_order(self, key: str) -> None:
        order = self.orders[key]
        if self.release.order_kind != "NamedTuple" and self.call(Space.MAY_GROW, "edit_in_place", key) is not REFUSED:
            self.replace_order(key, order | {"edits": order["edits"] + 1}, "edit")

    def rebuild_order(self, key: str) -> None:
        if self.call(Space.MAY_GROW, "rebuild", key) is not REFUSED:
            # A pydantic model is rebuilt by a call of its class, which makes a new value. The other kinds are copied.
            is_new = self.release.order_kind == "pydantic"
            order = reset_unknown_fields(self.release, self.orders[key], of_order=is_new, of_line=False)
            self.replace_order(key, order | {"edits": order["edits"] + 1}, "rebuild")

    def copy_order(self, key: str) -> None:
        is_deep = self.chance(0.5)
        if self.call(Space.MAY_GROW, "copy_order", key, is_deep) is not REFUSED:
            self.replace_order(key, self.orders[key], "copy")

    def resend_order(self, key: str) -> None:
        """Read an order, and write the same instance back."""
        received = self.call(Space.CONTINUES, "find", key)
        if received is REFUSED:
            return
        self.assert_received(received, self.orders[key])
        if self.call(Space.MAY_GROW, "store", key, received) is not REFUSED:
            self.replace_order(key, copied_by(self.caller, self.orders[key]), "resend")

    def discard_order(self, key: str) -> None:
        if self.call(Space.CONTINUES, "discard", key) is not REFUSED:
            del self.orders[key]

    def replace_order(self, key: str, order: Any, how: str) -> None:
        old = self.orders.get(key)
        if old != seen_by(self.caller if how == "resend" else self.release, old):
            self.events[f"{how} with an unknown field"] += 1
        self.orders[key] = order

    def use_recent(self) -> None:
        if len(self.recent) <= self.random.randrange(4):
            order = self.new_order()
            if self.call(Space.GROWS, "append_recent", self.instance(order)) is not REFUSED:
                self.recent.append(order)
        elif (received := self.call(Space.CONTINUES, "pop_recent")) is not REFUSED:
            self.assert_received(received, self.recent.pop(0))

    # --- steps: keys --------------------------------------------------------------------------------------------------

    def choose_revision(self, key: str) -> tuple[int | None, bool]:
        """Return an argument for a compare-and-swap, and whether it matches."""
        current = self.keys[key].revision if key in self.keys else 0
        revision = self.random.choice([None, None, current, current, 0, 1])
        return revision, revision in (None, current)

    def expiry(self, ttl: int | None) -> float:
        return math.inf if ttl is None else self.now + ttl

    def put_key(self) -> None:
        key = self.random.choice("abcd")
        value = self.random.choice([self.new_order(), 7, []])
        ttl = self.random.choice([None, None, 1, 5, 30])
        lease = None if ttl else self.random.choice([None, *self.leases * 3])
        revision, matches = self.choose_revision(key)
        space = Space.MAY_GROW if matches else Space.CONTINUES
        result = self.call(space, "kv.put", key, self.instance(value), ttl=ttl, lease=lease, revision=revision)
        if result is REFUSED:
            return
        assert bool(result) == matches
        if matches:
            self.keys[key] = ModelKey(value, self.expiry(ttl), lease)

    def use_key(self) -> None:
        key = self.random.choice([*self.keys, "a"])
        value = self.keys[key].value if key in self.keys else None
        uses = [self.get_key, self.touch_key, self.delete_key]
        if value is None or isinstance(value, int):
            uses.append(self.increment_key)
        if isinstance(value, list) and self.release.has_recipes:
            uses += [self.append_to_key, self.append_to_key_in_place] * 3
        self.random.choice(uses)(key)

    def get_key(self, key: str) -> None:
        if (received := self.call(Space.CONTINUES, "kv.get", key)) is not REFUSED:
            self.assert_received(received, self.keys[key].value if key in self.keys else None)

    def touch_key(self, key: str) -> None:
        ttl = self.random.choice([None, 2, 30])
        if (exists := self.call(Space.MAY_GROW, "kv.touch", key, ttl)) is REFUSED:
            return
        assert exists == (key in self.keys)
        if exists:
            self.keys[key] = ModelKey(self.keys[key].value, self.expiry(ttl))

    def delete_key(self, key: str) -> None:
        revision, matches = self.choose_revision(key)
        if (result := self.call(Space.CONTINUES, "kv.delete", key, revision=revision)) is REFUSED:
            return
        assert bool(result) == (matches and key in self.keys)
        if result:
            del self.keys[key]

    def increment_key(self, key: str) -> None:
        ttl = self.random.choice([None, 5])
        if (result := self.call(Space.MAY_GROW, "kv.incr", key, ttl=ttl)) is REFUSED:
            return
        entry = self.keys.setdefault(key, ModelKey(0, self.expiry(ttl)))
        entry.value += 1
        entry.revision = None
        assert result == entry.value

    def append_to_key(self, key: str) -> None:
        revision, matches = self.choose_revision(key)
        if (result := self.call(Space.MAY_GROW, "append_to_key", key, revision)) is REFUSED:
            return
        assert bool(result) == matches
        if matches:
            self.keys[key] = ModelKey([*self.keys[key].value, 1])

    def append_to_key_in_place(self, key: str) -> None:
        self.call(Space.MAY_GROW, "append_to_key_in_place", key, fails=READ_ONLY)

    # --- steps: leases and jobs ---------------------------------------------------------------------------------------

    def grant_or_release_lease(self) -> None:
        if len(self.leases) <= self.random.randrange(3):
            self.leases.append(self.new_number())
            self.call_locks(Locks.grant, self.leases[-1], LEASE_TTL)
        else:
            lease = self.leases.pop(self.random.randrange(len(self.leases)))
            self.call_locks(Locks.release, lease)
            self.ended_leases.add(lease)
            self.advance(0)

    def ready_jobs(self) -> list[int]:
        ready = [job_id for job_id, job in self.jobs.items() if job.state == "waiting" and job.ready_at <= self.now]
        ready.sort(key=lambda job_id: (self.jobs[job_id].ready_at, job_id))
        # jobs.md: jobs that have lost their worker take their last attempt one at a time.
        # A job that is set aside has no turn, but counts as ready.
        set_aside = self.jobs_set_aside()
        candidates = [job_id for job_id in dict.fromkeys(self.suspects + ready) if job_id not in set_aside]
        self.suspects = [job_id for job_id in candidates if job_id in self.jobs and self.jobs[job_id].is_suspect]
        return [job_id for job_id in ready if job_id not in self.suspects[1:]]

    def jobs_set_aside(self) -> set[int]:
        """Read them from the store, because the model does not know which jobs a worker has tried."""
        table = self.cluster.store.space("Shop.jobs._undecodable")
        job_ids = {decode_key(key)[1] for key, _ in table.items()}
        return {job_id for job_id in job_ids if job_id in self.jobs and is_gift(self.jobs[job_id].value)}

    def startable_jobs(self) -> list[int]:
        """Return the ready jobs, without the suspects that are set aside while another one has the turn."""
        ready = self.ready_jobs()
        if not self.suspects:
            return ready
        return [job_id for job_id in ready if job_id == self.suspects[0] or not self.jobs[job_id].is_suspect]

    def can_decode(self, job_id: int) -> bool:
        return not is_gift(self.jobs[job_id].value) or (self.caller.has_gift and self.release.has_gift)

    def start_job(self, received: Any, lease: object) -> ModelJob:
        """Check a job that a worker has got, and start its attempt."""
        ready = self.startable_jobs()
        assert received.id in ready
        job = self.jobs[received.id]
        # Jobs run in order, except that a gift may have been set aside.
        if not is_gift(job.value):
            assert received.id == next(job_id for job_id in ready if not is_gift(self.jobs[job_id].value))
        job.start(lease, self.now)
        assert received.attempts == job.attempts
        self.assert_received(received.payload, job.value)
        return job

    def put_job(self) -> None:
        value = self.new_order()
        if self.caller.has_gift and self.chance(0.3):
            value = {"gift": self.new_number()}
        delay = self.random.choice([0, 0, 2, 9])
        attempts = self.random.choice([1, 2, 4])
        backoff = self.random.choice([0, 1, 3])
        timeout = self.random.choice([None, 2])
        options = {"delay": delay, "attempts": attempts, "backoff": backoff, "timeout": timeout}
        fails = MISSING_CLASS if is_gift(value) and not self.release.has_gift else None
        job_id = self.call(Space.GROWS, "jobs.put", self.instance(value), fails=fails, **options)
        if job_id is not REFUSED:
            assert job_id not in self.jobs
            self.jobs[job_id] = ModelJob(value, attempts, backoff, timeout, self.now + delay)

    def take_or_finish_job(self) -> None:
        """Do by hand what a worker does, so that jobs keep running during other steps."""
        if not self.leases:
            return
        lease = self.random.choice(self.leases)
        held = [job_id for job_id, job in self.jobs.items() if job.lease == lease]
        ready = self.startable_jobs()
        if held:
            self.finish_job(held[0], lease)
        elif all(map(self.can_decode, ready)):
            received = self.call(Space.CONTINUES, "jobs.take", lease, fails=None if ready else NO_JOB)
            if received is not REFUSED:
                self.start_job(received, lease)

    def finish_job(self, job_id: int, holder: int) -> None:
        lease = self.random.choice([holder, holder, *self.leases])
        error = self.random.choice([None, "ValueError: no"])
        if (was_held := self.call(Space.CONTINUES, "jobs.done", lease, job_id, error)) is REFUSED:
            return
        assert was_held == (lease == holder)
        if was_held:
            self.end_attempt(job_id, has_failed=error is not None)

    def end_attempt(self, job_id: int, *, has_failed: bool) -> None:
        if has_failed:
            self.jobs[job_id].fail(self.now)
        else:
            del self.jobs[job_id]

    def cancel_or_retry_job(self) -> None:
        job_id = self.random.choice([*self.jobs, 0])
        name = self.random.choice(["cancel", "retry"])
        if (was_idle := self.call(Space.CONTINUES, f"jobs.{name}", job_id)) is REFUSED:
            return
        assert was_idle == (job_id in self.jobs and self.jobs[job_id].state != "running")
        if was_idle:
            job = self.jobs.pop(job_id)
            if name == "retry":
                self.jobs[job_id] = ModelJob(job.value, job.attempts_max, job.backoff, job.timeout, self.now)

    def run_worker(self) -> None:
        """Run the loop of a worker, until it leaves or no job is ready."""
        self.log("a worker starts" if self.caller == self.release else "a worker of the previous release starts")
        worker = JobQueue.consume(self.client("jobs"), wait=0, ttl=LEASE_TTL, label="worker")
        try:
            for delivery in worker:
                self.run_job(delivery)
                if self.chance(0.15):
                    self.log("the worker leaves")
                    break
            else:
                left = self.startable_jobs()
                assert not any(map(self.can_decode, left)), "the worker has left a job that it can decode"
                if left:
                    self.events["job set aside"] += 1
        except SchemaError:
            # With `wait=0`, a worker raises the error for which it would pause.
            if self.mismatch("jobs.take") is None:
                raise
            self.log("the worker pauses")
            self.events["worker paused"] += 1

    def run_job(self, delivery: Any) -> None:
        self.log(f"the worker runs {delivery}")
        attempt = object()
        job = self.start_job(delivery, attempt)
        if self.shortage(COMMAND_USAGE_MAX):
            self.events["job run without space"] += 1
        # Outside of the block, which would suppress a failure of the test.
        if self.chance(0.3):
            self.random.choice([self.pass_time, self.upgrade, self.cancel_or_retry_job, self.fill_or_free_space])()
        has_failed = self.chance(0.4)
        is_outdated = self.mismatch("ping") is not None and self.chance(0.7)
        self.log(f"  its block ends: {has_failed=}, {is_outdated=}")
        try:
            with delivery:
                if is_outdated:
                    self.client().apply(build(self.caller).Shop.ping)
                if has_failed:
                    raise ValueError("a long message " * 50)
        finally:
            if job.lease is not attempt:
                self.events["job timed out in its block"] += 1
            elif is_outdated:
                # jobs.md: a version mismatch inside the block costs no attempt.
                self.events["version mismatch in a job"] += 1
                job.give_back()
            else:
                self.end_attempt(delivery.id, has_failed=has_failed)

    # --- steps: timers and time ---------------------------------------------------------------------------------------

    def set_timer(self) -> None:
        delay = self.random.choice([1, 2, 4, 12])
        number = self.new_number()
        order = None
        needs_space = False
        if self.release.has_remind and self.chance(0.4):
            # Time for a deploy that removes the command.
            delay += 6
            handle = self.call(Space.GROWS, "schedule", "remind", delay, number, ())
        else:
            order = self.new_order()
            needs_space = self.chance(0.4)
            size = 600 if needs_space else 0
            handle = self.call(Space.GROWS, "schedule", "deliver", delay, number, (self.instance(order), size))
        if handle is not REFUSED:
            self.timers[number] = ModelTimer(handle, self.now + delay, order, needs_space)

    def cancel_timer(self) -> None:
        """Cancel the first timer, which may hold up others, in a command or as with ``zmqraft timers cancel``."""
        if not self.timers:
            return
        number = min(self.timers, key=lambda number: self.timers[number].due_at)
        handle = self.timers[number].handle
        if self.chance(0.5):
            was_pending = self.call(Space.CONTINUES, "unschedule", number, handle)
        else:
            was_pending = self.call_locks(Locks.cancel_timer, handle.id)
        if was_pending is not REFUSED:
            assert was_pending
            self.events["overdue timer cancelled"] += self.timers[number].due_at <= self.now
            del self.timers[number]

    def pass_time(self) -> None:
        self.advance(self.random.choice([1, 1, 2, 5, 12]))

    def advance(self, seconds: int) -> None:
        """Let time pass, check the timers, and end the attempts and keys whose time or lease is over."""
        if seconds:
            self.log(f"{seconds} s pass")
        self.cluster.pass_time(seconds)
        before = self.now
        self.now += seconds
        self.compare_timers()
        for key, entry in [*self.keys.items()]:
            if entry.expires_at <= self.now or entry.lease in self.ended_leases:
                self.events["key expired" if entry.lease is None else "key lost its lease"] += 1
                del self.keys[key]
        if not self.release.has_recipes:
            # deploys.md, "Rollback": the timers of the queue wait until its code is back.
            return
        for job in self.jobs.values():
            if job.lease in self.ended_leases:
                self.events["job lost its lease"] += 1
                job.fail(before, has_lost_worker=True)
            elif job.state == "running" and job.timeout is not None and job.started_at + job.timeout <= self.now:
                self.events["job timed out"] += 1
                job.fail(max(before, job.started_at + job.timeout))

    # --- steps: space -------------------------------------------------------------------------------------------------

    def fill_or_free_space(self) -> None:
        if self.cluster.is_disk_full:
            self.log("the disk has space again")
            self.cluster.is_disk_full = False
        elif self.cluster.usage > 0.8 and self.chance(0.8):
            self.call(Space.CONTINUES, "purge")
        elif self.chance(0.4):
            self.log("the disk is full")
            self.cluster.is_disk_full = True
        else:
            usage = self.random.choice([0.88, 0.95, 1.0, 1.09, 1.1, 1.2])
            self.call(Space.GROWS, "fill", max(round((usage - self.cluster.usage) * QUOTA), 1))
        self.advance(0)

    # --- steps: deploys -----------------------------------------------------------------------------------------------

    def restart(self, release: Release) -> None:
        self.log(f"deploy {release}")
        self.cluster.restart(build(release).catalog)

    def switch_to(self, release: Release, event: str) -> None:
        self.events[event] += 1
        if shortage := self.shortage(COMMAND_USAGE_MAX):
            self.events[f"{event} while {shortage.name}"] += 1
        self.previous = self.release
        self.release = release
        self.advance(0)

    def deploy(self) -> None:
        """Make a change that deploys.md calls compatible."""
        changes = [*COMPATIBLE_CHANGES]
        # Favor the changes that matter for the current data.
        if not self.release.has_recipes:
            changes += [["has_recipes"]] * 20
        if any(order["order_note"] and order["line_note"] for order in self.orders.values()):
            changes += [["has_order_note"], ["has_line_note"]] * 3
        if any(is_gift(job.value) for job in self.jobs.values()):
            changes += [["has_gift"]] * 4
        if any(timer.order is None for timer in self.timers.values()):
            changes += [["has_remind"]] * 6
        features = self.random.choice(changes)
        release = self.release._replace(**{name: not getattr(self.release, name) for name in features})
        self.restart(release)
        self.switch_to(release, "deploy")

    def roll_back(self) -> None:
        self.restart(self.previous)
        if self.previous.version == self.release.version:
            self.switch_to(self.previous, "rollback")
        else:
            self.assert_unusable(self.previous, OLD_VERSION)
            self.events["rollback after an upgrade"] += 1
            self.restart(self.release)

    def upgrade(self) -> None:
        release = self.release._replace(version=self.release.version + 1)
        if self.chance(0.5):
            name = self.random.choice(["has_order_note", "has_line_note", "has_remind", "has_queue"])
            release = release._replace(**{name: not getattr(release, name)})
        if self.chance(0.2):
            release = release._replace(has_bug=True)
        self.upgrade_to(release)

    def upgrade_to(self, release: Release) -> None:
        self.restart(release)
        if self.must_fail(release):
            self.assert_unusable(release, FAILED_UPGRADE)
            self.events["rollback of a failed upgrade"] += 1
            self.restart(self.release)
            return
        self.convert_model(release)
        self.events[f"upgrade of {release.order_kind}"] += bool(self.orders)
        self.events[f"upgrade of nested {release.line_kind}"] += bool(self.orders)
        self.events["upgrade with timers"] += bool(self.timers)
        self.switch_to(release, "upgrade")

    def must_fail(self, release: Release) -> bool:
        """upgrades.md, "Converting the data": an upgrade fails if it raises, or leaves data that the code lacks."""
        has_gifts = any(is_gift(job.value) for job in self.jobs.values())
        return release.has_bug or not release.has_recipes or (has_gifts and not release.has_gift)

    def assert_unusable(self, release: Release, reason: Reason) -> None:
        caller = self.caller
        self.caller = release
        self.call(Space.CONTINUES, "ping", fails=reason)
        self.caller = caller

    def convert_model(self, release: Release) -> None:
        """`upgrade` constructs every order anew."""
        self.orders = {key: seen_by(release, order) for key, order in self.orders.items()}
        self.recent = [seen_by(release, order) for order in self.recent]
        for job in self.jobs.values():
            job.value = seen_by(release, job.value)
        for timer in self.timers.values():
            timer.order = seen_by(release, timer.order)
        for entry in self.keys.values():
            entry.value = seen_by(release, entry.value)
            entry.revision = None

    # --- comparing the data with the model ----------------------------------------------------------------------------

    def replica(self, release: Release) -> Any:
        return self.cluster.replica(build(release).catalog, "Shop")

    def compare(self) -> None:
        """Compare local reads with the model, in the code of this step's caller if that can read the data."""
        self.advance(0)
        reader = self.release
        if self.caller.version == reader.version and self.caller.has_recipes == reader.has_recipes:
            reader = self.caller
        shop = self.replica(reader)
        plain = build(reader).plain
        assert {key: plain(order) for key, order in shop.orders.items()} == {
            key: seen_by(reader, order) for key, order in self.orders.items()
        }
        assert [plain(order) for order in shop.recent] == [seen_by(reader, order) for order in self.recent]
        if reader.has_recipes:
            self.compare_jobs(shop.jobs)
            self.compare_keys(shop.kv, reader)

    def compare_jobs(self, queue: Any) -> None:
        states = Counter(job.state for job in self.jobs.values())
        ready = len(self.ready_jobs())
        delayed = states["waiting"] - ready
        assert queue.counts() == {
            "delayed": delayed,
            "ready": ready,
            "running": states["running"],
            "dead": states["dead"],
        }

    def compare_keys(self, kv: Any, reader: Release) -> None:
        # The table itself, because reads also hide the expired keys that no timer has deleted.
        assert {*kv._items} == {*self.keys}
        last_revision = self.last_key_revision
        for key, entry in self.keys.items():
            value, revision = kv.get_with_revision(key)
            assert build(reader).plain(value) == seen_by(reader, entry.value)
            assert (kv.ttl(key) or math.inf) == entry.expires_at - self.now
            if entry.revision is None:
                assert revision > last_revision
                entry.revision = revision
            assert revision == entry.revision
            self.last_key_revision = max(self.last_key_revision, revision)

    def compare_timers(self) -> None:
        """Each due timer has fired in its order, unless troubleshooting.md, "A timer fails or waits", says why not."""
        for index in (timers.RETRYING, timers.FAILED):
            assert not [*timers.list_timers(self.cluster.store.spaces, index)]
        fired = self.replica(self.release).fired
        is_blocked = False
        for number, timer in sorted(self.timers.items(), key=lambda item: (item[1].due_at, item[0])):
            if number in fired:
                assert timer.order is None or not is_blocked, f"timer {number} has overtaken one that waits for space"
                self.compare_fired(self.timers.pop(number), *fired[number][:3])
            elif timer.due_at > self.now or is_blocked:
                continue
            elif timer.order is None and not self.release.has_remind:
                self.events["timer waits for code"] += 1
            else:
                assert timer.needs_space, f"timer {number} is overdue, although it frees space"
                assert self.shortage(TIMER_USAGE_MAX), f"timer {number} is overdue, although there is space"
                self.events["timer waits for space"] += 1
                is_blocked = True

    def compare_fired(self, timer: ModelTimer, revision: int, timestamp: float, order: Any) -> None:
        self.events["timer fired"] += 1
        assert timestamp >= START_US / 1e6 + timer.due_at
        assert order == seen_by(self.release, timer.order)
        # values.md, "Order of timers": later timers run before one that waits for other code, as `remind` may.
        if timer.order is not None:
            assert revision > self.last_timer_revision
            self.last_timer_revision = revision


#: Each step, with its relative frequency.
STEPS: dict[Callable[[Run], None], float] = {
    Run.store_order: 2,
    Run.change_orders: 2,
    Run.use_recent: 1,
    Run.put_key: 3,
    Run.use_key: 3,
    Run.grant_or_release_lease: 1.5,
    Run.put_job: 4,
    Run.take_or_finish_job: 2,
    Run.cancel_or_retry_job: 1,
    Run.run_worker: 1.5,
    Run.set_timer: 2,
    Run.cancel_timer: 0.7,
    Run.pass_time: 2,
    Run.fill_or_free_space: 1.5,
    Run.deploy: 1.3,
    Run.roll_back: 0.8,
    Run.upgrade: 0.6,
}
#: The features that one compatible deploy adds or removes.
COMPATIBLE_CHANGES = [
    ["has_order_note"],
    ["has_line_note"],
    # If only one class has a note, this looks as if the field had moved.
    ["has_order_note", "has_line_note"],
    ["has_gift"],
    ["has_remind"],
    ["has_recipes"],
    ["has_queue"],
]
#: What the default seeds must have exercised.
EXPECTED_EVENTS = [
    *(reason.name for reason in (DISK_FULL, QUOTA_FULL, OLD_VERSION, FAILED_UPGRADE, MISSING_COMMAND, READ_ONLY)),
    *(f"upgrade of {place}{kind}" for place in ("", "nested ") for kind in KINDS),
    *(f"{how} with an unknown field" for how in ("edit", "copy", "rebuild", "resend", "overwrite")),
    *(f"{how} while {reason.name}" for how in ("deploy", "upgrade") for reason in (DISK_FULL, QUOTA_FULL)),
    *(f"{path} without space" for path in ("discard", "kv.delete", "jobs.take", "jobs.done", "jobs.cancel")),
    "rollback",
    "rollback after an upgrade",
    "rollback of a failed upgrade",
    "upgrade with timers",
    "job run without space",
    "job lost its lease",
    "job set aside",
    "job timed out",
    "version mismatch in a job",
    "worker paused",
    "key expired",
    "key lost its lease",
    "timer fired",
    "timer waits for code",
    "timer waits for space",
]


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    """Workers and timers log their expected failures, which would bury the steps of a seed that fails."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def run_seed(seed: int) -> Run:
    run = Run(seed)
    try:
        # Failed jobs store their tracebacks, whose paths would make the usage of the quota depend on the machine.
        with mock.patch.object(sys, "tracebacklimit", 0, create=True):
            run.run()
    except Exception as error:
        error.add_note("\n".join([*run.trace, f"Replay these steps with ZMQRAFT_DEPLOY_SEEDS=1@{seed}"]))
        raise
    return run


@pytest.mark.slow
def test_every_call_succeeds_unless_the_docs_name_a_reason() -> None:
    events: Counter[str] = Counter()
    for seed in SEEDS:
        events += run_seed(seed).events
    print(*(f"{count:7} {event}" for event, count in sorted(events.items())), sep="\n")
    if {*SEEDS} >= {*DEFAULT_SEEDS}:
        assert [event for event in EXPECTED_EVENTS if not events[event]] == []


def test_a_seed_determines_its_steps() -> None:
    assert run_seed(0).trace == run_seed(0).trace
