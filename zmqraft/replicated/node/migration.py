"""Adapts the stored data to the leader's code, and finds data that some code would orphan.

A migration is a generator of transactions. The executor runs them one at a time, between the calls of clients. A new
leader starts over from whatever was committed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import msgpack

from zmqraft.errors import DecodeError
from zmqraft.replicated.node import manifests
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.codec import stored_names
from zmqraft.replicated.store.keys import encode_key
from zmqraft.replicated.store.records import EMPTY, MARKERS, NESTED, QUEUE, TABLE, Space, Store, within
from zmqraft.replicated.store.schema import SCHEMAS, Age, Definition, Schema, age_of, read_schema
from zmqraft.replicated.store.transaction import COLLECTIONS, Transaction, decode_at, is_convertible

#: The number of records that one step converts or rewrites.
_CHUNK: Final = 500
_KINDS: Final[dict[bytes | None, str]] = {TABLE: "table", QUEUE: "queue", NESTED: "nested object"}

Spaces = Callable[[], Mapping[str, Space]]


class Step(NamedTuple):
    """A transaction of a migration."""

    name: str
    function: Callable[[Transaction], object]
    #: Whether the commands of the object must wait for this step.
    is_blocking: bool = True
    is_upgrade: bool = False


def migrate(definition: Definition, spaces: Spaces, members: Collection[str]) -> Iterator[Step]:
    """Yield the steps that the data of an object needs. ``spaces`` returns the state after the steps so far."""
    name = definition.name
    schema = read_schema(spaces(), name)
    age = age_of(definition.versions, schema)
    if age is Age.OLDER or (age is Age.NEWER and lagging_members(definition, spaces(), members)):
        return
    unfilled = _unfilled_fields(definition, schema)
    if age is Age.NEWER:
        yield Step(f"{name}.upgrade", partial(_upgrade, definition, unfilled), is_upgrade=True)
    elif schema != _merged(definition, schema, unfilled):
        yield Step(f"{name}.__init__", partial(_introduce, definition, unfilled))
    for path in definition.classes:
        for key, marker in definition.initial.get(path, EMPTY).items():
            if marker in COLLECTIONS and spaces().get(path, EMPTY).get(key) not in MARKERS:
                yield from _convert(definition, path, key, marker)
    if unfilled:
        yield from _backfill(definition, spaces, unfilled)


def lagging_members(definition: Definition, spaces: Mapping[str, Space], members: Collection[str]) -> list[str]:
    """Return the members that keep an object from being upgraded to this code."""
    interfaces = {member_id: manifests.interface_of(spaces, member_id, definition.name) for member_id in members}
    return sorted(key for key, each in interfaces.items() if each is None or each.versions != definition.versions)


def _unfilled_fields(definition: Definition, schema: Schema | None) -> dict[str, frozenset[str]]:
    """Return the fields that stored values may lack, and whose default differs at each read, such as ``uuid4``."""
    if schema is None:
        return {}
    return {
        name: unfilled
        for name, volatile in definition.codec.volatile_fields.items()
        if name in schema.fields and (unfilled := volatile - {*schema.filled_fields.get(name, ())})
    }


def _merged(definition: Definition, schema: Schema | None, unfilled: Mapping[str, Collection[str]]) -> Schema:
    versions, attributes, fields, filled = schema or Schema({}, [], {}, {})
    fields, filled, codec = dict(fields), dict(filled), definition.codec
    for name, names in codec.fields.items():
        fields[name] = sorted({*fields.get(name, ()), *names})
        # Not merged, because this code may create instances without the fields that other code has filled.
        filled[name] = sorted(codec.volatile_fields[name] - {*unfilled.get(name, ())})
    return Schema(definition.versions | versions, sorted({*attributes, *definition.attributes}), fields, filled)


def _write_schema(transaction: Transaction, name: str, schema: Schema) -> None:
    transaction.put(SCHEMAS, name.encode(), msgpack.packb(schema))


def _introduce(definition: Definition, unfilled: Mapping[str, Collection[str]], transaction: Transaction) -> None:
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
    schema = read_schema(transaction.spaces, definition.name)
    _write_schema(transaction, definition.name, _merged(definition, schema, unfilled))


def _upgrade(definition: Definition, unfilled: Mapping[str, Collection[str]], transaction: Transaction) -> None:
    _introduce(definition, unfilled, transaction)
    schema = read_schema(transaction.spaces, definition.name)
    assert schema is not None
    # Nested objects come first, so that the upgrade of the outer one can use their commands.
    for path, version in reversed(definition.versions.items()):
        if version > schema.versions[path]:
            transaction.draft(path).upgrade(schema.versions[path])
    attributes = [path for path in schema.attributes if _record_of(transaction.spaces, path) is not None]
    schema = schema._replace(versions={}, attributes=attributes)
    _write_schema(transaction, definition.name, _merged(definition, schema, unfilled))


def _record_of(spaces: Mapping[str, Space], attribute: str) -> bytes | None:
    path, _, name = attribute.rpartition(".")
    return spaces.get(path, EMPTY).get(name.encode())


def _convert(definition: Definition, path: str, key: bytes, marker: bytes) -> Iterator[Step]:
    """Copy a plain container to a `Table` or `Queue`. It replaces the attribute only in the last step."""
    name, scope = f"{path}.{key.decode()}", definition.codec.scope()
    pending: deque[tuple[Any, Any]] = deque()

    def begin(transaction: Transaction) -> None:
        value = decode_at(scope.decode, transaction.space(path).get(key) or b"", name)
        if not is_convertible(value, marker):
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

    yield Step(f"convert {name}", begin)
    while pending:
        yield Step(f"convert {name}", copy)
    yield Step(f"convert {name}", lambda transaction: transaction.put(path, key, marker))


def _backfill(definition: Definition, spaces: Spaces, fields: Mapping[str, Collection[str]]) -> Iterator[Step]:
    """Store a value for each of the ``fields``, in every record that contains an instance of their classes."""
    class_names = [name.encode() for name in fields]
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
        _introduce(definition, {}, transaction)

    for name in [name for name in spaces() if within(name, definition.name)]:
        keys = spaces().get(name, EMPTY).keys()
        while chunk := [*islice(keys, _CHUNK)]:
            yield Step(f"backfill {name}", partial(rewrite, name, chunk), is_blocking=False)
    yield Step(f"finish backfill {definition.name}", finish, is_blocking=False)


def orphans(catalog: Catalog, store: Store, *, expects_all_objects: bool) -> list[str]:
    """Return the stored objects, attributes, classes and fields that this code lacks, as after a rename."""
    names = [key.decode() for key in store.space(SCHEMAS).keys()]  # noqa: SIM118
    found = [f"object {name}" for name in names if expects_all_objects and name not in catalog.definitions]
    for name, definition in catalog.definitions.items():
        schema = read_schema(store.spaces, name)
        if schema is None or age_of(definition.versions, schema) is not Age.SAME:
            continue
        for path in sorted({*schema.attributes} - {*definition.attributes}):
            if path.rpartition(".")[0] in definition.classes and _record_of(store.spaces, path) is not None:
                found.append(f"attribute {path}")
        for path in definition.attributes:
            old, new = _record_of(store.spaces, path), _record_of(definition.initial, path)
            # Only plain values and collections can stand in for each other.
            if old not in (None, new) and (NESTED in (old, new) or (old in COLLECTIONS and new in COLLECTIONS)):
                found.append(f"{_KINDS.get(old, 'plain value')} {path}")
        for class_name, fields in schema.fields.items():
            known = definition.codec.fields.get(class_name)
            for field in [""] if known is None else sorted({*fields} - {*known}):
                # The schema lists every class that the code could store, but only stored ones matter.
                if _is_stored(store, name, class_name, field):
                    found.append(f"field {class_name}.{field} in {name}" if field else f"class {class_name} in {name}")
    return found


def _is_stored(store: Store, root: str, class_name: str, field: str) -> bool:
    """Return whether an object contains an instance of a class, with a field or enum member unless that is empty."""
    spaces = (space for name, space in store.spaces.items() if within(name, root))
    # Parsing is slow, so it only confirms the records that contain both names.
    class_bytes, field_bytes = class_name.encode(), field.encode()
    records = (data for space in spaces for _, data in space.items() if class_bytes in data and field_bytes in data)
    found = (stored_names(data, class_name) for data in records if data not in MARKERS)
    return any(names is not None and (not field or field in names) for names in found)
