"""Old code must store what its own source would store if its classes had the new fields.

Random commands run with the old classes on a leader, and with the new classes in plain Python. For 20,000 commands:

    ZMQRAFT_COPY_SEEDS=1000 pytest tests/unit/replicated/store/test_copies.py
"""

from __future__ import annotations

import copy
import os
import random
from collections import deque
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from support.value_classes import REQUIRED, make_class, replaced
from support.virtual.executors import Leader, view_of
from zmqraft import KeyValue, Queue, Replicated, Table, command
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.caller.calls import Callee
from zmqraft.replicated.messages import decode_result

WITH_DICT = [
    *("dataclass", "frozen", "derived", "derived slots", "attrs", "frozen attrs"),
    *("model", "frozen model", "pydantic", "frozen pydantic", "derived tuple"),
]
WITHOUT_DICT = [
    *("slots", "frozen slots", "attrs slots", "frozen attrs slots"),
    *("tuple", "validated model", "validated pydantic", "pydantic slots"),
]
KINDS = WITH_DICT + WITHOUT_DICT
SEED_COUNT = int(os.environ.get("ZMQRAFT_COPY_SEEDS", 2 * len(KINDS)))
COMMAND_COUNT = 20
KEYS = ["self.keys['a']", "self.keys['b']"]
PLACES = [
    *("self.plain", "self.table[0]", "self.table[1]", "self.queue[0]", "self.queue[1]"),
    *("self.items[0]", "self.items[1]", "self.nested['a'][0]", *KEYS),
]
MOVES = [
    "self.items.reverse()",
    "self.queue.rotate(1)",
    "self.items = [replaced(each, seat=each.seat + 1) for each in self.items]",
    "self.nested = deepcopy(self.nested)",
    "self.table[0] = self.table.pop(0)",
    "self.queue.append(replaced(self.queue.popleft()))",
    "for key, each in self.table.items(): self.table[key] = replaced(each, seat=key)",
    "self.table.migrate(lambda key, each: replaced(each, user='all'))",
    "self.table.migrate(lambda key, each: self.items.__setitem__(key, deepcopy(each)) or each)",
]


def is_mutable(kind: str) -> bool:
    return "frozen" not in kind and "tuple" not in kind


class Release:
    """One version of the code: a `Hold` with a `Part`, and an object whose command runs a string of source code."""

    def __init__(self, hold_kind: str, part_kind: str, **more_fields: str) -> None:
        self.Hold = make_class(hold_kind, "Hold", user=REQUIRED, seat=REQUIRED, part=REQUIRED, **more_fields)
        self.Part = make_class(part_kind, "Part", size=REQUIRED, **more_fields)
        self.types = [self.Hold, self.Part]
        execute = self.execute

        class App(Replicated):
            def __init__(self) -> None:
                self.plain: Any = None
                self.items: list[Any] = [None, None]
                self.nested: dict[str, Any] = {"a": [None]}
                self.table: Table[int, Any] = Table()
                self.queue: Queue[Any] = Queue([None, None])
                self.keys = KeyValue()

            @command
            def run(self, source: str, given: Any) -> Any:
                return execute(self, source, given)

        self.App = App
        code = App()
        self._definition = catalog_of(code, self.types).definitions["App"]
        self._callee = Callee("App.run", code.run.method, self._definition.codec, self._definition.code)

    def execute(self, state: Any, source: str, given: Any = None) -> Any:
        """Run some source code, and return its variable ``result``."""
        names = {"self": state, "given": given, "Hold": self.Hold, "Part": self.Part, "result": None}
        names |= {"copy": copy.copy, "deepcopy": copy.deepcopy, "replaced": replaced}
        names["replace"] = getattr(copy, "replace", replaced)
        exec(source, names)
        return names["result"]

    def call(self, leader: Leader, source: str, given: Any = None) -> Any:
        """Run a command on a leader, which may have another release."""
        invocation = self._callee.invocation((source, given), {}, None, 2**20)
        return decode_result(self._definition.codec, leader.call(invocation))


class PlainKeys(dict[str, Any]):
    put = dict.__setitem__

    def __getitem__(self, key: str) -> Any:
        return copy.deepcopy(super().__getitem__(key))


class PlainTable(dict[int, Any]):
    def migrate(self, convert: Any) -> None:
        self.update({key: convert(key, value) for key, value in self.items()})


def assignment(place: str, value: str) -> str:
    return f"self.keys.put({place[-4:-1]}, {value})" if place in KEYS else f"{place} = {value}"


def random_copy(rng: random.Random, value: str, field: str) -> str:
    number = rng.choice([1, 2, 1000])
    forms = ["copy({0})", "deepcopy({0})", "replaced({0})", "replaced({0}, {1}={2})", "replace({0}, {1}={2})"]
    return rng.choice(forms).format(value, field, number)


def random_part(rng: random.Random, place: str) -> str:
    part = f"{rng.choice([place, place, rng.choice(PLACES)])}.part"
    return rng.choice([part, f"Part(size={part}.size)", random_copy(rng, part, "size"), random_copy(rng, part, "size")])


