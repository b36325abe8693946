"""Random programs behave in a transaction as they do on plain Python objects, or change nothing."""

from __future__ import annotations

import copy
from collections import deque
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.virtual.executors import Leader, contents, reloaded, view_of
from zmqraft import Replicated, command
from zmqraft.replicated import Queue, Table
from zmqraft.replicated.store import tree


@dataclass
class Row:
    number: int
    tags: list[int] = field(default_factory=list)


#: Each is evaluated with the object ``o``, its tables ``t`` and ``u``, its queues ``q`` and ``r``, a key ``k`` and a
#: number ``n``. ``x`` refers to a row, which may be stored, from an earlier statement of the same command.
STATEMENTS = [
    # Plain attributes
    "o.total += n",
    "o.rows.append(Row(n))",
    "x = o.rows[n]",
    "out = o.rows.pop()",
    "o.rows.sort(key=lambda row: row.number)",
    "o.text = o.text[: n * 150] + str(k) + o.text[n * 170 :] + 'x' * 40",
    "o.extra = [n]",
    "o.extra.append(k)",
    "del o.extra",
    "out = sorted(vars(o))",
    # Aliases
    "x.number += 1",
    "x.tags.append(n)",
    "out = x",
    # Tables
    "t[k] = x = Row(n)",
    "t[k] = Row(n)",
    "x = t[k]",
    "x = t.setdefault(k, Row(n))",
    "t[k].tags.append(n)",
    "del t[k]",
    "out = t.pop(k, None)",
    "out = t.popitem()",
    "out = t.pop(next(iter(t), k))",
    "t[k] = t.pop(k)",
    "u[n] = t.pop(k)",
    "t[k], u[n] = u[n], t[k]",
    "t.update({k: Row(n), n: Row(0)})",
    "t |= deepcopy(dict(u))",
    "t.clear()",
    "for row in t.values(): row.number += n",
    "migrate(t, lambda key, row, n=n: Row(row.number + n, [key]))",
    "migrate(t, lambda key, row, t=t, k=k: Row(row.number + t.get(k, row).number, [*row.tags]))",
    "for key in [*t][::2]: del t[key]",
    "out = len(t), k in t, t.get(k), t == u, [*t.items()], [*reversed(t)], [*reversed(t.values())]",
    "out = between(t, n, n + 3), between(t, None, k, reverse=True)",
    # Queues
    "q.append(x := Row(n))",
    "q.appendleft(Row(n))",
    "q.extend([Row(n), Row(k)])",
    "q.extendleft([Row(n), Row(k)])",
    "q.insert(n, Row(k))",
    "q[n] = Row(k)",
    "x = q[n]",
    "del q[n]",
    "out = q.pop()",
    "out = q.popleft()",
    "r.append(q.popleft())",
    "t[k] = q.pop()",
    "q.remove(x)",
    "q.rotate(n)",
    "q.reverse()",
    "q.clear()",
    "for row in q: row.tags.append(k)",
    "out = len(q), x in q, q == r, q.count(x), [*q], [*reversed(q)]",
    # Replacements and moves
    "o.table = Table()",
    "o.table = {key: row for key, row in t.items() if key != k}",
    "o.table = Table(sorted(t.items(), key=lambda item: item[1].number))",
    "o.table = Table(reversed(t.items()))",
    "o.table, other.table = u, t",
    "other.table, o.table = t, Table()",
    "o.queue = Queue(row for row in q if row.number != n)",
    "o.queue = deque(reversed(q))",
    "o.queue, other.queue = r, q",
    "other.queue, o.queue = q, Queue()",
]
_CODE = {statement: compile(statement, statement, "exec") for statement in STATEMENTS}

#: Whether to run on the nested object, the statement, ``k`` and ``n``.
Statement = tuple[bool, str, int, int]


def between(table: Any, start: int | None, stop: int, *, reverse: bool = False) -> list[Any]:
    if isinstance(table, Table):
        return [*table.range(start, stop, reverse=reverse)]
    keys = sorted((key for key in table if (start is None or start <= key) and key < stop), reverse=reverse)
    return [(key, table[key]) for key in keys]


def migrate(table: Any, convert: Any) -> None:
    if isinstance(table, Table):
        table.migrate(convert)
        return
    for key in sorted(table):
        table[key] = convert(key, table[key])


def run(root: Any, program: list[Statement], table: type, queue: type) -> list[Any]:
    """Return the output or the type of the exception of each statement."""
    names: dict[str, Any] = {"Row": Row, "Table": table, "Queue": queue, "x": Row(0)}
    names |= {"deque": deque, "deepcopy": copy.deepcopy, "between": between, "migrate": migrate}
    outputs = []
    for is_nested, statement, key, number in program:
        o, other = (root.inner, root) if is_nested else (root, root.inner)
        names.update(o=o, other=other, t=o.table, u=other.table, q=o.queue, r=other.queue, k=key, n=number, out=None)
        try:
            exec(_CODE[statement], names)
        except (LookupError, ValueError, AttributeError) as error:
            names["out"] = type(error).__name__
        outputs.append(copy.deepcopy(names["out"]))
    return outputs


