"""What fits into the default quotas, and the memory that a peer needs once they are full."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import os
import random
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import click
import msgpack

from bench import CHECKOUT
from bench.harness import machine
from bench.harness.cluster import HOST
from bench.harness.loadgen import SECRET
from bench.harness.options import POSITIVE, docs_option, scenario
from bench.harness.processes import BenchError, Worker
from bench.harness.report import DOCS, markdown_table, progress, replace_table
from bench.systems.zmqraft import Member
from support.command import free_ports, releasing_ports
from support.process import resident_kib
from zmqraft import JobQueue, ObjectLimits, QuotaExceededError, Replicated, SchemaError, Table, command
from zmqraft.asyncio import Peer
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.replicated.leader import sessions
from zmqraft.replicated.leader.executor import _NEW_WORK_USAGE_MAX
from zmqraft.replicated.leader.round import state_size
from zmqraft.replicated.peer import PeerBase
from zmqraft.replicated.store.kernel import read_record
from zmqraft.replicated.store.records import Store
from zmqraft.testing import MemoryPeer

_MIB = 1024 * 1024
_DEFAULTS = ObjectLimits()
_EXAMPLES = CHECKOUT / "examples"
_PARTS = ("capacity", "memory")
#: The length of the keys of rows, which is that of a UUID.
_KEY_LENGTH = 36
#: The length of the text in a row or a job, for the table of capacities.
_TEXT_LENGTH = 200
#: The same for the measurements of memory.
_SMALL_TEXT_LENGTH = 16
_LARGE_TEXT_LENGTH = 100_000
#: A result of this length makes an idempotency key about as large as in the tutorial.
_RESULT_LENGTH = 100
#: The approximate bytes that one command writes while the state is filled.
_FILL_SIZE = 100_000
_IN_FLIGHT = 200
#: An upgrade aims at this fraction of `ObjectLimits.upgrade_size`.
_UPGRADE_SHARE = 0.98
_TIMEOUT_S = 1800.0
_POLL_INTERVAL_S = 0.05


@dataclass
class Row:
    text: str


class Rows(Replicated):
    """A table whose keys are numbered, but sort in random order, as UUIDs do."""

    def __init__(self) -> None:
        self.rows: Table[str, Row] = Table()

    @command
    def put(self, first: int, count: int, length: int, result_length: int = 0) -> str:
        for number in range(first, first + count):
            key = hashlib.blake2b(number.to_bytes(8), digest_size=_KEY_LENGTH // 2).hexdigest()
            self.rows[key] = Row(random.randbytes(length // 2).hex())
        return "r" * result_length


def _store(peer: PeerBase) -> Store:
    return peer._agent.local_copy.state.store


def _state_size(peer: PeerBase) -> int:
    return state_size(_store(peer).spaces)


def _keys_size(peer: PeerBase) -> int:
    return _store(peer).space(sessions.KEYS).size


def _log_size(peer: Any) -> int:
    log = peer._agent.member.peer.log
    return int(log.size_between(log.first_index, log.last_index))


# --- what fits --------------------------------------------------------------------------------------------------------


class Capacity(NamedTuple):
    """How many items of one kind fit into their quota."""

    item: str
    item_size: float
    quota: float
    #: The seconds for which an item is kept, or None if it stays until the application removes it.
    lifetime: float | None = None

    def cells(self) -> list[str]:
        count = self.quota / self.item_size
        rate = "-" if self.lifetime is None else f"{_rounded(count / self.lifetime)}/s for {_duration(self.lifetime)}"
        return [self.item, f"{self.item_size:.0f}", _rounded(count), rate]


def _rounded(value: float) -> str:
    """Format a value with three significant digits."""
    return f"{float(f'{value:.3g}'):,.10g}"


def _duration(seconds: float) -> str:
    return f"{seconds / 86_400:g} d" if seconds >= 86_400 else f"{seconds / 60:g} min"


def _item_size(peer: Any, size_of: Callable[[Any], int], add: Callable[[int], object], count: int) -> float:
    """Return the bytes by which ``add(number)`` raises ``size_of(peer)``, on average."""

    def size_after(numbers: range) -> int:
        for number in numbers:
            add(number)
        peer.refresh()
        return size_of(peer)

    # The first item also creates tables and timers.
    before = size_after(range(1))
    return (size_after(range(1, count + 1)) - before) / count


def _check_expiry(peer: MemoryPeer, size_of: Callable[[Any], int], capacity: Capacity, count: int) -> None:
    """Raise `BenchError` unless ``count`` items free their space after their lifetime. Their rate depends on that."""
    assert capacity.lifetime is not None
    before = size_of(peer)
    peer.pass_time(capacity.lifetime + 60)
    freed = before - size_of(peer)
    if freed < 0.99 * count * capacity.item_size:
        raise BenchError(f"{capacity.item}: {count} of them freed only {freed} bytes after {capacity.lifetime:g} s")


def _idempotency_keys(count: int) -> Iterator[Capacity]:
    from box_office import BoxOffice

    def hold(number: int) -> None:
        peer.options(idempotency_key=str(uuid4())).apply(office.hold, f"A{number}", "ada")

    with MemoryPeer(office := BoxOffice()) as peer:
        size = _item_size(peer, _keys_size, hold, count)
        capacity = Capacity("idempotency key", size, _DEFAULTS.idempotency_size, _DEFAULTS.idempotency_ttl)
        _check_expiry(peer, _keys_size, capacity, count)
    yield capacity._replace(lifetime=_DEFAULTS.idempotency_ttl_min)
    yield capacity


def _sessions(count: int) -> Iterator[Capacity]:
    import django
    from django.conf import settings
    from django.core.cache import caches

    os.environ.update(DJANGO_SETTINGS_MODULE="settings", SECRET_KEY="bench", CACHE_LOCATION="memory")
    django.setup()
    from zmqraft.contrib.django import SessionStore

    def log_in(number: int) -> None:
        # This is what Django's `login` stores. Calling that would need a database.
        session = SessionStore()
        session["_auth_user_id"] = str(number)
        session["_auth_user_backend"] = settings.AUTHENTICATION_BACKENDS[0]
        session["_auth_user_hash"] = random.randbytes(32).hex()
        session.save()

    with contextlib.closing(caches[settings.SESSION_CACHE_ALIAS].connection) as connection:
        peer = connection._peer()
        size = _item_size(peer, _state_size, log_in, count)
        capacity = Capacity("Django login session", size, _DEFAULTS.state_size, settings.SESSION_COOKIE_AGE)
        _check_expiry(peer, _state_size, capacity, count)
    yield capacity


def _rate_limits(count: int) -> Iterator[Capacity]:
    import limits.strategies

    from zmqraft.contrib.limits import RaftStorage

    def hit(number: int) -> None:
        # Flask-Limiter passes these identifiers in examples/rate_limits.py.
        limiter.hit(limit, f"/login/user{number:06}", "log_in")

    storage = RaftStorage("zmqraft://memory")
    limiter = limits.strategies.FixedWindowRateLimiter(storage)
    limit = limits.parse("100/day")
    with contextlib.closing(storage.connection) as connection:
        peer: Any = connection._peer()
        size = _item_size(peer, _state_size, hit, count)
        capacity = Capacity("rate limit counter", size, _DEFAULTS.state_size, limit.get_expiry())
        _check_expiry(peer, _state_size, capacity, count)
    yield capacity


def _jobs(count: int) -> Iterator[Capacity]:
    with MemoryPeer(jobs := JobQueue[Row]()) as peer:
        size = _item_size(peer, _state_size, lambda _: peer.apply(jobs.put, Row("x" * _TEXT_LENGTH)), count)
    yield Capacity("queued job", size, _NEW_WORK_USAGE_MAX * _DEFAULTS.state_size)


def _rows_and_history(count: int) -> Iterator[Capacity]:
    def put(number: int) -> None:
        peer.apply(table.put, number, 1, _TEXT_LENGTH)

    with MemoryPeer(table := Rows()) as peer:
        row_size = _item_size(peer, _state_size, put, count)
        write_size = _item_size(peer, _log_size, put, count)
    yield Capacity("table row", row_size, _DEFAULTS.state_size)
    yield Capacity("write in history", write_size, _DEFAULTS.history_size, _DEFAULTS.history_ttl)


def _measure_capacities(_: Connection, count: int) -> list[Capacity]:
    """Runs in a worker, because Django's settings and the imports of the examples are global."""
    sys.path += [str(_EXAMPLES / "tickets"), str(_EXAMPLES / "django_site")]
    kinds = (_idempotency_keys, _sessions, _rate_limits, _jobs, _rows_and_history)
    return [capacity for measure in kinds for capacity in measure(count)]