def random_hold(rng: random.Random, place: str) -> str:
    """Return an expression that usually reads the hold in ``place``."""
    hold = rng.choice([place, place, rng.choice(PLACES)])
    return rng.choice(
        [
            hold,
            random_copy(rng, hold, "seat"),
            random_copy(rng, random_copy(rng, hold, "seat"), "seat"),
            f"replaced({hold}, part={random_part(rng, hold)})",
            f"Hold(user='new', seat={hold}.seat, part={random_part(rng, hold)})",
            f"Hold(user={hold}.user, seat={hold}.seat, part={random_part(rng, hold)})",
        ]
    )


def random_command(rng: random.Random, kind: str) -> str:
    lines = []
    if is_mutable(kind) and rng.random() < 0.3:
        lines.append(f"{rng.choice(PLACES[: -len(KEYS)])}.seat = 7")
    for _ in range(rng.randint(1, 3)):
        first, second = rng.sample(PLACES, 2)
        swap = f"x, y = {random_hold(rng, second)}, {random_hold(rng, first)}"
        steps = [
            [assignment(first, random_hold(rng, first))],
            [assignment(first, random_hold(rng, first))],
            [swap, assignment(first, "x"), assignment(second, "y")],
            [rng.choice(MOVES)],
        ]
        if is_mutable(kind):
            steps.append([f"x = deepcopy({first})", "x.seat += 1", assignment(first, "x")])
        lines += rng.choice(steps)
    return "\n".join([*lines, f"result = {random_hold(rng, rng.choice(PLACES))}"])


def holds_of(state: Any) -> Iterator[Any]:
    yield from (state.plain, state.table[0], state.table[1], *state.queue, *state.items, state.nested["a"][0])
    yield from (state.keys.get("a"), state.keys.get("b"))


def fields_of(hold: Any) -> tuple[Any, ...]:
    return hold.user, hold.seat, hold.card, hold.part.size, hold.part.card


class Trial:
    """A leader with the old release, and the same data in plain Python."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.kinds = KINDS[seed % len(KINDS)], self.rng.choice(KINDS)
        self.old = Release(*self.kinds)
        self.new = Release(*self.kinds, card="")
        self.model = SimpleNamespace(
            items=[None, None], nested={"a": [None]}, table=PlainTable(), queue=deque([None, None]), keys=PlainKeys()
        )
        self.leader = Leader(self.old.App(), types=self.old.types)
        if seed // len(KINDS) % 2:
            # After a rollback, the schema has the new fields. In a rolling deploy under an old leader, it lacks them.
            store = Leader(self.new.App(), self.leader.store, types=self.new.types).store
            self.leader = Leader(self.old.App(), store, types=self.old.types)
        for place in PLACES:
            self.write_with_new_code(place)

    def write_with_new_code(self, place: str) -> None:
        rng = self.rng
        part = self.new.Part(size=rng.choice([1, 1000]), card=f"part {rng.random()}")
        hold = self.new.Hold(user=rng.choice(["ada", "bob"]), seat=1, part=part, card=f"hold {rng.random()}")
        self.new.call(self.leader, assignment(place, "given"), hold)
        self.new.execute(self.model, assignment(place, "given"), hold)

    def run_command(self) -> None:
        while True:
            source = random_command(self.rng, self.kinds[0])
            model = copy.deepcopy(self.model)
            expected = self.new.execute(model, source)
            if not self._has_alias(model):
                break
        self.model = model
        assert fields_of(self.new.call(self.leader, source)) == fields_of(expected), (self.kinds, source)
        self.check(source)

    def edit_in_old_client(self) -> None:
        place = self.rng.choice(PLACES)
        edit = f"result = replaced({random_copy(self.rng, 'given', 'seat')}, part=replaced(given.part, size=3))"
        edited = self.old.execute(None, edit, self.old.call(self.leader, f"result = {place}"))
        self.old.call(self.leader, assignment(place, "given"), edited)

        hold = self.new.execute(None, edit, self.new.execute(self.model, f"result = {place}"))
        # Without a `__dict__`, the fields last only for one command.
        if self.kinds[0] in WITHOUT_DICT:
            hold = replaced(hold, card="")
        if self.kinds[1] in WITHOUT_DICT:
            hold = replaced(hold, part=replaced(hold.part, card=""))
        self.new.execute(self.model, assignment(place, "given"), hold)
        self.check(f"{place}: {edit}")

    def check(self, source: str) -> None:
        view_of(state := self.new.App(), self.leader.store, self.new.types)
        assert [*map(fields_of, holds_of(state))] == [*map(fields_of, holds_of(self.model))], (self.kinds, source)

    def _has_alias(self, model: Any) -> bool:
        """Return whether a mutable value is in two places, for which a leader refuses the command."""
        holds = [*holds_of(model)]
        groups = zip(self.kinds, (holds, [hold.part for hold in holds]), strict=True)
        return any(is_mutable(kind) and len({*map(id, values)}) < len(values) for kind, values in groups)


@pytest.mark.quick("12")
@pytest.mark.parametrize("seed", range(SEED_COUNT))
def test_old_code_stores_what_it_would_store_with_the_new_classes(seed: int) -> None:
    trial = Trial(seed)
    for number in range(COMMAND_COUNT):
        trial.run_command()
        if number % 4 == 0:
            trial.edit_in_old_client()
        trial.write_with_new_code(trial.rng.choice(PLACES))
