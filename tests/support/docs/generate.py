"""Writes the tables of the settings, limits, metrics and status fields: ``python -m tests.support.docs.generate``.

A page marks the place of a table with ``<!-- table: NAME -->`` and ``<!-- end -->``. Its other text is written by hand.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from types import UnionType
from typing import Any, get_args, get_origin

from zmqraft.config import settings
from zmqraft.config.validation import _section_of, camel_case
from zmqraft.protocol.status import ObjectsStatus, PeerStatus
from zmqraft.protocol.status.fields import COUNTER, Field, Metric, Record
from zmqraft.protocol.status.peer import Histogram
from zmqraft.replicated import messages
from zmqraft.replicated.leader import invoker, leadership
from zmqraft.replicated.store import kernel, keys, transaction
from zmqraft.replicated.store.codec import kinds, layout
from zmqraft.server.monitor.metrics import INFO, UP

COMMAND = "python -m tests.support.docs.generate"
DOCS = Path(__file__).parents[3] / "docs"
PLACE = re.compile(r"<!-- table: (.+?) -->\n.*?<!-- end -->", re.DOTALL)

SIZE_UNITS = {"MiB": 1024 * 1024, "KiB": 1024, "bytes": 1}
TIME_UNITS = {"h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1}
JSON_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string", Histogram: "histogram"}

Row = Sequence[str]


def table(header: Row, rows: Iterable[Row]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def in_units(value: int, units: dict[str, int]) -> str:
    """Write a value in the largest unit that divides it."""
    unit = next(unit for unit, factor in units.items() if value % factor == 0)
    return f"{value // units[unit]:,} {unit}"


def size(value: int) -> str:
    return in_units(value, SIZE_UNITS)


# --- settings.md ---


def settings_tables() -> dict[str, str]:
    """Return a table of the top-level settings, one of the keys of a peer's address, and one for each section."""
    header = ("setting", "default", "description")
    tables = {
        "top level": table(header, setting_rows(settings.Settings)),
        "address": table(header, setting_rows(settings.PeerAddress)),
    }
    for name, section in sections(settings.Settings).items():
        tables[name] = table(header, nested_setting_rows(section))
    return tables


def sections(section: Any) -> dict[str, Any]:
    """Return the classes of the sections in a section, by field name."""
    return {field.name: nested for field in dataclasses.fields(section) if (nested := _section_of(field))}


def nested_setting_rows(section: Any) -> Iterator[Row]:
    yield from setting_rows(section)
    for nested in sections(section).values():
        yield from nested_setting_rows(nested)


def setting_rows(section: Any) -> Iterator[Row]:
    descriptions = attribute_docs(section)
    for field in dataclasses.fields(section):
        description = to_markdown(descriptions[field.name], section)
        if field.name == "router_bind":
            yield "`router.bind`", default_of(field), f"{description} In Python, its name is `{field.name}`."
        elif not _section_of(field) and "internal" not in field.metadata:
            yield f"`{file_name(section, field.name)}`", default_of(field), description


def attribute_docs(section: type) -> dict[str, str]:
    """Return the items under "Attributes:" in the docstring of a class."""
    block = (inspect.getdoc(section) or "").partition("\nAttributes:\n")[2].partition("\n\n")[0]
    unwrapped = re.sub(r"\n {8}", " ", block)
    return dict(re.findall(r"^ {4}(\w+): (.+)", unwrapped, re.MULTILINE))


def to_markdown(text: str, section: Any) -> str:
    """Convert a description in the docstring of ``section``. Settings get their names in the configuration file."""

    def code(match: re.Match[str]) -> str:
        owner_name, _, name = match[1].rpartition(".")
        owner = getattr(settings, owner_name, None) if owner_name else section
        if name not in getattr(owner, "__dataclass_fields__", ()):
            return f"`{match[1]}`"
        return f"`{camel_case(name) if owner is section else file_name(owner, name)}`"

    def link(match: re.Match[str]) -> str:
        page, heading = match.groups()
        if heading is None:
            return f"[{Path(page).stem.capitalize()}]({page})"
        return f"[{heading}]({page}#{heading.lower().replace(' ', '-')})"

    text = re.sub(r"`+(?:~?zmqraft\.)?([^`]+)`+", code, text)
    text = re.sub(r'docs/([\w-]+\.md)(?:, "([^"]+)")?', link, text)
    return re.sub(r"\bNone\b", "`null`", text)


def file_name(section: Any, name: str) -> str:
    return f"{section._PREFIX}{camel_case(name)}"


def default_of(field: dataclasses.Field[Any]) -> str:
    """Return the default as a configuration file would give it. A large number is followed by a readable form."""
    value: Any = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    if value is dataclasses.MISSING:
        return "required"
    if "duration" in field.metadata:
        milliseconds = round(value * 1000)
        return f"`{milliseconds}`" + (f" ({in_units(milliseconds, TIME_UNITS)})" if milliseconds >= 1000 else "")
    if isinstance(value, int) and {"size", "bytes"} & set(field.name.split("_")):
        return f"`{value}` ({size(value)})"
    return f"`{json.dumps(value.decode() if isinstance(value, bytes) else value)}`"


# --- limits.md ---


