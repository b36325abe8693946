"""Adapts the stored data to the leader's code.

A migration is a generator of transactions. The executor runs them one at a time, between the calls of clients. A new
leader starts over from whatever was committed.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from zmqraft.errors import SchemaError
from zmqraft.replicated import compatibility
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.codec.encoded import parse
from zmqraft.replicated.store.introspection import signature_of
from zmqraft.replicated.store.keys import encode_key
from zmqraft.replicated.store.records import EMPTY, MARKERS, TABLE, Space
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    Definition,
    Schema,
    decode_code,
    read_schema,
    stored_layouts,
    with_code,
    write_schema,
)
from zmqraft.replicated.store.transaction import COLLECTIONS, Transaction, decode_at, is_convertible

#: The number of records that one step converts.
_CHUNK: Final = 500

Spaces = Callable[[], Mapping[str, Space]]
#: Yields each step, and receives whether it has succeeded.
Migration: TypeAlias = Generator["Step", bool, None]


class Step(NamedTuple):
    """A transaction of a migration. The commands of the object wait until the last one has run."""

    name: str
    function: Callable[[Transaction], object]
    is_upgrade: bool = False


def migrate(
    catalog: Catalog, name: str, spaces: Spaces, alive: Collection[str], unconverted_timers: dict[str, int]
) -> Migration:
    """Yield the steps that the data of an object needs. ``spaces`` returns the state after the steps so far.

    An upgrade adds to ``unconverted_timers``, by command, the number of timers whose arguments it has not looked at.
    """
    definition = catalog.definitions[name]
    schema = read_schema(spaces(), name)
    if schema is not None and definition.version > schema.version:
        if lagging_members(schema, definition.version, alive):
            return
        upgrade = partial(_upgrade, catalog, definition, unconverted_timers)
        is_ok = yield Step(f"{name}.upgrade", upgrade, is_upgrade=True)
    else:
        is_ok = definition.may_access(spaces())
        if is_ok and schema != _merged(definition, schema):
            is_ok = yield Step(f"{name}.__init__", partial(_introduce, definition))
    if not is_ok:
        return
    for path in definition.classes:
        for key, marker in definition.initial.get(path, EMPTY).items():
            if marker in COLLECTIONS and spaces().get(path, EMPTY).get(key) not in MARKERS:
                yield from _convert(definition, path, key, marker)


def lagging_members(schema: Schema, version: int, alive: Collection[str]) -> list[str]:
    """Return the members that keep an object from being upgraded to a version.

    Once a majority is ``alive`` and has that version, the members that are down no longer count.
    """
    lagging = {member_id for member_id, each in schema.members.items() if each != version}
    if 2 * len({*alive} - lagging) > len(schema.members):
        return sorted(lagging & {*alive})
    return sorted(lagging)


def _merged(definition: Definition, schema: Schema | None) -> Schema:
    """Return a schema with the additions of this code."""
    if schema is None:
        schema = with_code(NO_SCHEMA._replace(version=definition.version), decode_code(definition.code))
    codec = definition.codec
    fields = {name: sorted({*schema.fields.get(name, ()), *names}) for name, names in codec.fields.items()}
    defaults = {name: {**own, **schema.defaults.get(name, {})} for name, own in codec.defaults.items()}
    attributes = sorted({*schema.attributes, *definition.attributes})
    return schema._replace(attributes=attributes, fields=schema.fields | fields, defaults=schema.defaults | defaults)


def _upgraded(definition: Definition, schema: Schema, transaction: Transaction) -> Schema:
    """Return the schema after an upgrade: that of a new object, but with the defaults that records still rely on."""
    upgraded = _merged(definition, None)
    layouts = stored_layouts(transaction.spaces, definition.name, schema.defaults)
    for name in sorted(layouts.keys() & schema.defaults.keys() & upgraded.fields.keys()):
        missing = {field for layout in layouts[name] for field in upgraded.fields[name] if field not in layout}
        if kept := {field: data for field, data in schema.defaults[name].items() if field in missing}:
            upgraded.defaults[name] = upgraded.defaults.get(name, {}) | kept
    return upgraded._replace(members=schema.members, upgraded_at=transaction.revision)


def _introduce(definition: Definition, transaction: Transaction) -> None:
    """Store the initial values of new attributes, so that editing ``__init__`` later changes nothing."""
    for path in definition.classes:
        for key, data in definition.initial.get(path, EMPTY).items():
            if transaction.space(path).get(key) is not None:
                continue
            transaction.put(path, key, data)
            if data in COLLECTIONS:
                name = f"{path}.{key.decode()}"
                transaction.add((name, None, data == TABLE))
                items = definition.initial.get(name, EMPTY)
                for item_key in items.keys():  # noqa: SIM118
                    transaction.put(name, item_key, items.get(item_key))
    write_schema(transaction, definition.name, _merged(definition, read_schema(transaction.spaces, definition.name)))


def _upgrade(
    catalog: Catalog, definition: Definition, unconverted_timers: dict[str, int], transaction: Transaction
) -> None:
    name = definition.name
    transaction.migrated_timers = {}
    _introduce(definition, transaction)
    schema = read_schema(transaction.spaces, name)
    assert schema is not None

    def run(_: Transaction) -> None:
        transaction.draft(name).upgrade(schema.version)
        # Reading a plain container turns it into the collection that the code expects, which must not fail afterward.
        for path in definition.classes:
            for key, marker in definition.initial.get(path, EMPTY).items():
                if marker in COLLECTIONS:
                    getattr(transaction.draft(path), key.decode())
        unconverted_timers.update(_store_timer_arguments(catalog, transaction))

    try:
        transaction.run(run)
    finally:
        transaction.release()
    if leftover := next(compatibility.leftovers(definition, schema, transaction.spaces), None):
        raise SchemaError(leftover)
    write_schema(transaction, name, _upgraded(definition, schema, transaction))


def _store_timer_arguments(catalog: Catalog, transaction: Transaction) -> Counter[str]:
    """Store the arguments that `timer_arguments` has returned, and count the other old ones by command.

    Raises:
        SchemaError: The returned arguments do not fit their command.
    """
    unconverted: Counter[str] = Counter()
    older = {timer_id for timer_id, _ in timers.timers_of(transaction.spaces_before, transaction.definition.name)}
    for timer_id, timer in timers.timers_of(transaction.spaces, transaction.definition.name):
        target = catalog.commands.get(timer.name)
        arguments = transaction.migrated_timers.get(timer_id)
        if target is not None and arguments is not None:
            try:
                signature_of(target.function).bind(None, **arguments)
            except TypeError as error:
                raise SchemaError(f"it would leave a timer whose arguments do not fit {timer.name}: {error}") from None
            timers.replace_arguments(transaction, timer_id, transaction.scope.encode_again(arguments))
        elif timer_id in older and target is not None and target.is_gated and parse(timer.arguments).children:
            unconverted[timer.name] += 1
    return unconverted


def _convert(definition: Definition, path: str, key: bytes, marker: bytes) -> Migration:
    """Copy a plain container to a `Table` or `Queue`. It replaces the attribute only in the last step."""
    name = f"{path}.{key.decode()}"
    scope = definition.codec.scope()
    pending: deque[tuple[Any, Any]] = deque()

    def begin(transaction: Transaction) -> None:
        nonlocal scope
        scope = definition.codec.scope(transaction.context.versioning)
        value = decode_at(scope.decode, transaction.space(path).get(key) or b"", name)
        if not is_convertible(value, marker, is_exact=True):
            raise TypeError(
                f"{name} holds a {type(value).__name__}, which cannot become a {COLLECTIONS[marker].__name__}; raise "
                "the version, and convert it in upgrade()"
            )
        pending.extend(value.items() if marker == TABLE else enumerate(value))
        transaction.add((name, None, marker == TABLE))

    def copy(transaction: Transaction) -> None:
        for _ in range(min(len(pending), _CHUNK)):
            item_key, value = pending.popleft()
            transaction.put(name, encode_key(item_key), scope.encode(value))

    is_ok = yield Step(f"convert {name}", begin)
    while is_ok and pending:
        is_ok = yield Step(f"convert {name}", copy)
    if is_ok:
        yield Step(f"convert {name}", lambda transaction: transaction.put(path, key, marker))