def _capacity_report(directory: Path, count: int) -> str:
    with Worker(directory / "capacity.out", _measure_capacities, count) as worker:
        capacities = worker.receive()
    table = markdown_table(["item", "bytes", "count", "sustainable rate"], [each.cells() for each in capacities])
    sizes = f"Jobs, rows and writes hold {_TEXT_LENGTH} bytes of text. Rows have keys of {_KEY_LENGTH} bytes."
    return f"{table}\n\nFrom {machine.describe_versions()}. {sizes}"


# --- peak memory ------------------------------------------------------------------------------------------------------


class Setup(NamedTuple):
    """A cluster of one, with two objects. A "migrated" one fits into an upgrade, and the "rest" fills the quota."""

    member: Member
    limits: ObjectLimits
    text_length: int

    @contextlib.asynccontextmanager
    async def peer(self, migrated: Rows, rest: Rows) -> AsyncIterator[Peer]:
        objects = {"migrated": migrated, "rest": rest}
        async with self.member.async_peer(objects, limits=self.limits, timeout=_TIMEOUT_S) as peer:
            yield peer


class Filled(NamedTuple):
    """The state at the full quota."""

    peak_mib: float
    row_count: int
    migrated_count: int
    #: The bytes of a row in the state, and in an upgrade.
    row_size: float
    write_size: float


