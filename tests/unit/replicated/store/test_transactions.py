"""What a command may do, what it writes, and what its object looks like from outside."""

from __future__ import annotations

import contextvars
import copy
import functools
import sys
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

from support.virtual.executors import NO_DATA, Leader, view_of
from zmqraft import Replicated, command, query
from zmqraft.errors import CommandError, DecodeError
from zmqraft.replicated import Queue, Table
from zmqraft.replicated.agent.hosting import catalog_of

MIB = 1024 * 1024


@dataclass
class Row:
    tags: list[str]


class Inner(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self) -> None:
        self.total += 1


class App(Replicated):
    LIMIT = 3

    def __init__(self) -> None:
        self.value: Any = [1]
        self.table: Table[Any, Any] = Table({"a": Row(["x"])})
        self.queue: Queue[Any] = Queue([Row([])])
        self.inner = Inner()

    @command
    def run(self) -> Any:
        return _body(self)

    @query
    def read(self, body: Callable[[Any], Any]) -> Any:
        return body(self)

    @query
    def read_twice(self, between: Callable[[], object]) -> tuple[int, int]:
        first = self.inner.total
        between()
        return first, self.inner.total


_body: Callable[[Any], Any]


class Lab:
    """Runs any code as a command."""

    def __init__(self) -> None:
        self.app = App()
        self.leader = Leader(self.app)

    def run(self, body: Callable[[Any], Any] | str) -> Any:
        global _body
        if isinstance(source := body, str):
            _body = lambda draft: exec(source, {**globals(), "self": draft, "view": self.app})  # noqa: E731
        else:
            _body = source
        return self.leader.apply(self.app.run)


@pytest.fixture
def lab() -> Lab:
    return Lab()


# --- commands ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "error", "message"),
    [
        ("self.value = [object()]", TypeError, r"cannot store App\.value: .*object"),
        ("self.table['b'] = {1: len}", TypeError, r"cannot store App\.table\['b'\]"),
        ("self.table[1.5] = 1", TypeError, "float"),
        ("self.value = [self.table]", TypeError, r"App\.value.*must be an attribute.*dict\(table\)"),
        ("self.value = Inner()", TypeError, r"App\.value.*assign a nested object .* in __init__"),
        ("self.value.append(self.value)", ValueError, r"cannot store App\.value"),
        ("self.table['b'] = self.table['a']", ValueError, r"cannot store App\.table\['b'\].*cop"),
        ("self.inner.total = self.value", ValueError, r"cannot store App\.(inner\.total|value).*cop"),
        ("self.queue.append(self.table['a'].tags)", ValueError, "cop"),
        ("self.backup = self.table", ValueError, r"App\.backup: it is the same Table as App\.table; use a copy"),
        ("self.table = self.backup = {'b': 1}", ValueError, r"cannot store App\.backup.*cop"),
        ("self.value = [[1]]; self.queue = self.value[0]", ValueError, r"App\.queue: its list is in two places"),
        ("self.value = {1: {}}; self.inner.total = {2: self.value[1]}", ValueError, "the same dict is in two places"),
        ("self.table = None", TypeError, r"App\.table is stored as a table.*upgrade\(\)"),
        ("self.queue = Table()", TypeError, r"App\.queue is stored as a queue"),
        ("self.inner = Inner()", TypeError, r"App\.inner is a nested object, which cannot be replaced"),
        ("del self.value", TypeError, r"App\.value cannot be deleted while __init__ assigns it"),
        ("self.LIMIT = 4", TypeError, r"App\.LIMIT is also a class attribute"),
        ("self.version = 2", TypeError, r"App\.version is also a class attribute"),
        ("self.value = bytes(8 * MIB)", ValueError, r"App\.value: it has \d+ bytes.*Table or Queue"),
        ("self.queue.extend([bytes(3 * MIB)] * 3)", CommandError, "would write .* split the work"),
        ("view.value", RuntimeError, "only access replicated state through self"),
        ("view.inner.add()", RuntimeError, "only access replicated state through self"),
        ("for key in self.table: self.table[key * 2] = 1", RuntimeError, r"App\.table changed size during iteration"),
        ("sys.exit(1)", CommandError, "SystemExit"),
        ("raise TimeoutError('of the application')", CommandError, "TimeoutError: of the application"),
    ],
)
def test_rejects_command(lab: Lab, source: str, error: type[Exception], message: str) -> None:
    revision = lab.app.revision
    with pytest.raises(error, match=message):
        lab.run(f"self.inner.add()\n{source}")
    assert (lab.app.revision, lab.app.inner.total) == (revision, 0)


