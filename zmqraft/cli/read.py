"""``zmqraft read`` and ``zmqraft subscribe``: print the entries of the log."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from zmqraft.cli.options import ClusterAddress, cluster_options, encoding_option, json_option
from zmqraft.cli.output import Output, encode_data, remark
from zmqraft.client import SnapshotChunk, ZmqRaftSubscriber
from zmqraft.protocol import LogEntry

_Function = TypeVar("_Function", bound=Callable[..., Any])


def _output_options(command: _Function) -> _Function:
    for option in (
        encoding_option,
        click.option("--all", "everything", is_flag=True, help="Also print configurations and checkpoints."),
        click.option("--raw", is_flag=True, help="Print the data unchanged, without adding newlines."),
        json_option("each entry"),
        click.option(
            "--count",
            type=click.IntRange(min=1),
            metavar="N",
            help="Stop after N log entries, whether they are printed or not.",
        ),
        click.option(
            "--from",
            "first_index",
            type=click.IntRange(min=1),
            default=1,
            show_default=True,
            metavar="INDEX",
            help="The index of the first entry.",
        ),
    ):
        command = option(command)
    return command


@click.command()
@cluster_options
@_output_options
def read(cluster: ClusterAddress, first_index: int, count: int | None, **how: Any) -> None:
    """Print the committed entries of the log, and stop.

    Each entry is a line. A file that was appended with `zmqraft update` is printed unchanged.
    """
    writer = _Writer(**how)
    with _subscriber(cluster, first_index) as entries:
        last_index = entries.request_log_info(timeout=cluster.timeout).last_applied
        if count is not None:
            last_index = min(last_index, first_index - 1 + count)
        while entries.last_index < last_index:
            writer.write(entries.get(cluster.timeout))


@click.command()
@cluster_options
@_output_options
def subscribe(cluster: ClusterAddress, first_index: int, count: int | None, **how: Any) -> None:
    """Print the entries of the log, and new ones as they commit."""
    writer = _Writer(**how)
    with _subscriber(cluster, first_index) as entries:
        # Fail if no peer answers at the start. Later, the subscriber waits until the cluster is back.
        entries.request_config(timeout=cluster.timeout)
        while count is None or entries.last_index < first_index - 1 + count:
            writer.write(entries.get())
            writer.output.flush()


def _subscriber(cluster: ClusterAddress, first_index: int) -> ZmqRaftSubscriber:
    return ZmqRaftSubscriber(cluster.urls, secret=cluster.secret, keys=cluster.keys, last_index=first_index - 1)


class _Writer:
    """Prints entries and chunks of a snapshot in the chosen format."""

    def __init__(self, as_json: bool, raw: bool, everything: bool, encoding: str) -> None:
        if as_json and raw:
            raise click.UsageError("--json and --raw cannot be combined")
        self.output = Output()
        self._as_json = as_json
        self._raw = raw
        self._everything = everything
        self._encoding = encoding

    def write(self, item: LogEntry | SnapshotChunk) -> None:
        if isinstance(item, SnapshotChunk):
            self._write_chunk(item)
        elif item.is_state or self._everything:
            self._write_entry(item)

    def _write_entry(self, entry: LogEntry) -> None:
        if self._as_json:
            record = {"index": entry.index, "term": entry.term, "type": entry.type.name}
            self.output.json({**record, "requestId": entry.request_id.hex(), **encode_data(entry.data, self._encoding)})
        elif self._raw:
            self.output.write(entry.data)
        else:
            self.output.line(entry.data)

    def _write_chunk(self, chunk: SnapshotChunk) -> None:
        if self._as_json:
            record = {"index": chunk.index, "term": chunk.term, "offset": chunk.offset, "size": chunk.size}
            # A chunk may end in the middle of a character.
            encoding = "base64" if self._encoding == "text" else self._encoding
            self.output.json({"snapshot": record, **encode_data(chunk.data, encoding)})
        elif chunk.offset == 0:
            remark(
                f"a snapshot of {chunk.size} bytes has replaced the entries up to {chunk.index}; use --json to print it"
            )
