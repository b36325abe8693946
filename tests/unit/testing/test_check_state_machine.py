"""`check_state_machine` accepts correct state machines, and names the defect of each incorrect one."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from zmqraft.api import PeerHandle, SnapshotBase, StateMachineBase
from zmqraft.errors import CommandError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.server import DataSettings, Settings
from zmqraft.testing import check_state_machine

UPDATES = [b"tea", b"milk", b"?", b"tea", b"jam", b"tea"]


class Basket(StateMachineBase):
    def __init__(self) -> None:
        self.items: list[str] = []

    def apply(self, entry: LogEntry) -> bytes:
        if not entry.data.isalpha():
            raise CommandError("no item")
        self.items.append(entry.data.decode())
        return b"%d" % self.items.count(entry.data.decode())

    def query(self, data: bytes) -> bytes:
        return " ".join(self.items).encode()

    def snapshot(self) -> Iterator[bytes | None]:
        items = [*self.items]
        yield
        yield json.dumps(items).encode()

    def restore(self, snapshot: SnapshotBase) -> None:
        self.items = json.loads(b"".join(snapshot.chunks()))


class Stored(Basket):
    last_applied = 0

    def __init__(self, settings: Settings) -> None:
        self.path = settings.data.directory / "basket"
        self.last_applied, self.items = json.loads(self.path.read_text()) if self.path.exists() else (0, [])

    def apply_entries(self, entries: EntryBatch, term: int) -> Any:
        results = super().apply_entries(entries, term)
        self.store(entries.last_index)
        return results

    def store(self, index: int) -> None:
        self.path.write_text(json.dumps([index, self.items]))


class AsyncBasket(zmqraft.asyncio.StateMachineBase):
    def __init__(self) -> None:
        self.basket = Basket()

    async def apply(self, entry: LogEntry) -> bytes:
        await asyncio.sleep(0)
        return self.basket.apply(entry)

    async def query(self, data: bytes) -> bytes:
        return self.basket.query(data)

    async def snapshot(self) -> AsyncIterator[bytes | None]:
        for chunk in self.basket.snapshot():
            yield chunk

    async def restore(self, snapshot: SnapshotBase) -> None:
        self.basket.restore(snapshot)


class WithoutSnapshots(Basket):
    snapshot = StateMachineBase.snapshot
    restore = StateMachineBase.restore


@pytest.mark.quick("Stored", "<lambda>")
@pytest.mark.parametrize("factory", [Stored, AsyncBasket, lambda: WithoutSnapshots()])
def test_returns_the_results(factory: Any) -> None:
    results = check_state_machine(factory, iter(UPDATES), queries=[b""])
    assert repr(results.pop(2)) == "CommandError('no item')"
    assert results == [b"1", b"1", b"2", b"1", b"3", b"tea milk tea jam tea"]


def test_accepts_a_generator_over_the_live_state() -> None:
    assert check_state_machine(lambda: Streaming(), [b"tea", b"milk"], queries=[b""])[-1] == b"tea milk"


def test_starts_and_closes_an_asyncio_machine() -> None:
    running = set()

    class Started(zmqraft.asyncio.StateMachineBase):
        async def start(self, peer: PeerHandle) -> None:
            running.add(self)
            peer.call_soon(asyncio.get_running_loop)  # This raises outside the event loop.

        def apply(self, entry: LogEntry) -> bytes:
            assert self in running
            return entry.data

        async def close(self) -> None:
            running.remove(self)

    assert check_state_machine(Started, [b"tea"]) == [b"tea"]
    assert not running


def test_runs_inside_an_event_loop() -> None:
    async def main() -> object:
        return check_state_machine(lambda: AsyncBasket(), [b"tea"])

    assert asyncio.run(main()) == [b"1"]


class Random(Basket):
    def apply(self, entry: LogEntry) -> bytes:
        return random.randbytes(16)


class Clock(Basket):
    def apply(self, entry: LogEntry) -> bytes:
        return b"%d" % (time.time() // 30_000_000)


class Calendar(Basket):
    def apply(self, entry: LogEntry) -> bytes:
        return b"%d" % (datetime.now(UTC).timestamp() // 30_000_000)


class Nanoseconds(Basket):
    def apply(self, entry: LogEntry) -> bytes:
        return b"%d" % (time.time_ns() // 30_000_000e9)


class SetOrder(Basket):
    def apply(self, entry: LogEntry) -> bytes:
        return "".join(set("abcdefghijklmnopqrstuvwxyz")).encode()


class CurrentTerm(Basket):
    def apply_entries(self, entries: EntryBatch, term: int) -> Any:
        return [b"%d" % term] * len(entries)


class PerBatch(Basket):
    def apply_entries(self, entries: EntryBatch, term: int) -> Any:
        self.items = self.items[-1:]
        return super().apply_entries(entries, term)


class Aliased(Basket):
    def snapshot(self) -> Iterator[bytes | None]:
        yield
        yield json.dumps(self.items).encode()


class Streaming(Basket):
    def snapshot(self) -> Iterator[bytes]:
        yield b""
        yield json.dumps(self.items).encode()


class AsyncAliased(AsyncBasket):
    def __init__(self) -> None:
        self.basket = Aliased()


class Draining(Basket):
    def snapshot(self) -> Iterator[bytes | None]:
        yield from super().snapshot()
        self.items.clear()


class Lossy(Basket):
    def restore(self, snapshot: SnapshotBase) -> None:
        super().restore(snapshot)
        self.items = [item for item in self.items if item != "milk"]


class Merging(Basket):
    def restore(self, snapshot: SnapshotBase) -> None:
        self.items += json.loads(b"".join(snapshot.chunks()))


class Unreadable(Basket):
    def restore(self, snapshot: SnapshotBase) -> None:
        raise KeyError("items")


class WithoutIndex(Stored):
    def store(self, index: int) -> None:
        super().store(0)


class Ahead(Stored):
    def store(self, index: int) -> None:
        super().store(index + 1)


class Mistyped(Basket):
    def apply(self, entry: LogEntry) -> Any:
        return 1


class Expiring(Basket):
    def query(self, data: bytes) -> bytes:
        self.items = [item for item in self.items if item != "tea"]
        return super().query(data)


class AsyncExpiring(AsyncBasket):
    def __init__(self) -> None:
        self.basket = Expiring()


DEFECTS = {
    Expiring: r"after queries that follow updates\[0\]: updates\[3\] .* query\(\) must not change the state",
    AsyncExpiring: r"after queries that follow updates\[0\]",
    Random: r"in a replay: updates\[0\] \(b'tea'\) gave .* random numbers",
    CurrentTerm: r"in a replay: updates\[0\] \(b'tea'\) gave b'2' instead of b'1'",
    PerBatch: r"in batches of 7 entries: updates\[3\] \(b'tea'\) gave b'2' instead of b'1'",
    Aliased: r"with a snapshot that follows updates\[0\], but is read later: updates\[1\] .* bare yield",
    AsyncAliased: r"with a snapshot that follows updates\[0\], but is read later",
    Draining: r"after taking a snapshot that follows updates\[0\]: updates\[3\]",
    Lossy: r"after restoring a snapshot that follows updates\[1\]: queries\[0\] .* all of the state",
    Merging: r"after restoring a snapshot that follows updates\[1\] over an older state",
    Unreadable: r"after restoring .*: the state machine raised KeyError\('items'\)",
    WithoutIndex: r"after a restart that follows updates\[0\]: updates\[0\] .* last_applied",
    Ahead: r"after a restart .*: last_applied is 3, but the last entry had index 2",
    Mistyped: r"updates\[0\] \(b'tea'\) returned 1; a result must be bytes or None",
}


@pytest.mark.parametrize("machine", DEFECTS)
def test_names_the_defect(machine: Any) -> None:
    # A local function saves the time of starting a process.
    def factory(settings: Settings) -> Any:
        return machine(settings) if issubclass(machine, Stored) else machine()

    with pytest.raises(AssertionError, match=f"^{DEFECTS[machine]}"):
        check_state_machine(factory, UPDATES, queries=[b""])


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Clock, Calendar, Nanoseconds, SetOrder])
def test_finds_what_is_constant_within_a_process(machine: Any) -> None:
    with pytest.raises(AssertionError, match=r"^in another process: updates\[0\] \(b'tea'\) gave .* order of a set"):
        check_state_machine(machine, UPDATES)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Clock, Nanoseconds])
def test_shifts_the_clock_without_time_machine(machine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "time_machine.py").write_text("raise ImportError")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(AssertionError, match=r"^in another process: updates\[0\]"):
        check_state_machine(machine, UPDATES)


@pytest.mark.slow
def test_warns_if_another_process_cannot_import_the_factory(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = type("Generated", (Basket,), {"__module__": __name__})
    monkeypatch.setitem(globals(), "Generated", machine)
    with pytest.warns(UserWarning, match="cannot import the factory .*Generated"):
        assert check_state_machine(machine, [b"tea"]) == [b"1"]


def test_query_may_need_the_last_update() -> None:
    class Fifth(Basket):
        def query(self, data: bytes) -> bytes:
            return self.items[4].encode()

    assert check_state_machine(Fifth, UPDATES, queries=[b""])[-1] == b"tea"


def test_refuses_shared_storage(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="has last_applied 7, not 0; give the factory a parameter"):
        check_state_machine(lambda settings: Stored(replace(settings, data=DataSettings(tmp_path))), UPDATES)


def test_refuses_an_instance() -> None:
    with pytest.raises(TypeError, match="pass its class or a factory"):
        check_state_machine(Basket(), UPDATES)  # type: ignore[arg-type]


def test_refuses_to_check_nothing() -> None:
    with pytest.raises(ValueError, match="no updates"):
        check_state_machine(Basket, [])


@pytest.mark.parametrize("method", ["apply", "query", "restore"])
def test_repeated_method_cannot_submit(method: str) -> None:
    class Submitting(Basket):
        def start(self, peer: PeerHandle) -> None:
            peer.submit(b"allowed")
            self.peer = peer

    setattr(Submitting, method, lambda self, _: self.peer.submit(b"tea"))
    with pytest.raises((AssertionError, RuntimeError), match=rf"Submitting.{method}\(\) cannot submit"):
        check_state_machine(Submitting, UPDATES, queries=[b""])


def test_task_that_apply_awaits_cannot_submit() -> None:
    class Paying(AsyncBasket):
        async def start(self, peer: PeerHandle) -> None:
            self.peer = peer

        async def pay(self) -> None:
            self.peer.submit(b"pay")

        async def apply(self, entry: LogEntry) -> Any:
            await asyncio.gather(self.pay())

    with pytest.raises(RuntimeError, match="cannot submit"):
        check_state_machine(Paying, UPDATES)


def test_updates_can_have_timestamps() -> None:
    class Clock(StateMachineBase):
        def apply(self, entry: LogEntry) -> bytes:
            return b"%s at %d" % (entry.data, entry.timestamp)

    started_at = int(time.time())
    *chosen, default = check_state_machine(Clock, [(b"tea", 1_800_000_000.9), (b"jam", 0), b"milk"])
    assert chosen == [b"tea at 1800000000", b"jam at 0"]
    assert default in [b"milk at %d" % seconds for seconds in range(started_at, int(time.time()) + 1)]
    with pytest.raises(ValueError, match="Unix time in seconds"):
        check_state_machine(Clock, [(b"tea", 1_800_000_000_000)])
