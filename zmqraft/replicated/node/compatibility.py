"""Compares code with the stored data, at startup and for ``zmqraft check``.

The schema says which classes may be affected, a search finds a record for each way in which they are stored, and
decoding those records shows what is certain to fail. So code that equals the schema reads no record.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from zmqraft.errors import DecodeError, SchemaError
from zmqraft.replicated.store import tree
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.codec import Census
from zmqraft.replicated.store.codec.layout import ENUM_PREFIX
from zmqraft.replicated.store.keys import decode_key, encode_label
from zmqraft.replicated.store.records import EMPTY, MARKERS, NESTED, QUEUE, TABLE, Space, Store
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    SCHEMAS,
    Age,
    Definition,
    Schema,
    age_of,
    read_schema,
    record_of,
    scan_layouts,
    stored_layouts,
)
from zmqraft.replicated.store.transaction import COLLECTIONS, decode_at

_KINDS: Final[dict[bytes | None, str]] = {TABLE: "table", QUEUE: "queue", NESTED: "nested object"}


class Problem(NamedTuple):
    """Something that is certain to fail."""

    text: str
    #: Whether the cause is a name that no earlier code had. Otherwise, this may be a rollback, which must still start.
    is_new: bool


class Report(NamedTuple):
    """The result of `check`."""

    errors: list[Problem]
    #: What fails only until a migration has run.
    warnings: list[str]
    #: The stored objects, attributes, classes and fields that the code lacks, as after a rename.
    orphans: list[str]

    def verify(self) -> None:
        """Raise SchemaError if the code must not start."""
        if texts := [each.text for each in self.errors if each.is_new]:
            raise SchemaError(
                f"this code does not fit the stored data, so nothing was changed: {'. '.join(texts[:5])}. Fix the "
                "code, or raise `version` and convert the data in upgrade()"
            )


def check(catalog: Catalog, store: Store, *, expects_all_objects: bool) -> Report:
    """Compare code with the data."""
    names = [key.decode() for key in store.space(SCHEMAS).keys()]  # noqa: SIM118
    lacking = [name for name in names if expects_all_objects and name not in catalog.definitions]
    report = Report([], [], [f"object {name}" for name in lacking])
    for name, definition in catalog.definitions.items():
        if (schema := read_schema(store.spaces, name)) is None:
            continue
        try:
            problems = unreadable(definition, store.spaces)
        except SchemaError as error:
            report.errors.append(Problem(str(error), False))
            continue
        report.warnings.extend(_unfilled(definition, schema, store.spaces))
        if age_of(definition.versions, schema) is Age.SAME:
            report.errors.extend(problems)
            _check_renumbered(definition, store.spaces, report)
            report.orphans.extend(_orphans(definition, schema, store.spaces))
        else:
            report.errors.extend(_unraised_versions(definition, schema))
            report.errors.extend(_hidden_attributes(definition, store.spaces))
            report.warnings.extend(f"until the upgrade has committed, this code {each.text}" for each in problems)
    return report


def unreadable(definition: Definition, spaces: Mapping[str, Space]) -> list[Problem]:
    """Return an example of each kind of record that the code cannot decode. Raises SchemaError if it is outdated."""
    versioning, codec = definition.versioning(spaces), definition.codec
    schema = read_schema(spaces, definition.name) or NO_SCHEMA
    lacking, unfilled = definition.lacking_fields(schema), definition.unfilled_fields(schema)
    added = {name: {*names}.difference(schema.fields.get(name, ())) for name, names in codec.fields.items()}
    has_new_class = not codec.fields.keys() <= schema.fields.keys()

    def is_new(name: str, layout: frozenset[str]) -> bool:
        """Return whether there is a new required field, or what looks like a renamed class or enum member."""
        if name not in codec.fields:
            return has_new_class
        if name not in codec.shapes:
            return bool(added[name] and layout.difference(codec.fields[name]))
        return any(
            codec.shapes[name].defaults[each] is None for each in (added[name] & unfilled.get(name, set())) - layout
        )

    names = [*unfilled, *(name for name in lacking if name not in codec.shapes)]
    problems: dict[str, Problem] = {}
    new_census = partial(Census, names, schema.defaults, codec.fields)
    for name, key, data in (
        scan_layouts(_reachable(definition, schema, spaces), definition.name, new_census()) if names else ()
    ):
        try:
            decode_at(codec.scope(versioning).decode, data, *_place(definition, name, key))
        except DecodeError as error:
            (census := new_census()).add(data)
            found = [is_new(cls, layout) for cls, layouts in census.found.items() if cls in names for layout in layouts]
            if found and not problems.get(cause := str(error).rpartition(" a value: ")[2], Problem("", False)).is_new:
                problems[cause] = Problem(str(error), any(found))
    return [*problems.values(), *_unreadable_keys(definition, schema, spaces)]


def _unreadable_keys(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> Iterator[Problem]:
    """Find keys with enum members that the code lacks. Lookups would miss those of a renamed or renumbered one."""
    members = definition.codec.key_members
    # Unlike the labels, these include aliases and flags.
    enums = {cls: each for cls, each in definition.codec.fields.items() if cls.startswith(ENUM_PREFIX)}
    names = {f"{cls.removeprefix(ENUM_PREFIX)}.{name}" for cls, each in enums.items() for name in each}
    has_new_member = not members.keys() <= schema.key_members.keys()
    for label in sorted(schema.key_members.keys() - members.keys()):
        text = encode_label(label)
        for name, space in _reachable(definition, schema, spaces).items():
            leaves = (leaf for leaf in tree.leaves(space.records) if text in leaf)
            try:
                for key in (key for leaf in leaves for key, _ in space._replace(records=leaf).items() if text in key):
                    decode_key(key, members)
            except DecodeError as error:
                yield Problem(f"cannot read {name}: {error}", has_new_member or label.partition("=")[0] in names)


def _check_renumbered(definition: Definition, spaces: Mapping[str, Space], report: Report) -> None:
    """Only the initial items of a table prove that the code uses an enum in keys."""
    tables = [space for name, space in definition.initial.items() if record_of(definition.initial, name) == TABLE]
    for new, old in definition.versioning(spaces).renumbered.items() if tables else ():
        text = f"{old} has become {new}, so it cannot be in a table key of {definition.name} until an upgrade"
        label = encode_label(new)
        if any(label in key for table in tables for key, _ in table.items()):
            report.errors.append(Problem(text, True))
        else:
            report.warnings.append(f"{text}; if the code uses it in one, raise `version`")


def undecodable(definition: Definition, spaces: Mapping[str, Space]) -> Iterator[str]:
    """Decode every record, and yield the errors. This also finds what the schema cannot show, such as a time zone."""
    versioning, schema = definition.versioning(spaces), read_schema(spaces, definition.name) or NO_SCHEMA
    for name, space in _reachable(definition, schema, spaces).items():
        for key, data in space.items():
            try:
                if data not in MARKERS:
                    decode_at(definition.codec.scope(versioning).decode, data, *_place(definition, name, key))
            except DecodeError as error:
                yield str(error)


def _place(definition: Definition, name: str, key: bytes) -> tuple[str, bytes | None]:
    return (f"{name}.{key.decode()}", None) if name in definition.classes else (name, key)


def _reachable(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> dict[str, Space]:
    """Return the spaces without the attributes that the code lacks, which nothing reads."""
    reachable = {
        name: space
        for name, space in spaces.items()
        if name in definition.classes
        or (name.rpartition(".")[0] in definition.classes and record_of(spaces, name) in COLLECTIONS)
    }
    for orphan in _orphaned_attributes(definition, schema):
        path, _, name = orphan.rpartition(".")
        reachable.pop(orphan, None)
        if path in reachable:
            reachable[path] = reachable[path].write(name.encode(), None)
    return reachable


def _unfilled(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> Iterator[str]:
    shapes, unfilled = definition.codec.shapes, definition.unfilled_fields(schema)
    volatile = {name: names for name in unfilled if (names := unfilled[name] & shapes[name].volatile_names)}
    for name, layouts in stored_layouts(spaces, definition.name, volatile).items():
        for field in sorted({each for layout in layouts for each in volatile.get(name, set()) - layout}):
            yield (
                f"reading a stored {name} outside a command fails until a leader with this code has stored a value for "
                f"the new field {field}; to avoid that, give it a constant default instead of a factory"
            )


def _unraised_versions(definition: Definition, schema: Schema) -> Iterator[Problem]:
    """A client knows only the version of the class that it calls, although its arguments may reach nested objects."""
    raised = {path for path, version in definition.versions.items() if version > schema.versions.get(path, version)}
    for path in sorted(raised):
        if (outer := path.rpartition(".")[0]) and outer not in raised:
            yield Problem(f"the version of {path} was raised, so that of {outer} must be raised, too", True)


def _hidden_attributes(definition: Definition, spaces: Mapping[str, Space]) -> Iterator[Problem]:
    for path, cls in definition.classes.items():
        for name in map(bytes.decode, spaces.get(path, EMPTY).keys()):
            if hasattr(cls, name):
                text = f"upgrade() cannot read the stored {path}.{name}, because the class defines that name"
                yield Problem(f"{text}; leave at most an annotation there until the next deploy", True)


def _orphaned_attributes(definition: Definition, schema: Schema) -> list[str]:
    return sorted({*schema.attributes} - {*definition.attributes})


def _orphans(definition: Definition, schema: Schema, spaces: Mapping[str, Space]) -> Iterator[str]:
    for path in _orphaned_attributes(definition, schema):
        if path.rpartition(".")[0] in definition.classes and record_of(spaces, path) is not None:
            yield f"attribute {path}"
    for path in definition.attributes:
        old, new = record_of(spaces, path), record_of(definition.initial, path)
        # Only plain values and collections can stand in for each other.
        if old not in (None, new) and (NESTED in (old, new) or (old in COLLECTIONS and new in COLLECTIONS)):
            yield f"{_KINDS.get(old, 'plain value')} {path}"
    # The schema lists every class that the code could store, but only stored ones matter.
    lacking = definition.lacking_fields(schema)
    layouts = stored_layouts(spaces, definition.name, lacking)
    for name in sorted(lacking.keys() & layouts.keys()):
        label = name.removeprefix(ENUM_PREFIX)
        if name not in definition.codec.fields:
            yield f"class {label} in {definition.name}"
        else:
            for field in sorted(lacking[name].intersection(frozenset[str]().union(*layouts[name]))):
                yield f"field {label}.{field} in {definition.name}"