class Upgraded(NamedTuple):
    """The outcome of an upgrade."""

    peak_mib: float
    converted_count: int
    #: Why the upgrade was refused, or None if it was committed.
    refusal: str | None


def _peak_mib() -> float:
    return resident_kib(os.getpid(), peak=True) / 1024


def _write_size(store: Store, path: str) -> int:
    """Return the bytes that a write of a table's first row counts toward `ObjectLimits.upgrade_size`."""
    space = store.space(path)
    key = next(iter(space.keys()))
    return len(msgpack.packb((path, key, read_record(space, key))))


def _force_snapshot(url: str) -> None:
    attempt = new_request_id()
    with ZmqRaftPeerClient(url, secret=SECRET, timeout=_TIMEOUT_S) as client:
        while True:
            index, reason = client.request(Protocols.FORCE_SNAPSHOT, attempt)
            if reason:
                raise BenchError(f"cannot take a snapshot: {reason}")
            if index is not None:
                return
            time.sleep(_POLL_INTERVAL_S)


async def _fill_and_snapshot(_: Connection, setup: Setup) -> Filled:
    """Fill both quotas, and take a snapshot during writes, each of which makes the peer hold an old part as well."""

    async def use_keys() -> None:
        with contextlib.suppress(QuotaExceededError):
            while True:
                await peer.options(idempotency_key=str(uuid4())).apply(rest.put, 0, 0, length, _RESULT_LENGTH)

    async def overwrite() -> None:
        while not snapshot.done():
            await peer.apply(rest.put, random.randrange(rest_count), 1, length)

    length = setup.text_length
    batch = max(1, _FILL_SIZE // (_KEY_LENGTH + length))
    migrated = Rows()
    rest = Rows()
    async with setup.peer(migrated, rest) as peer:
        await peer.apply(migrated.put, 0, batch, length)
        write_size = _write_size(_store(peer), "migrated.rows")
        migrated_count = int(_UPGRADE_SHARE * setup.limits.upgrade_size / write_size)
        for first in range(batch, migrated_count, batch):
            await peer.apply(migrated.put, first, min(batch, migrated_count - first), length)
        await asyncio.gather(*(use_keys() for _ in range(_IN_FLIGHT)))
        with contextlib.suppress(QuotaExceededError):
            for first in itertools.count(0, batch):
                await peer.apply(rest.put, first, batch, length)
        rest_count = len(rest.rows)
        snapshot = asyncio.create_task(asyncio.to_thread(_force_snapshot, setup.member.peers[setup.member.id]))
        await asyncio.gather(snapshot, *(overwrite() for _ in range(_IN_FLIGHT)))
        row_count = len(migrated.rows) + rest_count
        return Filled(_peak_mib(), row_count, len(migrated.rows), _state_size(peer) / row_count, write_size)


async def _upgrade(_: Connection, setup: Setup, new_version: int, count_max: int | None) -> Upgraded:
    """Restart with new code, which migrates ``count_max`` rows. With None, it loops over the rest instead."""
    converted_count = 0

    def convert(_key: str, row: Row) -> Row:
        nonlocal converted_count
        if converted_count == count_max:
            return row
        converted_count += 1
        return Row(row.text[::-1])

    class NewRows(Rows):
        version = new_version

        def upgrade(self, old_version: int) -> None:
            if count_max is not None:
                self.rows.migrate(convert)
                return
            for key, row in self.rows.items():
                self.rows[key] = convert(key, row)

    upgraded = NewRows()
    objects = (Rows(), upgraded) if count_max is None else (upgraded, Rows())
    refusal = None
    async with setup.peer(*objects) as peer:
        try:
            # A command waits for the upgrade of its object.
            await peer.apply(upgraded.put, 0, 0, 0)
        except SchemaError as error:
            refusal = str(error)
        # The writes of an upgrade make a snapshot due.
        await asyncio.to_thread(_force_snapshot, setup.member.peers[setup.member.id])
        return Upgraded(_peak_mib(), converted_count, refusal)


def _measure_memory(setup: Setup, log: Path) -> list[str]:
    """Return a line of the table. Each step has a process of its own, because the peak of a process never falls."""

    def run(function: Callable[..., object], *arguments: object) -> Any:
        with Worker(log, function, setup, *arguments) as worker:
            return worker.receive(_TIMEOUT_S)

    def upgrade(method: str, version: int, count_max: int | None) -> Upgraded:
        result: Upgraded = run(_upgrade, version, count_max)
        progress(f"{method} of {result.converted_count:,} rows: {result.peak_mib:.0f} MiB, {result.refusal or 'done'}")
        # A timeout would hide the peak.
        if result.refusal is not None and "upgrade_size" not in result.refusal:
            raise BenchError(f"an upgrade has failed, but not because of its size: {result.refusal}")
        return result

    filled: Filled = run(_fill_and_snapshot)
    progress(f"snapshot of {filled.row_count:,} rows: {filled.peak_mib:.0f} MiB")
    loop = upgrade("loop", 2, None)
    if loop.refusal is None:
        raise BenchError("an upgrade that loops over most of the quota was not refused")
    migrations = [upgrade("migrate", 2, filled.migrated_count)]
    # The limit on memory may permit fewer rows than the limit on writes.
    while migrations[-1].refusal is not None:
        count_max = int(_UPGRADE_SHARE * migrations[-1].converted_count)
        migrations.append(upgrade("migrate", 2 + len(migrations), count_max))
    progress(f"the largest upgrade wrote {migrations[-1].converted_count * filled.write_size / _MIB:.1f} MiB")
    peaks = (filled.peak_mib, max(each.peak_mib for each in migrations), loop.peak_mib)
    return [f"{_rounded(filled.row_count)} of {filled.row_size:,.0f} bytes", *(f"{each:,.0f}" for each in peaks)]


def _memory_report(directory: Path, divisor: int) -> str:
    environment = machine.describe(directory, rounds=1)
    limits = ObjectLimits(
        state_size=_DEFAULTS.state_size // divisor,
        upgrade_size=_DEFAULTS.upgrade_size // divisor,
        idempotency_size=_DEFAULTS.idempotency_size // divisor,
        # Without evictions, a refusal shows that the quota is full, however long that takes.
        idempotency_ttl_min=_DEFAULTS.idempotency_ttl,
    )
    lines = []
    for length in (_SMALL_TEXT_LENGTH, _LARGE_TEXT_LENGTH):
        with releasing_ports():
            (port,) = free_ports(1)
            member = Member("1", {"1": f"tcp://{HOST}:{port}"}, directory / f"data-{length}", keys=None)
            lines.append(_measure_memory(Setup(member, limits, length), directory / "memory.out"))
    table = markdown_table(["peak MiB with rows", "snapshot", "largest `migrate`", "refused loop"], lines)
    return f"{table}\n\n{environment}"


@scenario
@click.argument("parts", nargs=-1, type=click.Choice(_PARTS))
@click.option("--items", type=POSITIVE, default=2000, help="Sample size for the capacities.")
@click.option("--divisor", type=click.IntRange(1, 128), default=1, help="Divide the quotas by this, for the memory.")
@docs_option
def aging(directory: Path, parts: tuple[str, ...], items: int, divisor: int, docs: bool) -> None:
    """Measure what fits into the default quotas, and the peak memory of a peer once they are full.

    "capacity" stores a sample of each kind of item, and checks with a virtual clock that it expires. "memory" fills
    the quotas of a single member, with small rows and with large ones. It then measures a snapshot during writes, an
    upgrade that loops until it is refused, and the largest upgrade that can commit. The default is both parts.
    """
    if docs and divisor != 1:
        raise click.UsageError("--docs needs the full quotas; remove --divisor")
    for part in parts or _PARTS:
        report = _capacity_report(directory, items) if part == "capacity" else _memory_report(directory, divisor)
        print(report, end="\n\n", flush=True)
        if docs:
            replace_table(DOCS / "performance.md", report)
