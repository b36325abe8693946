"""The releases of one application, for `simulation/test_deploy_model.py`.

A `Release` says which features the code has, and `build` creates its classes. The application stores orders in a table,
a list, a `KeyValue`, a `JobQueue` and the arguments of timers. In version 2, they look like this::

    class Line:
        amount_v2: int = 0  # 100 times the number of the order
        note: str = ""      # only in some releases

    class Order:
        lines_v2: list      # one Line
        edits: int = 0
        note: str = ""      # only in some releases

Each upgrade renames a field of both classes, and multiplies the amount by 10.
"""

import copy
import dataclasses
import functools
import types
from typing import Any, NamedTuple

import attrs
import pydantic

from zmqraft import JobQueue, KeyValue, Queue, Replicated, Table, command, query, timer_arguments, unknown_fields
from zmqraft.replicated.agent.hosting import catalog_of

#: By kind of class: its bases, and its decorator.
KINDS: dict[str, tuple[tuple[Any, ...], Any]] = {
    "dataclass": ((), dataclasses.dataclass),
    "slots": ((), dataclasses.dataclass(slots=True)),
    "NamedTuple": ((NamedTuple,), None),
    "attrs": ((), attrs.define(slots=False)),
    "attrs slots": ((), attrs.define),
    "pydantic": ((pydantic.BaseModel,), None),
}
#: The bytes that a timer reserves when it is set. Firing frees them, unless the timer is one that needs space.
_RESERVED_SIZE = 100


class Release(NamedTuple):
    order_kind: str
    line_kind: str
    version: int = 1
    has_order_note: bool = False
    has_line_note: bool = False
    #: The class `Gift`, which is a second kind of job.
    has_gift: bool = False
    #: The command `remind`, for timers.
    has_remind: bool = False
    #: The nested `JobQueue` and `KeyValue`.
    has_recipes: bool = True
    #: Whether `recent` is a `Queue` instead of a list.
    has_queue: bool = False
    #: Whether the `JobQueue` is a subclass that overrides the commands of workers.
    has_subclass: bool = False
    #: Whether `upgrade` raises an exception after it has converted everything.
    has_bug: bool = False

    def __str__(self) -> str:
        features = [name.removeprefix("has_") for name in self._fields if getattr(self, name) is True]
        return f"version {self.version}, {self.order_kind} of {self.line_kind}, with {', '.join(features)}"


@functools.cache
def _value_class(name: str, kind: str, *fields: tuple[Any, ...]) -> Any:
    """Create a class. A field is a name, a type, and optionally a default."""
    bases, decorator = KINDS[kind]

    def fill(body: dict[str, Any]) -> None:
        body["__module__"] = __name__
        body["__annotations__"] = {field[0]: field[1] for field in fields}
        body.update({field[0]: field[2] for field in fields if len(field) == 3})

    cls = types.new_class(name, bases, exec_body=fill)
    return cls if decorator is None else decorator(cls)


class _OverridingQueue(JobQueue):
    @command
    def take(self, lease: int, *, label: str = "", skip_undecodable: bool = False) -> Any:
        return super().take(lease, label=label, skip_undecodable=skip_undecodable)

    @command
    def done(self, lease: int, job_id: int, error: str | None = None, traceback: str | None = None) -> bool:
        return super().done(lease, job_id, error, traceback)