def test_returns_collection_as_plain_copy(lab: Lab) -> None:
    table, queue = lab.run(lambda app: app.table), lab.run(lambda app: app.queue)
    assert (type(table), table, type(queue), queue) == (dict, {"a": Row(["x"])}, list, [Row([])])


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda app: app.inner.add() or sys, "the result of App.run: .*module"),
        (lambda app: app.inner.add() or [app.table], r"the result of App.run: .*dict\(table\)"),
        (lambda app: app.inner.add() or app.table.keys(), r"the result of App.run: .*list\(\)"),
        (lambda app: app.inner.add() or bytes(8 * MIB), r"the result of App.run has \d+ bytes"),
    ],
)
def test_unsupported_result_rolls_back(lab: Lab, body: Callable[[App], Any], message: str) -> None:
    with pytest.raises((TypeError, CommandError), match=message):
        lab.run(body)
    assert lab.app.inner.total == 0


def test_exception_names_its_origin(lab: Lab) -> None:
    with pytest.raises(KeyError, match=r"raised by App\.run on a at .*test_transactions\.py:\d+"):
        lab.run(lambda app: app.table["missing"])


class Till(Replicated):
    def __init__(self) -> None:
        self.revenue = 0

    @command
    def pay(self) -> None:
        self.revenue += 12
        raise KeyError("Z9")


class CarelessTill(Till):
    def __init__(self) -> None:
        super().__init__()
        self.inner = Till()

    @command
    def pay(self, how: str = "super", error: bool = False) -> None:
        calls = {"super": super().pay, "base": lambda: Till.pay(self), "inner": self.inner.pay, "deep": self.pay}
        try:
            calls[how]()
        except KeyError:
            if error:
                raise ValueError("unknown seat") from None

    @command
    def pay_later(self) -> None:
        self.call_later(1, self.pay)


@pytest.mark.parametrize("how", ["super", "base", "inner", "deep"])
def test_caught_exception_of_nested_command_fails_transaction(how: str) -> None:
    leader = Leader({"Till": (till := CarelessTill())})
    with pytest.raises(CommandError, match=r"nested command Till(\.inner)?\.pay raised KeyError\('Z9'\).*check the"):
        leader.apply(till.pay, how)
    assert (till.revenue, till.inner.revenue) == (0, 0)


def test_outer_command_may_replace_exception_of_nested_command() -> None:
    leader = Leader(till := CarelessTill())
    with pytest.raises(ValueError, match="unknown seat"):
        leader.apply(till.pay, error=True)


def test_caught_exception_of_nested_command_fails_timer_and_upgrade() -> None:
    leader = Leader({"Till": (till := CarelessTill())})
    leader.apply(till.pay_later)
    leader.pass_time(2)
    new = type("Till", (CarelessTill,), {"version": 2, "upgrade": lambda self, _: self.pay()})()
    assert "nested command Till.pay raised" in Leader(new, leader.store).executor.failures["Till"]
    assert till.revenue == 0


def test_draft_is_revoked_after_its_command(lab: Lab) -> None:
    kept: list[Any] = []
    lab.run(lambda app: kept.extend([app, app.table, app.value]))
    draft, table, value = kept
    value.append(2)
    for use in (lambda: draft.queue, lambda: setattr(draft, "value", 1), table.clear, lambda: table["a"]):
        with pytest.raises(RuntimeError, match="command that has ended"):
            use()
        with pytest.raises(RuntimeError, match="command that has ended"):
            lab.run(lambda _, use=use: use())
    assert lab.run(lambda app: app.value) == [1]


def test_draft_is_confined_to_its_thread(lab: Lab) -> None:
    with ThreadPoolExecutor(1) as pool, pytest.raises(RuntimeError, match="another thread"):
        lab.run(lambda app: pool.submit(app.inner.add).result())


def test_logs_only_what_has_changed(lab: Lab) -> None:
    lab.run("self.table.update((key, [key]) for key in range(5)); self.value = [*range(10_000)]")
    lab.run("[*self.table.values(), *self.queue]; self.inner.total = 0; self.table[3].append(0); self.value.append(1)")
    assert [write[0] for write in lab.leader.transactions()[-1].writes] == ["App.table", "App"]
    assert len(lab.leader.proposals[-1].payloads[0]) < 300


def test_change_of_type_is_a_change(lab: Lab) -> None:
    lab.run("self.value = [True]")
    assert lab.app.value[0] is True


def test_deleting_a_table_frees_its_items(lab: Lab) -> None:
    lab.run("self.extra = Table({1: 2})")
    lab.run("self.extra[3] = 4; del self.extra")
    assert "App.extra" not in lab.leader.store.spaces
    assert not hasattr(lab.app, "extra")


def test_range_loop_may_delete_items(lab: Lab) -> None:
    lab.run("self.table = Table({n: n for n in range(6)})")
    assert lab.run(lambda app: [app.table.pop(key + 1) for key, _ in app.table.range()]) == [1, 3, 5]