def fill(part: Any, table: type, queue: type) -> None:
    part.total = 0
    part.text = "".join(map(str, range(300)))
    part.rows = [Row(1)]
    part.table = table((key, Row(key)) for key in (3, 0, 2))
    part.queue = queue(map(Row, range(4)))


class Part(Replicated):
    def __init__(self) -> None:
        fill(self, Table, Queue)


class Root(Part):
    def __init__(self) -> None:
        super().__init__()
        self.inner = Part()

    @command
    def run(self, program: list[Statement], fails: bool) -> list[Any]:
        outputs = run(self, program, Table, Queue)
        if fails:
            self.call_later(1, self.run, [], False)
            raise ZeroDivisionError
        return outputs


class Plain:
    def __init__(self, inner: Plain | None = None) -> None:
        fill(self, dict, deque)
        if inner is not None:
            self.inner = inner


def state_of(root: Any) -> list[Any]:
    return [
        (o.total, o.text, o.rows, [*o.table.items()], between(o.table, None, 99), [*o.queue], getattr(o, "extra", None))
        for o in (root, root.inner)
    ]


_statements = st.tuples(st.booleans(), st.sampled_from(STATEMENTS), st.integers(0, 4), st.integers(-3, 4))
_programs = st.lists(_statements, min_size=3, max_size=12)


@settings(max_examples=2 * settings().max_examples)
@given(st.lists(_programs, min_size=1, max_size=4))
def test_commands_behave_as_on_plain_objects(programs: list[list[Statement]]) -> None:
    plain, leader = Plain(Plain()), Leader(root := Root())
    for program in programs:
        assert leader.apply(root.run, program, False) == run(plain, program, dict, deque)
        assert state_of(root) == state_of(plain)
    assert contents(leader.store) == contents(leader.proposals[-1].store) == contents(reloaded(leader.store))
    view_of(restored := Root(), reloaded(leader.store))
    assert state_of(restored) == state_of(plain)


@given(_programs, _programs)
def test_exception_changes_nothing(failing: list[Statement], later: list[Statement]) -> None:
    plain, leader = Plain(Plain()), Leader(root := Root())
    before, count = leader.store, len(leader.transactions())
    with pytest.raises(ZeroDivisionError):
        leader.apply(root.run, failing, True)
    assert (leader.store.revision, len(leader.transactions())) == (before.revision, count)
    assert {*leader.store.spaces} - {*before.spaces} == {"#sessions"}
    assert leader.apply(root.run, later, False) == run(plain, later, dict, deque)
    assert state_of(root) == state_of(plain)


_words = st.text("a\0é", max_size=3)


class Index(Replicated):
    def __init__(self, keys: list[tuple[str, int]]) -> None:
        self.pairs = Table((key, key[1]) for key in keys)
        self.words = Table(keys)

    @command
    def search(self, added: list[tuple[str, int]], word: str) -> list[Any]:
        self.pairs.update((key, key[1]) for key in added)
        self.words.update(added)
        return [[*self.pairs.prefix((word,))], [*self.words.prefix(word, reverse=True)], [*self.pairs.range((word,))]]


@given(*[st.lists(st.tuples(_words, st.integers(-300, 300)))] * 2, _words)
def test_ranges_include_uncommitted_items(stored: list[Any], added: list[Any], word: str) -> None:
    leader = Leader(index := Index(stored))
    pairs, words = [(key, key[1]) for key in sorted({*stored, *added})], sorted(dict(stored + added).items())
    assert leader.apply(index.search, added, word) == [
        [item for item in pairs if item[0][0] == word],
        [item for item in reversed(words) if item[0].startswith(word)],
        [item for item in pairs if item[0] >= (word,)],
    ]


class Backlog(Replicated):
    def __init__(self, size: int) -> None:
        self.table = Table((number, number) for number in range(size))
        self.queue = Queue(range(size))

    @command
    def drain(self) -> None:
        while self.table:
            assert self.table.pop(next(iter(self.table))) == self.queue.popleft()


def test_popping_the_first_item_is_not_quadratic(monkeypatch: pytest.MonkeyPatch) -> None:
    leader, visits = Leader(backlog := Backlog(500)), []
    items, get = tree.items, tree.get
    monkeypatch.setattr(tree, "items", lambda *a, **k: (visits.append(1) or each for each in items(*a, **k)))
    monkeypatch.setattr(tree, "get", lambda *a: visits.append(1) or get(*a))
    leader.apply(backlog.drain)
    assert not backlog.queue
    assert 500 < len(visits) < 20 * 500