class Code:
    """The classes of a release, and the conversion between their instances and the plain dicts of the model."""

    def __init__(self, release: Release) -> None:
        self.release = release
        self._amount = f"amount_v{release.version}"
        self._lines = f"lines_v{release.version}"
        line_fields: list[tuple[Any, ...]] = [(self._amount, int, 0)]
        if release.has_line_note:
            line_fields.append(("note", str, ""))
        self.Line = _value_class("Line", release.line_kind, *line_fields)
        # Without the type of its items, which pydantic would construct anew.
        order_fields: list[tuple[Any, ...]] = [(self._lines, list), ("edits", int, 0)]
        if release.has_order_note:
            order_fields.append(("note", str, ""))
        self.Order = _value_class("Order", release.order_kind, *order_fields)
        self.Gift = _value_class("Gift", release.order_kind, ("number", int))
        self.types = [self.Order, self.Line]
        if release.has_gift:
            self.types.append(self.Gift)
        self.Shop = _shop_class(self)
        self.catalog = catalog_of(self.Shop(), self.types)

    def instance(self, value: Any) -> Any:
        """Construct an order or gift from its dict, without the fields that this release lacks."""
        if "gift" in value:
            return self.Gift(number=value["gift"])
        line = {self._amount: value["number"] * 10**self.release.version}
        if self.release.has_line_note:
            line["note"] = value["line_note"]
        order = {self._lines: [self.Line(**line)], "edits": value["edits"]}
        if self.release.has_order_note:
            order["note"] = value["order_note"]
        return self.Order(**order)

    def plain(self, value: Any) -> Any:
        """Return the dict for an order or gift, with empty notes if this release lacks them. Keep other values."""
        if isinstance(value, self.Gift):
            return {"gift": value.number}
        if not isinstance(value, self.Order):
            return value
        (line,) = getattr(value, self._lines)
        return _order_dict(value, line, getattr(line, self._amount) / 10**self.release.version)

    def convert(self, value: Any) -> Any:
        """Upgrade a value of the previous version."""
        if not isinstance(value, self.Order):
            return value
        old_version = self.release.version - 1
        (line,) = unknown_fields(value, drop=["note"])[f"lines_v{old_version}"]
        amount = unknown_fields(line, drop=["note"]).get(f"amount_v{old_version}", 0)
        return self.instance(_order_dict(value, line, amount // 10**old_version))


def _order_dict(order: Any, line: Any, number: float) -> dict[str, Any]:
    return {
        "number": number,
        "edits": order.edits,
        "order_note": getattr(order, "note", ""),
        "line_note": getattr(line, "note", ""),
    }


build = functools.lru_cache(maxsize=64)(Code)


def _with_edit(order: Any) -> Any:
    """Construct a new instance with one more edit, in the usual way for its kind."""
    edits = order.edits + 1
    if isinstance(order, tuple):
        return order._replace(edits=edits)
    if isinstance(order, pydantic.BaseModel):
        return type(order)(**{name: getattr(order, name) for name in type(order).model_fields} | {"edits": edits})
    if attrs.has(type(order)):
        return attrs.evolve(order, edits=edits)
    return dataclasses.replace(order, edits=edits)


def _shop_class(code: Code) -> Any:
    release = code.release

    class Shop(Replicated):
        version = release.version

        def __init__(self) -> None:
            self.orders = Table()
            self.recent = Queue() if release.has_queue else []
            self.ballast = Table()
            #: By the number of a timer: its reserved bytes until it fires, and then what it has seen.
            self.reserved = Table()
            self.fired = Table()
            if release.has_recipes:
                self.jobs = _OverridingQueue() if release.has_subclass else JobQueue()
                self.kv = KeyValue()

        def upgrade(self, old_version: int) -> None:
            for key, order in self.orders.items():
                self.orders[key] = code.convert(order)
            for index, order in enumerate(list(self.recent)):
                self.recent[index] = code.convert(order)
            # The arguments of `remind` need no conversion.
            for arguments in timer_arguments(self.deliver):
                arguments["order"] = code.convert(arguments["order"])
            if release.has_recipes:
                self.jobs.migrate(code.convert)
                self.kv.migrate(lambda _, value: code.convert(value))
            if release.has_bug:
                raise ZeroDivisionError("a bug in upgrade()")

        # --- orders ---------------------------------------------------------------------------------------------------

        @query
        def find(self, key: str) -> Any:
            return self.orders[key]

        @command
        def store(self, key: str, order: Any) -> None:
            self.orders[key] = order

        @command
        def discard(self, key: str) -> None:
            del self.orders[key]

        @command
        def edit_in_place(self, key: str) -> None:
            self.orders[key].edits += 1

        @command
        def rebuild(self, key: str) -> None:
            self.orders[key] = _with_edit(self.orders[key])

        @command
        def copy_order(self, key: str, is_deep: bool) -> None:
            order = self.orders[key]
            if isinstance(order, pydantic.BaseModel):
                self.orders[key] = order.model_copy(deep=is_deep)
            elif is_deep:
                self.orders[key] = copy.deepcopy(order)
            else:
                self.orders[key] = copy.copy(order)

        @command
        def append_recent(self, order: Any) -> None:
            self.recent.append(order)

        @command
        def pop_recent(self) -> Any:
            return self.recent.pop(0)

        # --- keys -----------------------------------------------------------------------------------------------------

        @command
        def append_to_key(self, key: str, revision: int | None) -> int:
            return self.kv.put(key, [*self.kv[key], 1], revision=revision)

        @command
        def append_to_key_in_place(self, key: str) -> None:
            self.kv[key].append(1)

        # --- timers ---------------------------------------------------------------------------------------------------

        @command
        def schedule(self, name: str, delay: int, number: int, arguments: tuple[Any, ...]) -> Any:
            self.reserved[number] = bytes(_RESERVED_SIZE)
            return self.call_later(delay, getattr(self, name), number, *arguments)

        @command
        def unschedule(self, number: int, timer: Any) -> bool:
            del self.reserved[number]
            return timer.cancel()

        @command
        def deliver(self, number: int, order: Any, size: int) -> None:
            del self.reserved[number]
            self.fired[number] = (self.revision, self.now.timestamp(), code.plain(order), bytes(size))

        if release.has_remind:

            @command
            def remind(self, number: int) -> None:
                del self.reserved[number]
                self.fired[number] = (self.revision, self.now.timestamp(), None, b"")

        # --- space ----------------------------------------------------------------------------------------------------

        @command
        def fill(self, size: int) -> None:
            self.ballast[self.revision] = bytes(size)

        @command
        def purge(self) -> None:
            self.ballast.clear()
            self.fired.clear()

        @command
        def ping(self) -> None:
            pass

    return Shop
