"""``zmqraft history``: print who changed what, and when."""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from zmqraft.cli.archive import backup_option, open_history
from zmqraft.cli.options import ClusterAddress, cluster_options, json_option
from zmqraft.cli.output import Output, notice
from zmqraft.cli.state import INTERNAL, describe, has_path, locate, render_value, unknown_path
from zmqraft.replicated.store.records import EMPTY, Space, Write, apply_writes, within

_EPOCH = datetime.fromtimestamp(0, UTC)


def _parse_time(ctx: click.Context, param: click.Parameter, text: str | None) -> datetime | None:
    if text is None:
        return None
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not an ISO 8601 time, such as 2030-01-31T14:00") from None
    return time if time.tzinfo else time.replace(tzinfo=UTC)


@click.command()
@json_option
@click.option(
    "--key", metavar="KEY", help="Only writes to the items with this key: a string, or JSON (a tuple is a list)."
)
@click.option("--since", metavar="TIME", callback=_parse_time, help="Start at this ISO 8601 time, by default in UTC.")
@click.option("--until", metavar="TIME", callback=_parse_time, help="Stop before this time.")
@backup_option
@click.argument("path", metavar="[OBJECT[.ATTRIBUTE]]", required=False)
@cluster_options
def history(
    cluster: ClusterAddress,
    path: str | None,
    key: str | None,
    since: datetime | None,
    until: datetime | None,
    backup: str | None,
    as_json: bool,
) -> None:
    """Print who changed the replicated objects, and when.

    Lists the retained transactions, oldest first: the revision, the time, the name of the caller's key, the command,
    and the old (-) and new (+) values. Requires the reader role.
    """
    output = Output()
    is_empty = True
    has_filter = path is not None or key is not None
    with open_history(cluster, backup) as steps:
        base = next(steps).after
        after = base
        is_known = path is None or has_path(base, path)
        if base.revision and (since is None or since <= _time(base.time_us)):
            notice(f"the retained history starts after revision {base.revision}, at {_format(_time(base.time_us))}")
        for before, transactions, after in steps:
            time = _time(after.time_us)
            is_known = is_known or has_path(after, path or "")
            is_late = until is not None and time >= until
            if is_late and is_known:
                break
            if is_late or (since is not None and time < since):
                continue
            spaces = before.spaces.copy()
            for revision, caller, name, writes in transactions:
                changes = [*_changes(spaces, writes, path, key)]
                # Without a filter, also list the commands that only set timers, and the jumps of the revision.
                if changes or (revision and not has_filter and not name.startswith("_")):
                    fields = {"revision": revision, "time": _format(time), "caller": caller or None, "command": name}
                    is_empty = False
                    if as_json:
                        output.json({**fields, "writes": changes})
                    else:
                        _print(output, fields, changes)
        if is_empty and not is_known:
            raise unknown_path(after, path or "")
    if is_empty:
        notice("no retained transaction matches; zmqraft state lists the current objects, attributes and keys")


def _time(time_us: int) -> datetime:
    return _EPOCH + timedelta(microseconds=time_us)


def _format(time: datetime) -> str:
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _changes(
    spaces: dict[str, Space], writes: Iterable[Write], path: str | None, key: str | None
) -> Iterator[dict[str, Any]]:
    """Apply writes to ``spaces``, and yield the JSON of the selected ones."""
    # Only its parent says whether a space is a table. These writes may drop the parent first, so keep the old state.
    initial = spaces.copy()
    # Each change is (place, old record, new record).
    changes: dict[object, tuple[dict[str, Any], bytes | None, bytes | None]] = {}
    for write in writes:
        name, record_key, data = write
        if name.startswith("#"):
            continue
        old = spaces.get(name, EMPTY)
        apply_writes(spaces, [write], 0)
        new = spaces.get(name, EMPTY)
        # Dropping a space deletes all of its records.
        is_drop = record_key is None
        record_keys = old.keys() if record_key is None else [record_key]
        for each in record_keys:
            place = locate(initial if is_drop else spaces, name, each)
            if not _is_selected(place, path, key):
                continue
            # The splices of a record are one change. Otherwise, each few bytes would cost two copies of it.
            slot = (name, each) if isinstance(data, tuple) else len(changes)
            if slot in changes:
                _, old_record, _ = changes[slot]
            else:
                old_record = old.get(each)
            changes[slot] = (place, old_record, new.get(each))
    for place, *records in changes.values():
        fields = zip(("old", "new"), records, strict=True)
        yield place | {field: render_value(record) for field, record in fields if record is not None}


def _is_selected(place: dict[str, Any], path: str | None, key: str | None) -> bool:
    if path is None:
        if place["path"].startswith(INTERNAL):
            return False
    elif not within(place["path"], path):
        return False
    return key is None or ("key" in place and place["key"] in _readings(key))


@functools.cache
def _readings(key: str) -> tuple[Any, ...]:
    """Return what ``--key`` may stand for: a string, or the value that it is the JSON of."""
    try:
        return key, json.loads(key)
    except ValueError:
        return (key,)


def _print(output: Output, fields: dict[str, Any], changes: list[dict[str, Any]]) -> None:
    output.line("  ".join(str(value or "-") for value in fields.values()))
    for change in changes:
        for sign, field in (("  - ", "old"), ("  + ", "new")):
            if field in change:
                output.line(sign + describe(change, change[field]))
