"""``zmqraft update``: appends lines to the log.

Indexes are printed in the order of the lines, each as soon as its line is committed. That must not wait for the next
line of input, which may never come.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from typing import BinaryIO

import click

from zmqraft.cli.options import ClusterAddress, cluster_options, json_option, request_id_option
from zmqraft.cli.output import Output
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol.request_id import new_request_id

#: A pending update (its request id and its future index), an error from reading the input, or None at the end.
_Item = tuple[bytes, "Future[int]"] | BaseException | None


@click.command()
@cluster_options
@click.option("-f", "--file", "path", type=click.Path(exists=True, dir_okay=False), help="Read lines from a file.")
@click.option("--chomp", is_flag=True, help="Remove the newline at the end of each line.")
@click.option(
    "--in-flight",
    type=click.IntRange(1, 65536),
    default=256,
    show_default=True,
    metavar="N",
    help="The maximum number of pending updates.",
)
@json_option("each update")
@request_id_option
@click.argument("data", required=False)
def update(
    cluster: ClusterAddress,
    path: str | None,
    chomp: bool,
    in_flight: int,
    as_json: bool,
    request_id: bytes | None,
    data: str | None,
) -> None:
    """Append DATA, or lines of input, to the log.

    Without DATA, each line of standard input or of the file becomes an entry. The index of each entry is printed. An
    entry includes the newline of its line. So an empty line is an entry too, and `zmqraft read` prints the file
    unchanged.
    """
    if data is not None and path is not None:
        raise click.UsageError("DATA and --file cannot be combined")
    if data == "":
        raise click.UsageError("DATA is empty, but an entry needs at least one byte")
    if request_id is not None and data is None:
        raise click.UsageError("--request-id belongs to a single update, so it needs DATA")
    output = Output()
    lines = _lines(path, chomp) if data is None else iter([os.fsencode(data)])
    with ZmqRaftClient(cluster.urls, secret=cluster.secret, keys=cluster.keys) as client:
        for used_id, index in _append(client, lines, cluster.timeout, in_flight, request_id):
            if as_json:
                output.json({"index": index, "requestId": used_id.hex()})
            else:
                output.line(b"%d" % index)
            output.flush()


def _lines(path: str | None, chomp: bool) -> Iterator[bytes]:
    if path is not None:
        with open(path, "rb") as source:
            yield from _data_of_lines(source, chomp)
    elif sys.stdin is None:
        raise click.ClickException("standard input is closed; use DATA or --file")
    else:
        # When the process exits, the reading thread may still hold the lock of sys.stdin, so it gets a file object of
        # its own. That one is never closed, because closing would wait for the lock.
        yield from _data_of_lines(open(sys.stdin.fileno(), "rb", closefd=False), chomp)  # noqa: SIM115


def _data_of_lines(source: BinaryIO, chomp: bool) -> Iterator[bytes]:
    for number, line in enumerate(source, 1):
        data = line.removesuffix(b"\n") if chomp else line
        if not data:
            raise click.ClickException(
                f"line {number} is empty, but an entry needs at least one byte; remove the line, or do not use --chomp"
            )
        yield data


def _append(
    client: ZmqRaftClient, lines: Iterable[bytes], timeout: float, in_flight: int, request_id: bytes | None
) -> Iterator[tuple[bytes, int]]:
    """Append the lines, and yield the request id and the index of each. Raise the first error in reading or appending.

    A separate thread submits the lines, so that yielding a result never waits for the next line of input. Without
    ``request_id``, which only suits a single line, each line gets a new id.
    """
    pending: queue.Queue[_Item] = queue.Queue(in_flight)

    def submit() -> None:
        try:
            for data in lines:
                used_id = request_id or new_request_id()
                pending.put((used_id, client.submit_update(data, request_id=used_id, timeout=timeout)))
        except Exception as error:
            pending.put(error)
        else:
            pending.put(None)

    threading.Thread(target=submit, name="zmqraft-update", daemon=True).start()
    while (item := pending.get()) is not None:
        if isinstance(item, BaseException):
            raise item
        used_id, future = item
        yield used_id, future.result()
