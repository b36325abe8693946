"""Watches, from the caller's cursor to the leader's log, without threads or sockets."""

from __future__ import annotations

import contextlib
import itertools
import math
import operator
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import msgpack
import pytest

from support.storage.logs import batch_of, make_entry
from zmqraft import Change, CommandError, DecodeError, HistoryLostError, KeyValue, Watch
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import LogEntry
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated import messages
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.caller.calls import Channel
from zmqraft.replicated.leader import watches
from zmqraft.replicated.local_copy import State
from zmqraft.replicated.messages import WATCH_WAIT, Position, ReadTable, Status
from zmqraft.replicated.store import entries, gaps
from zmqraft.replicated.store.keys import encode_key
from zmqraft.replicated.store.records import SNAPSHOT_MAGIC, TABLE, Store, WriteSet
from zmqraft.replicated.store.schema import NO_SCHEMA, SCHEMAS
from zmqraft.replicated.watch import Selection, key_bounds, open_watch
from zmqraft.server.engine.clients.read_budget import ReadBudget
from zmqraft.storage import MemoryLog, MemorySnapshot

SPACE = "App.table"
READER = Caller("r", "dashboard", KeyRole.READER)
CODEC = catalog_of(KeyValue()).definitions["KeyValue"].codec


class WatchedLog:
    """A log with one table, the `Watches` of its leader, and a caller. Time passes only while the caller waits."""

    def __init__(self, entry_size_max: int = 10_000) -> None:
        self.log = MemoryLog()
        self.now = 0.0
        self.term = 1
        self.budget = ReadBudget({})
        #: The state after each entry, by index.
        self.states = [State()]
        #: Every write to the table, as ``(revision, key, value)``.
        self.history: list[tuple[int, str, Any]] = []
        self.wake_count = self.request_count = 0
        #: The number of responses to drop.
        self.lost_count = 0
        self._entry_size_max = entry_size_max
        self._ids = itertools.count(1)
        self._callbacks: deque[Callable[[], None]] = deque()
        connector = SimpleNamespace(search_problem=None)
        self._channel = Channel(cast(Any, SimpleNamespace(postponement=None, connector=connector, submit=self._submit)))
        self._channel.driver = cast(
            Any,
            SimpleNamespace(
                check=lambda: None,
                now=lambda: self.now,
                call=operator.call,
                new_signal=self._new_signal,
                is_blocking=True,
                has_tasks=False,
            ),
        )
        self._pending: list[Call] = []
        self._lead()
        self.commit([("App", b"table", TABLE), (SPACE, None, True)])

    # --- the log ---

    @property
    def revision(self) -> int:
        return self.states[-1].store.revision

    def write(self, *transactions: dict[str, Any], is_abandoned: bool = False) -> int:
        """Commit an entry, and return its last revision. None deletes a key."""
        for revision, values in enumerate(() if is_abandoned else transactions, self.revision + 1):
            self.history += [(revision, key, values[key]) for key in sorted(values)]
        writes = [
            [(SPACE, encode_key(key), None if value is None else CODEC.encode(value)) for key, value in each.items()]
            for each in transactions
        ]
        return self.commit(*writes, is_abandoned=is_abandoned)

    def commit(self, *transactions: list[Any], is_abandoned: bool = False) -> int:
        """Commit an entry. If it ``is_abandoned``, the leader fails before its last payload."""
        old = store = self.states[-1].store
        records = []
        for each in transactions:
            writes = WriteSet(store.spaces, store.revision + 1)
            for write in each:
                writes.add(write)
            store = store._replace(spaces=writes.spaces, revision=writes.revision)
            records.append(msgpack.packb((writes.revision, "", "", each)))
        store = store._replace(entry_id=next(self._ids).to_bytes(8))
        payloads = entries.encode(self.term, old.entry_id, store, records, self._entry_size_max)
        for payload in payloads[:-1] if is_abandoned else payloads:
            entry = make_entry(len(self.states), self.term, payload)
            self._append(entry, entries.apply(self.states[-1].store, self.term, payload))
        if is_abandoned:
            self.elect()
        return self.revision

    def _append(self, entry: LogEntry, store: Store) -> None:
        self.log.append(batch_of(entry))
        self.states.append(State(Position(store.origin, self.term, len(self.states)), store))
        self._watches.on_applied(self.states[-1])

    def compact(self, index: int | None = None) -> None:
        position, store = self.states[-1 if index is None else index]
        data = b"".join([SNAPSHOT_MAGIC, *store.parts()])
        self.log.sync()
        self.log.compact(MemorySnapshot(position.log_index, position.term, data))

    def elect(self) -> None:
        self._watches.close()
        self.term += 1
        self._append(LogEntry.checkpoint(len(self.states), self.term), self.states[-1].store)
        self._lead()

    def recover(self, revision: int) -> None:
        """Lose the entries after a revision, as ``zmqraft data recover`` may."""
        self.states = [state for state in self.states if state.store.revision <= revision]
        self.log.truncate_after(len(self.states) - 1)
        self.elect()

    # --- the leader, and its worker ---

    def _lead(self) -> None:
        self._steps: Any = None
        self._wake_at = math.inf
        self._watches = watches.Watches(
            self.log,
            self.states[-1],
            self.budget,
            lambda: self.now,
            self._callbacks.append,
            self._respond,
            self._start_worker,
        )
        pending, self._pending = self._pending, []
        for call in pending:
            self._submit(call)

    def _start_worker(self, _name: str, steps: Any) -> Any:
        self._steps = steps
        return SimpleNamespace(wake=self._wake, stop=lambda: None)

    def _wake(self) -> None:
        self._wake_at = -math.inf
        self.wake_count += 1

    def run(self) -> None:
        while self._callbacks or self._wake_at <= self.now:
            if self._callbacks:
                self._callbacks.popleft()()
            else:
                self._wake_at = next(self._steps)

    def _respond(self, request: Any, frame: bytes, is_last: bool = True) -> None:
        if (call := request.call) in self._pending:
            if is_last:
                self._pending.remove(call)
            response = messages.decode_response([frame])
            assert is_last == (response.status is not Status.PARTIAL)
            if self.lost_count:
                self.lost_count -= 1
            elif response.status is Status.REFUSED:
                call.fail(messages.decode_refusal(response.value))
            elif not call.sink.done():
                call.sink.set_result(response)

    # --- the caller ---

    def _submit(self, call: Call) -> None:
        self._pending.append(call)
        self.request_count += 1
        operation = messages.decode_request(*messages.encode_request(call.operation()))
        request = SimpleNamespace(operation=operation, call=call, caller=READER)
        if isinstance(operation, ReadTable):
            self._respond(request, watches.read_table(self.states[-1], operation, 0.0).encode())
        else:
            assert isinstance(operation, messages.WatchTable)
            self._watches.add(cast(Any, request), operation)

    def _new_signal(self) -> Any:
        events: list[None] = []

        async def wait(deadline: float) -> bool:
            self.run()
            while not events and self.now < deadline:
                self.now = min(deadline, self._wake_at)
                self.run()
            return bool(events)

        return SimpleNamespace(set=lambda: events.append(None), wait=wait)

    def watch(
        self, prefix: str = "", revision: int = 0, *, timeout: float = 1, is_declared: bool = False
    ) -> Watch[Any, Any]:
        return open_watch(
            self._channel, Selection(SPACE, CODEC, key_bounds(prefix, None, None), is_declared), revision, timeout
        )

    def contents(self, prefix: str, revision: float = math.inf) -> dict[str, Any]:
        values = {key: value for at, key, value in self.history if at <= revision and key.startswith(prefix)}
        return {key: value for key, value in values.items() if value is not None}


