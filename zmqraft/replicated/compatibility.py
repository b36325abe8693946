"""Checks that code can use the stored records: at startup, at the end of an upgrade, and for ``zmqraft check``.

Each top-level object has a `Definition`, which describes the code in this process, and a stored `Schema`, which
describes the code that has written the data. `check_code` only compares those two. The checks here also read the
records, which are grouped into *spaces*: one for each object, `Table` and `Queue`.

Reading all records would be slow. So the checks first use the schema to find the classes that may be affected, and then
search for one record for each set of fields with which those classes are stored. If the code matches the schema, no
class is affected, and no search is needed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from zmqraft.errors import DecodeError, SchemaError
from zmqraft.replicated import manifests
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.codec import Census, Versioning
from zmqraft.replicated.store.codec.layout import ENUM_PREFIX
from zmqraft.replicated.store.records import EMPTY, MARKERS, NESTED, QUEUE, TABLE, Space, Store
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    SCHEMAS,
    Definition,
    Schema,
    check_code,
    read_schema,
    record_of,
    scan_layouts,
    stored_layouts,
)
from zmqraft.replicated.store.transaction import COLLECTIONS, decode_at, label_of

#: An attribute that is not a plain value has a marker as its record. This maps each marker to its name in messages.
_KINDS: Final[dict[bytes | None, str]] = {TABLE: "table", QUEUE: "queue", NESTED: "nested object"}


class Report(NamedTuple):
    """The result of `check`."""

    #: The reasons why the code must not start.
    errors: list[str]
    #: The reasons why the code cannot use an object yet. It must wait for a deploy or for an upgrade of the data.
    warnings: list[str]

    def verify(self) -> None:
        """Raise SchemaError if the code must not start."""
        if self.errors:
            raise SchemaError(
                f"this code does not fit the stored data, so nothing was changed: {'. '.join(self.errors[:5])}"
            )


def check(catalog: Catalog, store: Store) -> Report:
    """Compare the code in ``catalog`` with the data in ``store``."""
    spaces = store.spaces
    names = [key.decode() for key in store.space(SCHEMAS).keys()]  # noqa: SIM118
    lacking = [name for name in names if name not in catalog.definitions]
    added = sorted(catalog.definitions.keys() - names)
    report = Report(errors=[], warnings=[])
    lost = []
    if added:
        # These are the objects that this code lacks, although the code of some member still has them.
        lost = [name for name in lacking if manifests.codes_of(spaces, name)]
    if lost:
        report.errors.append(
            f"it adds the object {added[0]} and lacks {lost[0]}, which looks like a rename. To keep the data, pass "
            f"{{{lost[0]!r}: ...}} as the objects. Otherwise, add and remove them in separate deploys, members first"
        )
    for name, definition in catalog.definitions.items():
        if (schema := read_schema(spaces, name)) is not None:
            _check_object(definition, schema, spaces, report)
    return report


def _check_object(definition: Definition, schema: Schema, spaces: Mapping[str, Space], report: Report) -> None:
    """Compare the code of one object with its stored data, and add the findings to a report."""
    try:
        check_code(schema, definition.name, definition.code, "this process")
    except SchemaError as error:
        if definition.version == schema.version:
            report.errors.append(str(error))
        else:
            report.warnings.append(str(error))
    if definition.version < schema.version:
        return
    is_upgrade = definition.version > schema.version
    # An attribute can never change to or from a nested object. It can change between a plain value and a collection.
    # A change from one kind of collection to the other needs an upgrade.
    for path, old, new in _changed_kinds(definition, spaces):
        if NESTED in (old, new):
            report.errors.append(f"{_describe_change(path, old, new)}; give the new attribute another name")
        elif old in COLLECTIONS and new in COLLECTIONS and not is_upgrade:
            report.errors.append(f"{_describe_change(path, old, new)}; raise `version`, and convert it in upgrade()")
    if is_upgrade:
        report.errors.extend(_hidden_attributes(definition, spaces))
    else:
        report.errors.extend(_renamed_classes(definition, schema, spaces))


def leftovers(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> Iterator[str]:
    """Describe the data that an upgrade has failed to convert. ``schema`` is still that of the old version.

    An upgrade must not leave attributes or fields that the new code lacks. Later code that defines the same names would
    mistake the old values for data of the new version.
    """
    codec = definition.codec
    for path in _orphaned_attributes(definition, schema):
        if (record := record_of(spaces, path)) is not None:
            remedy = "keep it in __init__ to convert it" if record == NESTED else "move its data"
            yield f"it would leave the attribute {path}, which this code lacks; `del` it, or first {remedy}"
    for path, old, new in _changed_kinds(definition, spaces):
        if new in MARKERS:
            yield f"{_describe_change(path, old, new)}; convert it"
    lacking = definition.lacking_fields(schema)
    census = Census(schema.fields, schema.defaults, codec.fields)
    for label, data in _samples(definition, spaces, census):
        try:
            decode_at(codec.scope(Versioning(schema.defaults)).decode, data, label)
        except DecodeError as error:
            yield f"it would leave unconverted data ({error}); a KeyValue or JobQueue has migrate() for that"
        # Every stored instance must have exactly the new fields. An instance that was stored without a removed field
        # implicitly has the default value of that field, which may have to be converted, too.
        for cls in sorted(lacking.keys() & codec.shapes.keys()):
            new_fields = frozenset(codec.fields[cls])
            stored_field_sets = census.found.get(cls, set())
            if any(fields != new_fields for fields in stored_field_sets):
                yield (
                    f"it would leave a {cls} in {label} with the field {min(lacking[cls])}, which this code lacks; "
                    "read or drop it with unknown_fields(), with migrate() for those in a JobQueue or KeyValue, "
                    "and timer_arguments() for those in a timer"
                )


def _samples(definition: Definition, spaces: Mapping[str, Space], census: Census) -> Iterator[tuple[str, bytes]]:
    """Add an object's records and timers to a `Census`, which collects the sets of fields that each class has.

    Yield a label and the encoded value for each record or timer that adds something new to the census.
    """
    for name, key, data in scan_layouts(spaces, definition.name, census):
        yield label_of(*_place(definition, name, key)), data
    for _, timer in timers.timers_of(spaces, definition.name):
        path, _, command = timer.name.rpartition(".")
        # Skip the timers of a command that the code lacks. An upgrade cannot convert them, and they do no harm, because
        # they wait without being decoded.
        has_command = hasattr(definition.classes.get(path), command)
        if not has_command or not census.pattern.search(timer.arguments):
            continue
        is_new = census.add(timer.arguments)
        if is_new:
            yield f"a timer for {timer.name}", timer.arguments


def _changed_kinds(definition: Definition, spaces: Mapping[str, Space]) -> Iterator[tuple[str, bytes, bytes | None]]:
    """Find the attributes whose kind (plain value, table, queue or nested object) differs between data and code.

    Yield the path of each attribute, its stored record, and the record of the value that ``__init__`` assigns.
    """
    for path in definition.attributes:
        old = record_of(spaces, path)
        new = record_of(definition.initial, path)
        if old is not None and _KINDS.get(old) != _KINDS.get(new):
            yield path, old, new


def _describe_change(path: str, old: bytes, new: bytes | None) -> str:
    return f"{path} is stored as a {_KINDS.get(old, 'plain value')}, not as a {_KINDS.get(new, 'plain value')}"


def _renamed_classes(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> Iterator[str]:
    """Describe each stored class that the code seems to have renamed. Its instances could not be read anymore."""
    own = definition.codec.names.keys()
    added = sorted(own - schema.fields.keys())
    if not added:
        return
    deployed: set[str] = set()
    for code in manifests.codes_of(spaces, definition.name):
        deployed.update(code.names)
    # These are the classes that this code lacks, although the code of some member still has them.
    lost = deployed.intersection(schema.fields).difference(own)
    layouts = stored_layouts(spaces, definition.name, lost)
    for stored_name in sorted(lost.intersection(layouts)):
        name = stored_name.removeprefix(ENUM_PREFIX)
        yield (
            f"it adds the class {added[0].removeprefix(ENUM_PREFIX)} and lacks the stored class {name}, which "
            f"looks like a rename; keep that class, or write `__zmqraft_name__ = {name!r}` in its replacement"
        )


def undecodable(definition: Definition, spaces: Mapping[str, Space]) -> Iterator[str]:
    """Decode every record of an object, and yield the error messages.

    This also finds problems that the schema cannot reveal, such as a time zone that this process does not know.
    """
    versioning = definition.versioning(spaces)
    schema = read_schema(spaces, definition.name) or NO_SCHEMA
    for name, space in _reachable(definition, schema, spaces).items():
        for key, data in space.items():
            try:
                if data not in MARKERS:
                    decode = definition.codec.scope(versioning).decode
                    decode_at(decode, data, *_place(definition, name, key))
            except DecodeError as error:
                yield str(error)


def _place(definition: Definition, name: str, key: bytes) -> tuple[str, bytes | None]:
    """Return where a record is, for an error message: the path of an attribute, or a collection and a key."""
    if name in definition.classes:
        return f"{name}.{key.decode()}", None
    return name, key


def _reachable(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> dict[str, Space]:
    """Return the spaces of an object, without the attributes that the code lacks. The code never reads those."""
    reachable = {}
    for name, space in spaces.items():
        parent, _, _ = name.rpartition(".")
        is_object = name in definition.classes
        is_collection = parent in definition.classes and record_of(spaces, name) in COLLECTIONS
        if is_object or is_collection:
            reachable[name] = space
    for orphan in _orphaned_attributes(definition, schema):
        path, _, name = orphan.rpartition(".")
        reachable.pop(orphan, None)
        if path in reachable:
            # Writing None returns a copy of the space without the record.
            reachable[path] = reachable[path].write(name.encode(), None)
    return reachable


def _hidden_attributes(definition: Definition, spaces: Mapping[str, Space]) -> Iterator[str]:
    """Describe each stored attribute that an upgrade could not read, because a class attribute has the same name."""
    for path, cls in definition.classes.items():
        is_stored = path == definition.name or record_of(spaces, path) == NESTED
        if not is_stored:
            continue
        for name in map(bytes.decode, spaces.get(path, EMPTY).keys()):
            if hasattr(cls, name):
                text = f"upgrade() cannot read the stored {path}.{name}, because the class defines that name"
                yield f"{text}; leave at most an annotation there until the next deploy"


def _orphaned_attributes(definition: Definition, schema: Schema) -> list[str]:
    """Return the paths of the attributes that the schema has and the code lacks."""
    return sorted(set(schema.attributes) - set(definition.attributes))


def orphans(catalog: Catalog, store: Store) -> Iterator[str]:
    """Describe the stored objects, attributes, classes, fields and enum members that the code lacks.

    Each text begins with its kind. ``zmqraft doctor`` compares the texts of all members, so they must not change
    between versions. A class counts even if it occurs only in fields that the code lacks. Ruling that out would take a
    parse of every record, during which the process could make no calls.
    """
    for name in map(bytes.decode, store.space(SCHEMAS).keys()):
        if (definition := catalog.definitions.get(name)) is None:
            yield f"object {name}"
        elif (schema := read_schema(store.spaces, name)) and schema.version == definition.version:
            yield from _orphans(definition, schema, store.spaces)


def _orphans(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> Iterator[str]:
    for path in _orphaned_attributes(definition, schema):
        parent, _, _ = path.rpartition(".")
        if parent in definition.classes and record_of(spaces, path) is not None:
            yield f"attribute {path}"
    # The schema lists every class that could have been stored. Report only the classes that occur in a record.
    lacking = definition.lacking_fields(schema)
    if not lacking:
        return
    layouts = stored_layouts(_reachable(definition, schema, spaces), definition.name, lacking)
    for name in sorted(lacking.keys() & layouts.keys()):
        label = name.removeprefix(ENUM_PREFIX)
        if name not in definition.codec.fields:
            yield f"class {label} in {definition.name}"
        else:
            kind = "enum member" if name.startswith(ENUM_PREFIX) else "field"
            stored_fields = {field for layout in layouts[name] for field in layout}
            for field in sorted(lacking[name].intersection(stored_fields)):
                yield f"{kind} {label}.{field} in {definition.name}"
