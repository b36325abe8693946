"""Adapts the stored data to the leader's code.

A migration is a generator of transactions. The executor runs them one at a time, between the calls of clients. A new
leader starts over from whatever was committed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Generator, Mapping
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from zmqraft.errors import DecodeError, SchemaError
from zmqraft.replicated.node import compatibility, manifests
from zmqraft.replicated.store.codec import Census
from zmqraft.replicated.store.collections import check_numbering
from zmqraft.replicated.store.keys import encode_key, lookup_key
from zmqraft.replicated.store.records import EMPTY, MARKERS, NESTED, TABLE, Space, within
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    SCHEMAS,
    Age,
    Definition,
    Schema,
    age_of,
    read_schema,
    record_of,
    stored_layouts,
)
from zmqraft.replicated.store.transaction import COLLECTIONS, Transaction, decode_at, is_convertible

#: The number of records that one step converts or rewrites.
_CHUNK: Final = 500

Spaces = Callable[[], Mapping[str, Space]]
#: Yields each step, and receives whether it has succeeded.
Migration: TypeAlias = Generator["Step", bool, None]


class Step(NamedTuple):
    """A transaction of a migration."""

    name: str
    function: Callable[[Transaction], object]
    #: Whether the commands of the object must wait for this step.
    is_blocking: bool = True
    is_upgrade: bool = False


def migrate(definition: Definition, spaces: Spaces, members: Collection[str], alive: Collection[str]) -> Migration:
    """Yield the steps that the data of an object needs. ``spaces`` returns the state after the steps so far."""
    name = definition.name
    schema = read_schema(spaces(), name)
    age = age_of(definition.versions, schema)
    if age is Age.OLDER or (age is Age.NEWER and lagging_members(definition, spaces(), members, alive)):
        return
    if age is Age.NEWER or schema != _merged(definition, spaces()):
        upgrade = Step(f"{name}.upgrade", partial(_upgrade, definition), is_upgrade=True)
        if not (yield upgrade if age is Age.NEWER else Step(f"{name}.__init__", partial(_introduce, definition))):
            return
    for path in definition.classes:
        for key, marker in definition.initial.get(path, EMPTY).items():
            if marker in COLLECTIONS and spaces().get(path, EMPTY).get(key) not in MARKERS:
                yield from _convert(definition, path, key, marker)
    unfilled = definition.unfilled_fields(read_schema(spaces(), name) or NO_SCHEMA)
    if names := [each for each in unfilled if unfilled[each] & definition.codec.shapes[each].volatile_names]:
        yield from _backfill(definition, spaces, names)


def lagging_members(
    definition: Definition, spaces: Mapping[str, Space], members: Collection[str], alive: Collection[str]
) -> list[str]:
    """Return the members that keep an object from being upgraded to this code.

    Once a majority is ``alive`` and has this code, the members that are down no longer count.
    """
    interfaces = {member_id: manifests.interface_of(spaces, member_id, definition.name) for member_id in members}
    lagging = {key for key, each in interfaces.items() if each is None or each.versions != definition.versions}
    return sorted(lagging & {*alive} if 2 * len({*alive} - lagging) > len(members) else lagging)


def _merged(definition: Definition, spaces: Mapping[str, Space]) -> Schema:
    """Return the stored schema with the additions of this code."""
    schema, codec = read_schema(spaces, definition.name) or NO_SCHEMA, definition.codec
    fields = {name: sorted({*schema.fields.get(name, ()), *names}) for name, names in codec.fields.items()}
    defaults = {name: {**own, **schema.defaults.get(name, {})} for name, own in codec.defaults.items()}
    retired = {name: sorted({*names} - {*codec.fields.get(name, ())}) for name, names in schema.retired_fields.items()}
    unfilled = definition.unfilled_fields(schema)
    layouts, filled = stored_layouts(spaces, definition.name, unfilled), {}
    for name, shape in codec.shapes.items():
        missing = {each for layout in layouts.get(name, ()) for each in unfilled.get(name, set()) - layout}
        # Not merged, because this code may create instances without the fields that other code has filled.
        filled[name] = sorted({*shape.names} - missing - {*defaults.get(name, schema.defaults.get(name, ()))})
    return Schema(
        definition.versions | schema.versions,
        sorted({*schema.attributes, *definition.attributes}),
        schema.fields | fields,
        schema.defaults | defaults,
        schema.filled_fields | filled,
        {name: names for name, names in retired.items() if names},
        schema.upgraded_at,
        schema.key_members
        | {
            label: lookup_key(each) if isinstance(each, str | int) else None
            for label, each in codec.key_members.items()
        },
    )


def _upgraded(definition: Definition, spaces: Mapping[str, Space], migrated: Collection[str]) -> Schema:
    """Return the schema after an upgrade. It forgets the names that are gone, so no later start searches for them."""
    schema, own = _merged(definition, spaces), definition.codec.fields
    removed = definition.lacking_fields(schema)
    layouts = stored_layouts(spaces, definition.name, removed)
    fields = {
        name: sorted({*own.get(name, ())}.union(*layouts.get(name, ())))
        for name in schema.fields
        if name in own or name in layouts
    }
    defaults = {name: schema.defaults[name] for name in fields if name in schema.defaults}
    # Unless the upgrade has asked for their unknown fields, records may rely on the default of one.
    unmigrated = layouts.keys() - {*migrated}
    retired = {name: removed[name] for name in definition.codec.shapes if name in removed}
    return Schema(
        # The data of a nested object that the code lacks is kept.
        {path: each for path, each in schema.versions.items() if record_of(spaces, path) == NESTED}
        | definition.versions,
        [path for path in schema.attributes if record_of(spaces, path) is not None],
        fields,
        {
            name: {key: data for key, data in each.items() if key in fields[name] or name in unmigrated}
            for name, each in defaults.items()
        },
        {name: names for name, names in schema.filled_fields.items() if name in fields},
        schema.retired_fields
        | {name: sorted(retired[name].union(schema.retired_fields.get(name, ()))) for name in retired},
        key_members=dict.fromkeys(definition.codec.key_members) | schema.key_members,
    )


def _write_schema(transaction: Transaction, name: str, schema: Schema) -> None:
    transaction.put(SCHEMAS, name.encode(), msgpack.packb(schema))


def _introduce(definition: Definition, transaction: Transaction) -> None:
    """Store the initial values of new attributes, so that editing ``__init__`` later changes nothing."""
    for path in definition.classes:
        for key, data in definition.initial.get(path, EMPTY).items():
            if transaction.space(path).get(key) is not None:
                continue
            transaction.put(path, key, data)
            if data in COLLECTIONS:
                transaction.add((name := f"{path}.{key.decode()}", None, data == TABLE))
                items = definition.initial.get(name, EMPTY)
                for item_key in items.keys():  # noqa: SIM118
                    transaction.put(name, item_key, items.get(item_key))
    _write_schema(transaction, definition.name, _merged(definition, transaction.spaces))


def _upgrade(definition: Definition, transaction: Transaction) -> None:
    before = read_schema(transaction.spaces, definition.name) or NO_SCHEMA

    def run(_: Transaction) -> None:
        # Nested objects come first, so that the upgrade of the outer one can use their commands.
        for path, version in reversed(definition.versions.items()):
            if version > before.versions.get(path, version):
                transaction.draft(path).upgrade(before.versions[path])
                # The upgrade of the outer object may use queries that depend on the version.
                schema = read_schema(transaction.spaces, definition.name) or NO_SCHEMA
                _write_schema(transaction, definition.name, schema._replace(versions=schema.versions | {path: version}))

    _introduce(definition, transaction)
    try:
        transaction.run(run)
        migrated = transaction.scope.migrated_classes
    finally:
        transaction.release()
    _write_schema(
        transaction,
        definition.name,
        _upgraded(definition, transaction.spaces, migrated)._replace(upgraded_at=transaction.revision),
    )
    if errors := compatibility.unreadable(definition, transaction.spaces):
        raise SchemaError(f"it would leave data that this code cannot read: {errors[0].text}")


def _convert(definition: Definition, path: str, key: bytes, marker: bytes) -> Migration:
    """Copy a plain container to a `Table` or `Queue`. It replaces the attribute only in the last step."""
    name, scope = f"{path}.{key.decode()}", definition.codec.scope()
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
            check_numbering(transaction, item_key)
            transaction.put(name, encode_key(item_key), scope.encode(value))

    is_ok = yield Step(f"convert {name}", begin)
    while is_ok and pending:
        is_ok = yield Step(f"convert {name}", copy)
    if is_ok:
        yield Step(f"convert {name}", lambda transaction: transaction.put(path, key, marker))


def _backfill(definition: Definition, spaces: Spaces, classes: list[str]) -> Migration:
    """Store a value for each missing field with a volatile default, in every record with an instance of ``classes``."""
    class_names = [name.encode() for name in Census(classes, definition.versioning(spaces()).defaults).names]
    errors: deque[DecodeError] = deque(maxlen=1)

    def rewrite(name: str, keys: list[bytes], transaction: Transaction) -> None:
        for key in keys:
            old = transaction.space(name).get(key)
            if old is not None and old not in MARKERS and any(class_name in old for class_name in class_names):
                try:
                    value = decode_at(transaction.scope.decode, old, name)
                except DecodeError as error:
                    errors.append(error)
                    continue
                if (new := transaction.scope.encode(value, old)) != old:
                    transaction.put(name, key, new)

    def finish(transaction: Transaction) -> None:
        # The fields then stay unfilled, so that code that can read all records repeats the backfill.
        if errors:
            raise errors[0]
        _introduce(definition, transaction)

    for name in [name for name in spaces() if within(name, definition.name)]:
        keys = spaces().get(name, EMPTY).keys()
        while chunk := [*islice(keys, _CHUNK)]:
            if not (yield Step(f"backfill {name}", partial(rewrite, name, chunk), is_blocking=False)):
                return
    yield Step(f"finish backfill {definition.name}", finish, is_blocking=False)
