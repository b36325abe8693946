"""What the running code defines, and what the stored data was written with."""

from __future__ import annotations

import enum
import functools
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgpack

from zmqraft._msgpack import unpack_untrusted
from zmqraft.errors import SchemaError
from zmqraft.replicated.store import tree
from zmqraft.replicated.store.codec import Census, Codec, Versioning
from zmqraft.replicated.store.keys import decode_key, enum_values, lookup_key
from zmqraft.replicated.store.objects import Replicated
from zmqraft.replicated.store.records import EMPTY, MARKERS, Space, within

#: `Schema` by the name of a top-level object.
SCHEMAS: Final = "#schemas"
#: The number of different callers whose `Versioning` is cached.
_CALLER_COUNT_MAX: Final = 256


@dataclass(eq=False)
class Definition:
    """One top-level object and its nested objects, as this code defines them."""

    name: str
    #: The classes by path, with each object before those that it contains.
    classes: dict[str, type[Replicated]]
    codec: Codec
    #: The state after ``__init__``.
    initial: dict[str, Space] = field(default_factory=dict)
    # The space of the schemas, and the results of `versioning` for it.
    _cache: tuple[Space | None, dict[tuple[bytes, bool], Versioning]] = (None, {})

    @property
    def versions(self) -> dict[str, int]:
        """The versions of the classes, by path."""
        return {path: cls.version for path, cls in self.classes.items()}

    @property
    def attributes(self) -> list[str]:
        """The paths of the attributes that ``__init__`` assigns."""
        keys = {path: self.initial.get(path, EMPTY).keys() for path in self.classes}
        return [f"{path}.{key.decode()}" for path in keys for key in keys[path]]

    def initial_record(self, path: str, key: bytes) -> bytes | None:
        """Return the initial record of an attribute, or None if ``__init__`` does not assign it."""
        return self.initial.get(path, EMPTY).get(key)

    def lacking_fields(self, schema: Schema) -> dict[str, set[str]]:
        """Return the classes of a schema that this code lacks, or lacks some fields or enum members of, and those."""
        own = self.codec.fields
        lacking = {name: {*names}.difference(own.get(name, ())) for name, names in schema.fields.items()}
        return {name: names for name, names in lacking.items() if names or name not in own}

    def unfilled_fields(self, schema: Schema) -> dict[str, set[str]]:
        """Return the fields that stored instances may lack, and that are required or have a volatile default."""
        sources = (self.codec.defaults, schema.defaults, schema.filled_fields)
        return {
            name: unfilled
            for name, shape in self.codec.shapes.items()
            if (unfilled := {*shape.names}.difference(*[source.get(name, ()) for source in sources]))
        }

    def is_outdated(self, spaces: Mapping[str, Space]) -> bool:
        """Return whether the data has a higher version than this code."""
        try:
            self.versioning(spaces)
        except SchemaError:
            return True
        return False

    def versioning(self, spaces: Mapping[str, Space], caller: bytes = b"", *, is_query: bool = False) -> Versioning:
        """Return how this code, and that of a ``caller`` as `describe_caller` encodes it, relate to the schema.

        Raises:
            SchemaError: One of them is older than the data, so it could misread or miswrite any value.
        """
        space, cache = self._cache
        if space is not spaces.get(SCHEMAS, EMPTY) or len(cache) > _CALLER_COUNT_MAX:
            self._cache = _, cache = spaces.get(SCHEMAS, EMPTY), {}
        if (versioning := cache.get((caller, is_query))) is None:
            schema, shapes = read_schema(spaces, self.name) or NO_SCHEMA, self.codec.shapes
            versions, fields = decode_caller(caller)
            check_versions(self.versions, schema.versions, "this process")
            check_versions(versions, schema.versions, "the caller")
            # Even code that lacks a member must find its keys by their plain values, instead of adding a second item.
            enum_values.update([decode_key(data) for data in schema.key_members.values() if data])
            is_behind = not self.lacking_fields(schema).keys().isdisjoint(shapes)
            is_ahead = any(shapes[name].stored_names.keys() - fields[name] for name in fields.keys() & shapes.keys())
            versioning = cache[caller, is_query] = Versioning(
                schema.defaults,
                schema.retired_fields,
                schema.fields,
                fields,
                self._renumbered(schema),
                is_mixed=is_behind or is_ahead,
                is_caller_newer=any(each > schema.versions.get(path, each) for path, each in versions.items()),
                is_query=is_query,
            )
        return versioning

    def _renumbered(self, schema: Schema) -> dict[str, str]:
        first = {label.partition("=")[0]: label for label in reversed(schema.key_members)}
        own = self.codec.key_members
        moved = {new: old for new in own if (old := first.get(new.partition("=")[0], new)) != new}
        # A new member that takes over one of their old values would find their items.
        freed = {(type(own[new]), schema.key_members[old]): old for new, old in moved.items()}
        slots = {new: (type(member), lookup_key(member)) for new, member in own.items()} if moved else {}
        return {new: freed[slot] for new, slot in slots.items() if slot in freed} | moved