def drain(watch: Watch[Any, Any], count: int | None = None) -> list[Change[Any, Any]]:
    """Return the changes until the watch times out."""
    changes = []
    with contextlib.suppress(TimeoutError):
        for change in itertools.islice(watch, count):
            changes.append(change)
    return changes


def summary(changes: list[Change[Any, Any]]) -> list[tuple[int, str, Any]]:
    return [(change.mod_revision, change.key, change.value) for change in changes]


@pytest.fixture
def cluster() -> WatchedLog:
    return WatchedLog()


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "PAGE_SIZE", 40)


def test_yields_contents_then_every_change(cluster: WatchedLog) -> None:
    first = cluster.write({"a/2": 2}, {"a/1": 1, "b": 0})
    watch = cluster.watch("a/")
    assert drain(watch) == [Change("a/1", 1, 0, first), Change("a/2", 2, first, first)]
    last = cluster.write({"a/3": 3}, {"b": 1}, {"a/3": None})
    assert drain(watch) == [Change("a/3", 3, last - 2, last - 2), Change("a/3", None, last, last, is_deleted=True)]


def test_reports_only_last_write_of_transaction_to_key(cluster: WatchedLog) -> None:
    start = cluster.write({"a": 1})
    cluster.commit([(SPACE, encode_key("a"), None), (SPACE, encode_key("a"), CODEC.encode(2))])
    assert summary(drain(cluster.watch("", start))) == [(start + 1, "a", 2)]