def test_undecodable_value_fails_only_its_readers() -> None:
    unknown = dataclass(type("Unknown", (), {}))
    app = App()
    app.table["b"] = unknown()
    store = Leader(app, types=[unknown]).store
    lab = Lab()
    lab.leader = Leader(new := App(), store)
    lab.app = new
    for read in (lambda: new.table["b"], lambda: lab.run("self.table['b']")):
        with pytest.raises(DecodeError, match=r"cannot read App\.table\['b'\].*Unknown"):
            read()
    lab.run("self.table['a'].tags.clear(); del self.table['b']")
    assert new.table == {"a": Row([])}


# --- definitions ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("namespace", "message"),
    [
        ({"items": []}, "Bad.items is a class attribute"),
        ({"items": Table()}, "Bad.items is a class attribute"),
        ({"__slots__": ("total",)}, "slots would not be replicated"),
        ({"total": functools.cached_property(len)}, "use @property"),
        ({"total": functools.cache(lambda self: 0)}, "Bad.total would return stale results"),
        ({"total": property(functools.lru_cache(maxsize=1)(lambda self: 0))}, "stale results"),
        ({"total": query(functools.cache(lambda self: 0))}, "stale results"),  # type: ignore[type-var]
        ({"__getattr__": lambda self, name: self.data[name]}, "Bad.__getattr__ is not supported.*@property"),
        ({"__getattribute__": lambda self, name: 0}, "Bad.__getattribute__ is not supported"),
        ({"__setattr__": lambda self, name, value: None}, "Bad.__setattr__ is not supported"),
        ({"__delattr__": lambda self, name: None}, "Bad.__delattr__ is not supported"),
        ({"version": "2"}, "must be a positive integer"),
    ],
)
def test_rejects_state_that_would_not_be_replicated(namespace: dict[str, Any], message: str) -> None:
    with pytest.raises(TypeError, match=message):
        type("Bad", (Replicated,), namespace)


def test_static_method_may_have_a_cache() -> None:
    assert type("Good", (Replicated,), {"size": staticmethod(functools.cache(len))})().size("ab") == 2


def test_calls_methods_through_base_class() -> None:
    class Base(Inner):
        @query
        def times(self, factor: int) -> int:
            return self.total * factor

    class Derived(Base):
        @command
        def add(self) -> None:
            Base.add(self)
            self.total += Base.times(self, factor=10)

    (plain := Derived()).add()
    Leader(view := Derived()).apply(view.add)
    assert (plain.total, view.total, Base.times(view, 2)) == (11, 11, 22)
    with pytest.raises(RuntimeError, match="apply"):
        Base.add(view)
    with pytest.raises(TypeError, match=r"Base\.times\(\) needs an instance .* not 2"):
        Base.times(2, 2)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="is not a method"):
        command(Base.add)


def test_rejects_timer_from_before_the_start() -> None:
    app = App()
    app.inner.call_later(60, app.inner.add)
    with pytest.raises(ValueError, match=r"App\.inner has set a timer .* in a command"):
        catalog_of(app)


def test_rejects_timer_for_no_lease() -> None:
    inner: Any = Inner()
    with pytest.raises(TypeError, match="needs the id of a lease"):
        inner.call_on_lease_end(None, inner.add)


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise SystemExit

    __repr__ = __str__


def test_exception_that_cannot_be_described_fails_only_its_call() -> None:
    scope = {"Error": UnprintableError, "__name__": None}
    leader = Leader(app := type("App", (Replicated,), {"run": command(lambda _: exec("raise Error", scope))})())
    with pytest.raises(CommandError, match=r"App\.run raised .*Error"):
        leader.apply(app.run)


def test_rejects_object_in_two_places(lab: Lab) -> None:
    with pytest.raises(ValueError, match="already belongs to a peer"):
        catalog_of(lab.app)
    app = App()
    with pytest.raises(ValueError, match=r"Inner is the same object as App\.inner"):
        catalog_of([app, app.inner])


# --- views ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "source",
    [
        "app.value = 2",
        "app.extra = 2",
        "del app.value",
        "app.value.append(2)",
        "app.table['b'] = 1",
        "del app.table['a']",
        "app.table['a'].tags = []",
        "app.table['a'].tags.clear()",
        "app.queue.popleft()",
        "app.inner.total += 1",
        "app.inner.add()",
        "app.call_later(1, app.run)",
    ],
)
def test_view_is_read_only(lab: Lab, source: str) -> None:
    with pytest.raises((RuntimeError, TypeError), match="outside a command"):
        exec(source, {"app": lab.app})


