"""How long the event store in examples/ takes to answer after a restore, with and without a snapshot."""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import click

from bench import CHECKOUT
from bench.harness import machine
from bench.harness.options import POSITIVE, docs_option, rounds_option, scenario
from bench.harness.processes import BenchError, Process, run
from bench.harness.report import DOCS, markdown_table, replace_table, spread
from support.command import free_url, write_config
from zmqraft.client import ZmqRaftClient

_IDS = "abc"
_STREAM_COUNT = 1000
_EVENT = "e" * 200
_APPENDS_IN_FLIGHT = 5000
_TIMEOUT_S = 3600.0
_HEADER = ("the backup has", "appends to replay", "backup size", "zmqraft restore, s", "until the first answer, s")


def _command(config: Path, name: str, *arguments: object) -> list[object]:
    return [sys.executable, "-m", "zmqraft", name, "-c", config, *arguments]


def _run(config: Path, name: str, *arguments: object) -> None:
    run(_command(config, name, *arguments), config.with_name("command.out"), _TIMEOUT_S)


@contextlib.contextmanager
def _cluster(config: Path) -> Iterator[ZmqRaftClient]:
    """Start the peers, and yield a client. Afterwards, kill them, and delete their data."""
    with contextlib.ExitStack() as stack:
        for peer_id in _IDS:
            command = _command(config, "run", "--state-machine", "event_store:EventStore", peer_id)
            stack.enter_context(Process(command, config.with_name(f"{peer_id}.out")))
        yield stack.enter_context(ZmqRaftClient.from_config(config, timeout=_TIMEOUT_S))
    shutil.rmtree(config.with_name("data"))


def _fill(client: ZmqRaftClient, event_count: int) -> None:
    """Send each event as an update of its own, as an application does."""
    for first in range(0, event_count, _APPENDS_IN_FLIGHT):
        futures = []
        for number in range(first, min(first + _APPENDS_IN_FLIGHT, event_count)):
            version, stream = divmod(number, _STREAM_COUNT)
            append = [str(uuid.uuid4()), f"stream-{stream}", version, [_EVENT]]
            futures.append(client.submit(json.dumps([append]).encode()))
        for future in futures:
            future.result()


def _restore(config: Path, backup: Path, event_count: int) -> tuple[float, float]:
    """Return the seconds from the start of the command until its end, and until the newest event was read."""
    version, stream = divmod(event_count - 1, _STREAM_COUNT)
    began_at = time.monotonic()
    _run(config, "restore", backup, _IDS[0])
    command_s = time.monotonic() - began_at
    with _cluster(config) as client:
        answer = client.query(json.dumps(["stream", f"stream-{stream}", version]).encode())
        answer_s = time.monotonic() - began_at
    if [position for position, *_ in json.loads(answer or b"[]")] != [event_count]:
        raise BenchError(f"the restored store lacks event {event_count}")
    return command_s, answer_s


@scenario
@click.option("--events", type=POSITIVE, default=200_000, help="The number of events, each of 200 bytes.")
@rounds_option(default=3)
@docs_option
def restore(directory: Path, events: int, rounds: int, docs: bool) -> None:
    """Restore examples/event_store.py on three peers, and time its first answer.

    One backup has only log entries, because automatic snapshots are off. The other follows `zmqraft snapshot`.
    Both are in the page cache.
    """
    environment = machine.describe(directory, rounds)
    shutil.copy(CHECKOUT / "examples" / "event_store.py", directory)
    data = {"path": str(directory / "data"), "appendIdToPath": True, "compact": {"afterBytes": None}}
    config = write_config(directory, [{"id": each, "url": free_url()} for each in _IDS], data=data)
    log_backup = directory / "log.backup"
    snapshot_backup = directory / "snapshot.backup"
    with _cluster(config) as client:
        _fill(client, events)
        _run(config, "backup", log_backup)
        for peer_id in _IDS:
            _run(config, "snapshot", "--timeout", _TIMEOUT_S, peer_id)
        _run(config, "backup", snapshot_backup)
    rows = []
    for name, backup, replayed in (("no snapshot", log_backup, events), ("a recent snapshot", snapshot_backup, 0)):
        command_s, answer_s = zip(*(_restore(config, backup, events) for _ in range(rounds)), strict=True)
        size = f"{backup.stat().st_size >> 20:,} MiB"
        rows.append([name, f"{replayed:,}", size, spread(command_s, 1), spread(answer_s, 1)])
    print(text := f"{markdown_table(_HEADER, rows)}\n\n{environment}")
    if docs:
        replace_table(DOCS / "performance.md", text)