def limits_tables() -> dict[str, str]:
    digits = kinds._DECIMAL_DIGITS_MAX
    per_key = f"{leadership.PENDING_COUNT_MAX:,} per client's encryption key"
    limits = {
        "arguments of a command": size(kernel.SIZE_MAX),
        "arguments of a query": size(messages.QUERY_SIZE_MAX),
        "a plain attribute, an item, or a result": size(kernel.SIZE_MAX),
        "all writes of a command, including its result": (
            f"{size(kernel.SIZE_MAX)}; deletions count, so clear a huge table in several commands"
        ),
        "estimated memory of what a transaction reads and writes": (
            f"{size(transaction.MEMORY_MAX)}; "
            f"for an upgrade, {invoker._UPGRADE_MEMORY_FACTOR} times `upgrade_size` if that is more"
        ),
        "a table key": size(keys.KEY_BYTES_MAX),
        "nesting of a value": f"{layout.DEPTH_MAX} levels",
        "items in a value, at all levels": (
            f"{layout.ITEMS_MAX:,}; a key counts, too, and so does the class of an instance"
        ),
        "containers and instances in a value": (
            f"{layout.CONTAINERS_MAX:,}; a `Decimal`, `UUID`, date, time or enum member is an instance"
        ),
        "keys of one dict or set": f"{layout.KEYS_MAX:,}; a `Table` has no such limit",
        "an integer": f"{8 * layout.INT_SIZE_MAX:,} bits, including the sign",
        "a `Decimal`": f"{digits:,} characters, and a magnitude from `1e-{digits}` to below `1e{digits + 1}`",
        "a path": f"{kinds._PATH_LENGTH_MAX:,} characters",
        "a URL": f"{kinds._URL_LENGTH_MAX:,} characters",
        "open watches, together with observers and pending reads of tables": (
            f"{per_key}, and twice that in total; without keys, all clients count as one"
        ),
        "calls that wait for a queue": f"{per_key}, each for up to {messages.CALLS_MAX} queues",
        "elements in a bound or prefix of table keys": str(keys._BOUND_ELEMENTS_MAX),
    }
    return {"fixed": table(("limit", "value"), limits.items())}


# --- metrics.md and status.md ---


@dataclasses.dataclass
class StatusField:
    """A field at any depth of the status."""

    path: str
    field: Field
    #: The labels that the dicts around the field give to its metric.
    labels: Sequence[str]


def status_fields(record: type[Record], prefix: str = "", labels: Sequence[str] = ()) -> Iterator[StatusField]:
    """Yield the fields of a record at all depths, except those inside histograms and inside ``objects``."""
    for field in record.fields.values():
        path = prefix + field.key
        yield StatusField(path, field, labels)
        nested = field.record_type
        if nested is not None and nested not in (Histogram, ObjectsStatus):
            step = {dict: ".*.", list: "[]."}.get(get_origin(field.annotation), ".")
            yield from status_fields(nested, path + step, [*labels, field.label] if field.label else labels)


PEER_FIELDS = list(status_fields(PeerStatus))
OBJECTS_FIELDS = list(status_fields(ObjectsStatus, "objects."))


def metrics_tables() -> dict[str, str]:
    header = ("metric", "type", "labels", "description")
    fields = [each.field for each in PEER_FIELDS + OBJECTS_FIELDS]
    labels = [(f"`{field.label}`", field.description) for field in fields if field.label]
    histograms = [field.metric for field in fields if field.metric and field.metric.bounds]
    buckets = [(", ".join(map(str, metric.bounds)), metric_name(metric)) for metric in histograms]
    return {
        "peer": table(header, [metric_row(UP), metric_row(INFO), *metric_rows(PEER_FIELDS)]),
        "objects": table(header, metric_rows(OBJECTS_FIELDS)),
        "labels": table(("label", "what it distinguishes"), labels),
        "buckets": table(("upper bounds", "histogram"), buckets),
    }


def metric_name(metric: Metric) -> str:
    return f"`zmqraft_{metric.name}{'_total' if metric.type == COUNTER else ''}`"


def metric_rows(fields: Iterable[StatusField]) -> list[Row]:
    return [metric_row(each.field.metric, each.labels, each.field.description) for each in fields if each.field.metric]


def metric_row(metric: Metric, outer_labels: Sequence[str] = (), field_description: str = "") -> Row:
    labels = ", ".join(f"`{label}`" for label in (*outer_labels, *metric.labels))
    return metric_name(metric), metric.type, labels, metric.description or field_description


def status_tables() -> dict[str, str]:
    groups = {"peer": PEER_FIELDS, "objects": OBJECTS_FIELDS, "histogram": list(status_fields(Histogram))}
    return {name: table(("field", "type", "description"), map(status_row, fields)) for name, fields in groups.items()}


def status_row(each: StatusField) -> Row:
    kind = json_type(each.field.annotation) + (", optional" if each.field.is_optional else "")
    return f"`{each.path}`", kind, each.field.description


def json_type(kind: Any) -> str:
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is UnionType:
        return f"{json_type(arguments[0])} or null"
    if origin is dict:
        return f"map of {json_type(arguments[1])}"
    if origin is list:
        return f"list of {json_type(arguments[0])}"
    if origin is tuple:
        return f"({', '.join(map(json_type, arguments))})"
    return JSON_TYPES.get(kind, "object")


# --- The pages ---

PAGES: dict[str, Callable[[], dict[str, str]]] = {
    "settings.md": settings_tables,
    "limits.md": limits_tables,
    "metrics.md": metrics_tables,
    "status.md": status_tables,
}


def generated(page: str) -> str:
    """Return the text of a page with up-to-date tables."""
    text = (DOCS / page).read_text(encoding="utf-8")
    tables = PAGES[page]()
    if sorted(PLACE.findall(text)) != sorted(tables):
        raise ValueError(f"docs/{page} must have one place for each of these tables: {', '.join(tables)}")
    return PLACE.sub(lambda place: f"<!-- table: {place[1]} -->\n\n{tables[place[1]]}\n\n<!-- end -->", text)


if __name__ == "__main__":
    for page_name in PAGES:
        (DOCS / page_name).write_text(generated(page_name), encoding="utf-8")