class Schema(NamedTuple):
    """The stored description of a top-level object. Its dicts are by the stored name of a class, and never modified."""

    #: The versions of the data, by path.
    versions: dict[str, int]
    #: The paths of the attributes that the ``__init__`` of any code has assigned.
    attributes: list[str]
    #: The fields and enum members that any code has had. An upgrade forgets those that are gone from code and data.
    fields: dict[str, list[str]]
    #: The first default of each field. An instance that was stored without the field has this value forever.
    defaults: dict[str, dict[str, bytes]]
    #: The fields without such a default that every stored instance is known to have.
    filled_fields: dict[str, list[str]]
    #: The fields that upgrades have removed from the code.
    retired_fields: dict[str, list[str]]
    #: The revision of the last upgrade, or 0.
    upgraded_at: int = 0
    #: The `Codec.key_members` that any code has had, by label, each with the encoded str or int that it equals, if any.
    #: Of several labels for one member, keys may only use the first. An upgrade moves those of its code to the front.
    key_members: dict[str, bytes | None] = {}  # noqa: RUF012


NO_SCHEMA: Final = Schema({}, [], {}, {}, {}, {})


def read_schema(spaces: Mapping[str, Space], name: str) -> Schema | None:
    """Return the schema of a top-level object, or None if it is not stored."""
    data = spaces.get(SCHEMAS, EMPTY).get(name.encode())
    return None if data is None else _decode_schema(data)


@functools.lru_cache(maxsize=64)
def _decode_schema(data: bytes) -> Schema:
    return Schema(*msgpack.unpackb(data))


def record_of(spaces: Mapping[str, Space], attribute: str) -> bytes | None:
    """Return the record of the attribute with a path, if any."""
    path, _, name = attribute.rpartition(".")
    return spaces.get(path, EMPTY).get(name.encode())


def check_versions(code: Mapping[str, int], data: Mapping[str, int], who: str) -> None:
    """Raise SchemaError if some code is older than the data. Both are versions by path."""
    for path, version in code.items():
        if version < data.get(path, version):
            raise SchemaError(
                f"the data of {path} was upgraded to version {data[path]}, but {who} has version {version}; deploy the "
                "new code there"
            )


def describe_caller(versions: Mapping[str, int], codec: Codec) -> bytes:
    """Encode what the leader must know about a caller's code: versions by path, and fields as in `Versioning`."""
    shapes = [shape for shape in codec.shapes.values() if not (shape.can_carry or shape.name.startswith("zmqraft."))]
    fields = {shape.name: [*shape.stored_names] for shape in shapes}
    return bytes(msgpack.packb((versions, fields))) if versions or fields else b""


@functools.lru_cache(maxsize=64)
def decode_caller(caller: bytes) -> tuple[dict[str, int], dict[str, tuple[str, ...]]]:
    """Decode the result of `describe_caller`. Raises ValueError if it is malformed."""
    match unpack_untrusted(caller, use_list=False) if caller else ({}, {}):
        case dict(versions), dict(fields) if all(type(each) is int for each in versions.values()):
            if all(type(names) is tuple and {*map(type, names)} <= {str} for names in fields.values()):
                return versions, fields
    raise ValueError("invalid description of the caller")


def scan_layouts(spaces: Mapping[str, Space], root: str, census: Census) -> Iterator[tuple[str, bytes, bytes]]:
    """Add an object's records to a census. Yield the space, key and record of each one that shows something new."""
    for name, space in spaces.items():
        for leaf in tree.leaves(space.records) if within(name, root) else ():
            for key, data in space._replace(records=leaf).items() if census.pattern.search(leaf) else ():
                if data not in MARKERS and census.pattern.search(data) and census.add(data):
                    yield name, key, data


def stored_layouts(spaces: Mapping[str, Space], root: str, names: Collection[str]) -> dict[str, set[frozenset[str]]]:
    """Return the `Census.found` of an object, for the classes with some names."""
    census = Census(names, (read_schema(spaces, root) or NO_SCHEMA).defaults)
    for _ in scan_layouts(spaces, root, census) if names else ():
        pass
    return census.found


def stored_version(spaces: Mapping[str, Space], path: str) -> int | None:
    """Return the version of an object's data, or None if it is not stored."""
    schema = read_schema(spaces, path.partition(".")[0])
    return None if schema is None else schema.versions.get(path)


class Age(enum.Enum):
    """How the version of some code relates to that of the data."""

    OLDER = enum.auto()
    SAME = enum.auto()
    NEWER = enum.auto()


def age_of(versions: Mapping[str, int], schema: Schema | None) -> Age:
    """Compare the versions of some code with those of the data."""
    stored = {} if schema is None else schema.versions
    differences = [version - stored.get(path, version) for path, version in versions.items()]
    return Age.OLDER if min(differences) < 0 else Age.NEWER if max(differences) > 0 else Age.SAME