def test_resuming_from_any_change_skips_nothing(cluster: WatchedLog) -> None:
    cluster.write({"a": 1, "b": 1})
    watch = cluster.watch()
    changes = drain(watch)
    cluster.write({"a": 2, "b": 2, "c": 2}, {"d": 3})
    changes += drain(watch)
    resumed = ["".join(change.key for change in drain(cluster.watch("", each.revision))) for each in changes]
    # The first one starts over with the contents, and the next three repeat the whole transaction.
    assert resumed == ["abcd", "abcd", "abcd", "abcd", "d", ""]
    assert [change.revision for change in changes] == [0, 2, 2, 2, 3, 4]


@pytest.mark.usefixtures("small_pages")
def test_paged_contents_end_at_one_revision(cluster: WatchedLog) -> None:
    keys = [f"{number:02}" for number in range(30)]
    cluster.write(dict.fromkeys(keys, 0))
    watch, copy = cluster.watch(), {}
    while not watch.revision:
        change = next(watch)
        copy[change.key] = change.value
        if change.key not in ("00", "29"):
            cluster.write({"00": cluster.revision, "29": cluster.revision})
            cluster.elect()
    assert copy == cluster.contents("", watch.revision)
    assert copy["00"] == copy["29"] > 0
    assert cluster.now == 0, "no page waits for a long poll"


