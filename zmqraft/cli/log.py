"""``zmqraft log``: append to and read the replicated log."""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import Any

import click

from zmqraft.cli.options import ClusterAddress, OrderedGroup, cluster_options, json_option, request_id_option
from zmqraft.cli.output import Output, encode_data, notice
from zmqraft.client import SnapshotChunk, ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.protocol import LogEntry
from zmqraft.protocol.request_id import new_request_id

_IN_FLIGHT_MAX = 256


@click.group(cls=OrderedGroup)
def log() -> None:
    """Append to and read the replicated log."""


@log.command()
@click.argument("data", required=False)
@click.option("--chomp", is_flag=True, help="Strip the trailing newline from each line.")
@request_id_option
@json_option
@cluster_options
def append(cluster: ClusterAddress, data: str | None, chomp: bool, request_id: bytes | None, as_json: bool) -> None:
    """Append DATA, or each line of standard input.

    Prints the index of each entry once it is committed. Entries keep their newlines, so an empty line is an entry too,
    and 'zmqraft log read' reproduces the input.
    """
    if data == "":
        raise click.UsageError("DATA must not be empty")
    if request_id is not None and data is None:
        raise click.UsageError("--request-id identifies a single entry, so it requires DATA")
    output = Output()
    lines = _read_stdin(chomp) if data is None else [os.fsencode(data)]
    with ZmqRaftClient(cluster.urls, **cluster.credentials) as client:
        for used_id, index in _append(client, lines, cluster.timeout, request_id):
            if as_json:
                output.json({"index": index, "requestId": used_id.hex()})
            else:
                output.line(b"%d" % index)
            output.flush()


def _read_stdin(chomp: bool) -> Iterator[bytes]:
    if sys.stdin is None:
        raise click.ClickException("standard input is closed; pass DATA instead")
    # At exit, the reader thread may still hold the lock of its file object. So it does not use sys.stdin, and never
    # closes the object, which would wait for that lock.
    for number, line in enumerate(open(sys.stdin.fileno(), "rb", closefd=False), 1):  # noqa: SIM115
        data = line.removesuffix(b"\n") if chomp else line
        if not data:
            raise click.ClickException(f"line {number} is empty; remove the line, or omit --chomp")
        yield data


def _append(
    client: ZmqRaftClient, lines: Iterable[bytes], timeout: float, request_id: bytes | None
) -> Iterator[tuple[bytes, int]]:
    """Append the lines, and yield the request ID and index of each, in order.

    A separate thread submits them, so that a result is never delayed by the next line, which may never arrive.
    """
    # An exception means that the submitter thread failed. None marks the end of the input.
    pending: queue.Queue[tuple[bytes, Future[int]] | Exception | None] = queue.Queue(_IN_FLIGHT_MAX)

    def submit() -> None:
        try:
            for data in lines:
                used_id = request_id or new_request_id()
                pending.put((used_id, client.submit_update(data, request_id=used_id, timeout=timeout)))
        except Exception as error:
            pending.put(error)
        else:
            pending.put(None)

    threading.Thread(target=submit, name="zmqraft-append", daemon=True).start()
    while (item := pending.get()) is not None:
        if isinstance(item, Exception):
            raise item
        used_id, future = item
        yield used_id, future.result()


def _read_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        cluster_options,
        json_option,
        click.option("--raw", is_flag=True, help="Do not add newlines."),
        click.option("--all", "all_types", is_flag=True, help="Include configuration and checkpoint entries."),
        click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N entries, printed or not."),
        click.option("--from", "first", type=click.IntRange(min=1), default=1, metavar="INDEX", help="Start here."),
    ):
        command = option(command)
    return command


@log.command()
@_read_options
def read(cluster: ClusterAddress, first: int, count: int | None, **formatting: Any) -> None:
    """Print the committed entries, one per line."""
    printer = _EntryPrinter(**formatting)
    with ZmqRaftSubscriber(cluster.urls, last_index=first - 1, **cluster.credentials) as entries:
        last_index = entries.request_log_info(timeout=cluster.timeout).last_applied
        if count is not None:
            last_index = min(last_index, first - 1 + count)
        while entries.last_index < last_index:
            printer.print(entries.get(cluster.timeout))


@log.command()
@_read_options
def follow(cluster: ClusterAddress, first: int, count: int | None, **formatting: Any) -> None:
    """Print the committed entries, then wait for new entries."""
    printer = _EntryPrinter(**formatting)
    with ZmqRaftSubscriber(cluster.urls, last_index=first - 1, **cluster.credentials) as entries:
        # Fail if the cluster is unreachable at the start. Later outages only delay the subscriber.
        entries.request_config(timeout=cluster.timeout)
        while count is None or entries.last_index < first - 1 + count:
            printer.print(entries.get())
            printer.output.flush()


class _EntryPrinter:
    """Prints entries and snapshot chunks in the selected format."""

    def __init__(self, as_json: bool, raw: bool, all_types: bool) -> None:
        if as_json and raw:
            raise click.UsageError("--json and --raw cannot be combined")
        self.output = Output()
        self._as_json = as_json
        self._raw = raw
        self._all_types = all_types

    def print(self, item: LogEntry | SnapshotChunk) -> None:
        if isinstance(item, SnapshotChunk):
            self._print_chunk(item)
        elif item.is_state or self._all_types:
            self._print_entry(item)

    def _print_entry(self, entry: LogEntry) -> None:
        if self._as_json:
            record = {"index": entry.index, "term": entry.term, "type": entry.type.name}
            self.output.json({**record, "requestId": entry.request_id.hex(), **encode_data(entry.data)})
        elif self._raw:
            self.output.write(entry.data)
        else:
            self.output.line(entry.data)

    def _print_chunk(self, chunk: SnapshotChunk) -> None:
        if self._as_json:
            record = {"index": chunk.index, "term": chunk.term, "offset": chunk.offset, "size": chunk.size}
            # A chunk may end in the middle of a character.
            self.output.json({"snapshot": record, **encode_data(chunk.data, "base64")})
        elif chunk.offset == 0:
            notice(f"entries up to {chunk.index} were compacted; use --json to print the snapshot ({chunk.size} bytes)")