@pytest.mark.parametrize(
    "source", ["t['b'] = 1", "t['a']", "'a' in t", "t.get('a')", "[*t]", "bool(t)", "t.range()", "q[0]", "q.append(1)"]
)
def test_collection_from_before_the_start_is_unusable(source: str) -> None:
    names = {"t": (app := App()).table, "q": app.queue}
    Leader(app)
    with pytest.raises(RuntimeError, match=r"reference to App\.(table|queue) is from before .* read the attribute"):
        exec(source, names)


def test_view_decodes_attribute_only_after_it_has_changed(lab: Lab) -> None:
    lab.run("self.value = [1, 2]")
    first = lab.app.value
    assert lab.app.value is first
    lab.run("self.other = 1")
    assert lab.app.value is first
    lab.run("self.value.append(3)")
    assert lab.app.value == [1, 2, 3]


def test_view_falls_back_to_initial_values() -> None:
    view_of(app := App(), NO_DATA)
    assert (app.value, app.table, app.queue, app.inner.total) == ([1], {"a": Row(["x"])}, [Row([])], 0)
    assert (app.version, app.revision, sorted(vars(app))) == (1, 0, ["inner", "queue", "table", "value"])


def test_deep_copy_of_view_is_a_plain_object(lab: Lab) -> None:
    lab.run("self.inner.add()")
    plain = copy.deepcopy(lab.app)
    plain.inner.add()
    plain.table["a"].tags.append("y")
    assert (plain.inner.total, lab.app.inner.total, lab.app.table["a"].tags) == (2, 1, ["x"])


def test_iteration_is_not_disturbed_by_commits(lab: Lab) -> None:
    lab.run("self.table = Table({1: 1, 2: 2})")
    assert [(lab.run("self.table.clear()"), item)[1] for item in lab.app.table.items()] == [(1, 1), (2, 2)]


def test_query_sees_exact_types() -> None:
    Leader(app := App())
    types = app.read(lambda self: [type(each) for each in (self.value, self.table["a"], self.queue[0].tags)])
    assert types == [list, Row, list]
    app.read(lambda self: self.value).append(2)
    assert app.value == [1]
    with pytest.raises(TypeError, match="read-only"):
        app.read(lambda self: self.table)["a"].tags.clear()


@pytest.mark.parametrize("count", [0, 5000])
@pytest.mark.parametrize(
    ("body", "place"),
    [(lambda self: self.value.append(2), r"App\.value"), (lambda self: self.table["a"].tags.clear(), r"table\['a'\]")],
)
def test_query_that_modifies_a_value_raises(body: Callable[[App], Any], place: str, count: int) -> None:
    app = App()
    app.queue.extend([] for _ in range(count))
    Leader(app)
    with pytest.raises(TypeError, match=f"{place} is read-only outside a command"):
        app.read(lambda self: (body(self), [*self.queue]))
    assert (app.value, app.table["a"]) == ([1], Row(["x"]))


def test_query_may_read_missing_key_of_defaultdict() -> None:
    app = App()
    app.value = defaultdict(list)
    Leader(app)
    assert app.read(lambda self: self.value["a"]) == []
    with pytest.raises(TypeError, match="read-only"):
        app.read(lambda self: self.value["a"].append(1))


def test_query_reads_one_revision(lab: Lab) -> None:
    assert lab.app.read_twice(lambda: lab.run("self.inner.add()")) == (0, 0)
    assert lab.app.inner.total == 1


def test_pin_covers_one_view_and_ends_for_inheriting_tasks(lab: Lab) -> None:
    other = Lab()
    with lab.leader.view.reading():
        lab.run("self.inner.add()")
        other.run("self.inner.add()")
        with other.leader.view.reading(), lab.leader.view.reading():
            assert (lab.app.inner.total, other.app.inner.total) == (0, 1)
        task = contextvars.copy_context()
    assert task.run(lambda: lab.app.inner.total) == 1


def test_pin_covers_inheriting_tasks_but_no_other_thread(lab: Lab) -> None:
    """On free-threaded Python, every new thread gets a copy of the context, as with `asyncio.to_thread`."""
    view = lab.leader.view

    def read() -> tuple[int, int, bool]:
        with view.reading():
            in_own_block = lab.app.inner.total
        return lab.app.inner.total, in_own_block, view.pinned() is not None

    with view.reading(), ThreadPoolExecutor(1) as thread:
        lab.run("self.inner.add()")
        assert contextvars.copy_context().run(read) == (0, 0, True)
        assert thread.submit(contextvars.copy_context().run, read).result() == (1, 1, False)


def test_thread_that_a_query_starts_reads_frozen_values() -> None:
    app = App()
    app.value = [1]
    Leader(app)

    def change_in_thread(self: App) -> None:
        with ThreadPoolExecutor(1) as thread:
            change = thread.submit(contextvars.copy_context().run, lambda: app.value.append(2))
        assert "read-only" in str(change.exception())

    app.read(change_in_thread)