@pytest.mark.quick("0")
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("run", range(40))
def test_is_gapless_or_fails(seed: int, run: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """With fragments, elections and compaction, a watch only fails if it is behind the start of the log."""
    monkeypatch.setattr("zmqraft.replicated.watch._STREAM_AFTER", run % 4)
    random = Random(f"{seed} {run}")
    cluster = WatchedLog(entry_size_max=random.choice((30, 90, 10_000)))
    keys = [first + second for first in "ab" for second in "123456"]

    def transaction() -> dict[str, Any]:
        values = (None, cluster.revision, "x" * random.randrange(100))
        return {key: random.choice(values) for key in random.sample(keys, random.randint(1, 3))}

    def disturb() -> None:
        if (choice := random.random()) < 0.6:
            cluster.write(*(transaction() for _ in range(random.randint(1, 3))), is_abandoned=choice < 0.05)
        elif choice < 0.8:
            cluster.commit([("other", b"", b"")])
        elif choice < 0.9:
            cluster.elect()
        elif choice < 0.93 and cluster.log.snapshot.index < cluster.log.last_index:
            cluster.compact(random.randint(cluster.log.snapshot.index + 1, cluster.log.last_index))

    for _ in range(10):
        for _ in range(5):
            disturb()
        prefix, after = random.choice(("", "a", "b3")), random.choice((0, random.randint(1, cluster.revision)))
        watch, copy, changes = cluster.watch(prefix, after), dict[str, Any](), []
        try:
            for count in (1, 3, 2, 5, 1, None):
                disturb()
                changes += drain(watch, count)
        except HistoryLostError:
            stores = [store for _, store in cluster.states[cluster.log.snapshot.index :]]
            assert cluster.log.snapshot.index > 0
            if stores[0].fragments:
                # The snapshot has cut an entry in two, so the history may only begin after the next whole one.
                assert len({store.revision for store in stores if store.revision <= watch.revision}) <= 2
            else:
                assert stores[0].revision >= watch.revision
            continue
        # The contents are complete at the first revision that the watch offers for resuming.
        after = after or next((change.revision for change in changes if change.revision), watch.revision)
        copy = {change.key: change.value for change in changes if change.mod_revision <= after}
        if copy:
            assert {key: value for key, value in copy.items() if value is not None} == cluster.contents(prefix, after)
        expected = [each for each in cluster.history if each[0] > after and each[1].startswith(prefix)]
        assert summary([change for change in changes if change.mod_revision > after]) == expected


def test_compaction_fails_only_watchers_that_lack_changes(cluster: WatchedLog) -> None:
    behind, current = cluster.write({"a": 1}), cluster.write({"a": 2})
    cluster.commit([("other", b"", b"")])
    cluster.compact()
    last = cluster.write({"a": 3})
    assert summary(drain(cluster.watch("", current))) == [(last, "a", 3)]
    watch = cluster.watch("", behind)
    for _ in range(2):
        with pytest.raises(HistoryLostError, match=rf"{SPACE} after revision {behind}: the log no longer reaches"):
            next(watch)


def test_upgrade_fails_only_watchers_that_lack_older_changes(cluster: WatchedLog) -> None:
    behind, current = cluster.watch("a", timeout=0.001), cluster.watch("b", timeout=0.001)
    assert drain(behind) == drain(current) == []
    schema = NO_SCHEMA._replace(upgraded_at=cluster.write({"a": 1}) + 1)
    cluster.commit([(SCHEMAS, b"App", msgpack.packb(schema))])
    revision = cluster.write({"b": 2})
    assert summary(drain(current)) == [(revision, "b", 2)]
    with pytest.raises(HistoryLostError, match="predate the upgrade"):
        next(behind)


def test_snapshot_within_fragments_fails_watcher() -> None:
    cluster = WatchedLog(entry_size_max=60)
    start = cluster.revision
    cluster.write({"a": "x" * 200})
    cluster.compact(cluster.log.last_index - 1)
    with pytest.raises(HistoryLostError, match="no longer reaches"):
        next(cluster.watch("", start))


def test_short_timeouts_keep_up_with_other_keys(cluster: WatchedLog) -> None:
    watch = cluster.watch("a", timeout=WATCH_WAIT / 10)
    for _ in range(25):
        cluster.write({"b": cluster.revision})
        assert drain(watch) == []
    assert watch.revision > 20
    cluster.compact(15)
    last = cluster.write({"a": 1})
    assert summary(drain(watch)) == [(last, "a", 1)]


@pytest.mark.parametrize("new_writes", [0, 2, 5])
def test_detects_replaced_history(cluster: WatchedLog, new_writes: int) -> None:
    kept, watch = cluster.write({"a": 0}), cluster.watch()
    next(watch)
    cluster.write({"a": "lost"})
    cluster.write({"a": "lost, too"})
    drain(watch, 2)
    cluster.recover(kept)
    for number in range(new_writes):
        cluster.write({"a": number})
    with pytest.raises(HistoryLostError, match="another history"):
        next(watch)


def test_survives_recovery_that_loses_nothing_it_has_seen(cluster: WatchedLog) -> None:
    kept, watch = cluster.write({"a": 0}), cluster.watch()
    next(watch)
    cluster.write({"a": "lost"})
    cluster.recover(kept)
    cluster.write({"a": "new"})
    assert next(watch).value == "new"


def test_refuses_revision_that_a_recovery_has_skipped(cluster: WatchedLog) -> None:
    kept, lost = cluster.write({"a": 0}), cluster.write({"a": "lost"})
    cluster.recover(kept)
    position, store = cluster.states[-1]
    jump = gaps.jump(store, 0)
    cluster.states[-1] = State(position, store._replace(spaces=jump.spaces, revision=jump.revision))
    cluster.write({"a": "new"})
    for revision in (kept, jump.revision):
        assert next(cluster.watch(revision=revision)).value == "new"
    with pytest.raises(HistoryLostError, match="another history"):
        next(cluster.watch(revision=lost))


def test_detects_other_origin(cluster: WatchedLog) -> None:
    cluster.write({"a": 0})
    next(watch := cluster.watch())
    position, store = cluster.states[-1]
    cluster.states[-1] = State(position, store._replace(origin=b"another"))
    cluster.elect()
    with pytest.raises(HistoryLostError, match="another history"):
        next(watch)


def test_rejects_future_revision(cluster: WatchedLog) -> None:
    with pytest.raises(HistoryLostError, match="another history"):
        next(cluster.watch("", cluster.revision + 1))


@pytest.mark.parametrize("is_recreated", [False, True])
def test_dropped_table_fails_watcher(cluster: WatchedLog, is_recreated: bool) -> None:
    cluster.write({"a": 0})
    drain(watch := cluster.watch())
    cluster.commit([(SPACE, None, None), *[(SPACE, None, True)] * is_recreated])
    with pytest.raises(HistoryLostError, match="dropped at revision 3"):
        next(watch)


def test_missing_table_fails_unless_declared(cluster: WatchedLog) -> None:
    cluster.commit([("App", b"table", None)])
    with pytest.raises(CommandError, match="no such Table"):
        next(cluster.watch())
    assert drain(watch := cluster.watch(is_declared=True)) == []
    cluster.commit([("App", b"table", TABLE)])
    cluster.write({"a": 1})
    assert next(watch).key == "a"


def test_undecodable_change_is_not_skipped(cluster: WatchedLog) -> None:
    watch = cluster.watch("", cluster.revision)
    cluster.commit([(SPACE, encode_key("a"), b"\xc1")])
    for _ in range(2):
        with pytest.raises(DecodeError, match=r"App.table\['a'\]"):
            next(watch)


def test_slow_watcher_holds_one_page(cluster: WatchedLog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "PAGE_SIZE", 1000)
    watch = cluster.watch("", cluster.revision)
    for _ in range(100):
        cluster.write({"a": "x" * 200})
    sizes = [len(watch._cursor._changes) for _ in itertools.islice(watch, 100)]
    assert max(sizes) < 5


def test_short_lived_watch_leaves_no_stream(cluster: WatchedLog) -> None:
    """Each abandoned stream would get the next 128 changes."""
    for count in (1, 3):
        watch = cluster.watch("", cluster.revision)
        for number in range(count):
            cluster.write({"a": number})
            assert next(watch).value == number
        assert not cluster._pending


def start_stream(cluster: WatchedLog) -> Watch[Any, Any]:
    """Return a watch that has read enough to ask for a stream."""
    watch = cluster.watch("", cluster.revision, timeout=0.001)
    for _ in range(10):
        cluster.now += WATCH_WAIT
        cluster.run()
        assert not drain(watch)
    return watch


def test_streams_changes_up_to_a_limit(cluster: WatchedLog) -> None:
    watch = start_stream(cluster)
    request_count = cluster.request_count
    for number in range(200):
        cluster.write({"a": number})
        cluster.run()
    assert not cluster._pending, "the leader stops sending to a reader that is behind"
    assert [change.value for change in drain(watch, 128)] == [*range(128)]
    assert cluster.request_count == request_count
    assert [change.value for change in drain(watch)] == [*range(128, 200)]


def test_stream_notices_lost_response(cluster: WatchedLog) -> None:
    watch = start_stream(cluster)
    for number in range(3):
        cluster.lost_count = number == 1
        cluster.write({"a": number})
        cluster.run()
    assert [change.value for change in drain(watch)] == [0, 1, 2]


def test_watchers_share_decoding_and_ignore_other_tables(cluster: WatchedLog, monkeypatch: pytest.MonkeyPatch) -> None:
    watchers = [cluster.watch(f"{number}/", timeout=0.001) for number in range(100)]
    assert not any(map(drain, watchers))
    wake_count = cluster.wake_count
    cluster.commit([("other", b"", b"")])
    assert cluster.wake_count == wake_count
    cluster.write({"7/": 1})
    decoded, decode = list[bytes](), entries.decode
    monkeypatch.setattr(entries, "decode", lambda data: decoded.append(data) or decode(data))  # type: ignore[func-returns-value]
    cluster.run()
    assert (len(decoded), len(cluster._pending)) == (1, 99)
    assert next(watchers[7]).value == 1


def test_releases_old_state(cluster: WatchedLog, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would keep every record in memory that other tables have replaced since."""
    monkeypatch.setattr(watches, "_STATE_AGE_MAX", 5)
    assert not drain(cluster.watch(timeout=0.001))
    for _ in range(20):
        cluster.commit([("other", b"", b"")])
    assert cluster._watches._state_before.store.revision > cluster.revision - 8


def test_equal_watches_share_one_request(cluster: WatchedLog) -> None:
    watchers = [cluster.watch("a", timeout=0.001) for _ in range(100)]
    assert not any(map(drain, watchers))
    assert len(cluster._pending) == 1
    first, second = cluster.write({"a": [1]}), cluster.write({"a": [2]})
    # What one reader does with its value must not reach the others.
    next(watchers[0]).value.clear()
    assert all(summary(drain(each)) == [(first, "a", [1]), (second, "a", [2])] for each in watchers[1:])
    assert summary(drain(watchers[0])) == [(second, "a", [2])]


def test_idle_watchers_advance_as_one(cluster: WatchedLog) -> None:
    watchers = []
    for number in range(20):
        cluster.write({"other": number})
        watchers.append(cluster.watch(f"{number}/", timeout=0.001))
        assert not drain(watchers[-1])
    assert (len(cluster._pending), len(cluster._watches._groups)) == (20, 1)


@pytest.mark.parametrize("fields", [(-1, None), (1, (b"", 1, -1)), (1, (b"", 1)), ("1", None)])
def test_rejects_malformed_request(fields: tuple[Any, Any]) -> None:
    with pytest.raises(RemoteProtocolError):
        messages.decode_request(*messages.encode_request(messages.WatchTable(SPACE, b"", None, *fields)))


def add_watches(cluster: WatchedLog, caller: Caller, stops: list[bytes], revision: int) -> None:
    for stop in stops:
        watch = messages.WatchTable(SPACE, b"", stop, revision)
        cluster._watches.add(cast(Any, SimpleNamespace(caller=caller)), watch)


@pytest.mark.parametrize("range_count", [1, 100])
def test_responses_are_built_a_few_at_a_time(range_count: int) -> None:
    """Otherwise, a few KiB of requests for one large value would take gigabytes."""
    cluster, sizes, peak = WatchedLog(entry_size_max=10**6), list[int](), 0
    revision = cluster.revision
    cluster.write({"large": bytes(300_000)})
    cluster._watches._respond = lambda request, frame, is_last: sizes.append(len(frame))
    add_watches(cluster, READER, [b"\xff%d" % (number % range_count) for number in range(100)], revision)
    while len(sizes) < 100:
        next(cluster._steps)
        count = len(sizes)
        cluster._callbacks.popleft()()
        peak = max(peak, sum(sizes[count:]))
    assert min(sizes) > 300_000
    assert peak < 3_000_000


def test_watches_of_a_key_in_debt_wait_while_others_continue(cluster: WatchedLog) -> None:
    revision, served = cluster.revision, list[Caller]()
    cluster.write({"a": 1})
    cluster._watches._respond = lambda request, frame, is_last: served.append(request.caller)
    cluster.budget.written_at["writer"] = cluster.now
    cluster.budget.charge(READER, 1.0, cluster.now)
    for caller in (READER, other := READER._replace(key="other")):
        add_watches(cluster, caller, [b"\xff"], revision)
    cluster.run()
    assert served == [other]
    cluster.now = cluster._wake_at
    cluster.run()
    assert served == [other, READER]


def test_closed_watch_ends_and_can_be_resumed(cluster: WatchedLog) -> None:
    watch = cluster.watch("", cluster.revision)
    cluster.write({"a": 1})
    cluster.write({"a": 2})
    assert next(watch).value == 1
    watch.close()
    watch.close()
    assert [*watch] == []
    assert next(cluster.watch("", watch.revision)).value == 2


def test_close_does_not_affect_watch_with_same_request(cluster: WatchedLog) -> None:
    closed, other = (cluster.watch(timeout=0.001) for _ in range(2))
    drain(closed)
    drain(other)
    assert len(cluster._pending) == 1
    closed.close()
    cluster.write({"a": 1})
    cluster.now += WATCH_WAIT
    assert next(other).value == 1


def test_watchers_without_position_share_one_page(cluster: WatchedLog, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each waiter for a lock starts at its own revision. Decoding the log for each would take quadratic time."""
    revisions = [cluster.write({f"{number}/": 0}) for number in range(100)]
    cluster.write({f"{number}/": 1 for number in range(100)})
    decode = Mock(wraps=entries.decode)
    monkeypatch.setattr(entries, "decode", decode)
    # Each round has time for only one group.
    monkeypatch.setattr(watches, "_SLICE_SECONDS", 1e-9)
    ticks = itertools.count()
    cluster._watches._now = lambda: next(ticks) * 1e-6
    frames: list[bytes] = []
    cluster._watches._respond = lambda request, frame, is_last: frames.append(frame)
    for number, revision in enumerate(revisions):
        start, stop, _ = key_bounds(f"{number}/", None, None)
        watch = messages.WatchTable(SPACE, start, stop, revision)
        cluster._watches.add(cast(Any, SimpleNamespace(caller=READER)), watch)
    cluster.run()
    received = [change for frame in frames for change in messages.decode_response([frame]).value[2]]
    assert received == [(cluster.revision, encode_key(f"{number}/"), CODEC.encode(1)) for number in range(100)]
    assert decode.call_count <= 101


def test_change_does_not_visit_other_watchers(cluster: WatchedLog, monkeypatch: pytest.MonkeyPatch) -> None:
    watchers = [cluster.watch(f"{number}/", timeout=0.001) for number in range(100)]
    assert not any(map(drain, watchers))
    search = Mock(wraps=bisect_left)
    monkeypatch.setattr(watches, "bisect_left", search)
    cluster.write({"0/": 1, "99/": 2})
    cluster.run()
    assert (next(watchers[0]).value, next(watchers[99]).value) == (1, 2)
    assert search.call_count <= 4


@pytest.mark.slow
def test_index_finds_every_range_of_a_key() -> None:
    keys = [bytes(each) for length in range(4) for each in itertools.product([0, 1, 2, 255], repeat=length)]
    ranges = [(start, stop) for start in keys for stop in [*keys, None]]
    index = watches._RangeIndex()
    index.update(ranges)
    for key in keys:
        expected = {(start, stop) for start, stop in ranges if start <= key and (stop is None or key < stop)}
        assert expected <= set(index.near([(1, key, None)])) < set(ranges)


def test_watcher_that_joins_an_indexed_group_gets_its_change(cluster: WatchedLog) -> None:
    watchers = []
    for number in range(10):
        watchers.append(cluster.watch(f"{number}/", timeout=0.001))
        assert not drain(watchers[-1])
        cluster.write({"other": number})
    for number, watcher in enumerate(watchers):
        revision = cluster.write({f"{number}/": number})
        assert summary(drain(watcher)) == [(revision, f"{number}/", number)]
