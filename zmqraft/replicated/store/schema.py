"""What the running code defines, and what the stored data was written with."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgpack

from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.objects import Replicated
from zmqraft.replicated.store.records import EMPTY, Space

#: `Schema` by the name of a top-level object.
SCHEMAS: Final = "#schemas"


@dataclass(eq=False)
class Definition:
    """One top-level object and its nested objects, as this code defines them."""

    name: str
    #: The classes by path, with each object before those that it contains.
    classes: dict[str, type[Replicated]]
    codec: Codec
    #: The state after ``__init__``.
    initial: dict[str, Space] = field(default_factory=dict)
    #: By path and name of a plain attribute: the last space that had its record, the record, and the read-only value.
    decoded: dict[tuple[str, str], tuple[Space | None, bytes, Any]] = field(default_factory=dict)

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


class Schema(NamedTuple):
    """The stored description of a top-level object."""

    #: The versions of the data, by path.
    versions: dict[str, int]
    #: The paths of the attributes that the ``__init__`` of any code has assigned.
    attributes: list[str]
    #: By class name, the fields and enum members that any code has had.
    fields: dict[str, list[str]]
    #: By class name, the fields with a volatile default that every stored instance is known to have.
    filled_fields: dict[str, list[str]]


def read_schema(spaces: Mapping[str, Space], name: str) -> Schema | None:
    """Return the schema of a top-level object, or None if it is not stored."""
    data = spaces.get(SCHEMAS, EMPTY).get(name.encode())
    return None if data is None else Schema(*msgpack.unpackb(data))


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
