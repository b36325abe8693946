"""What ``data.compact.keepBytes`` costs when a peer restarts or joins."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path

import click

from bench.harness import machine
from bench.harness.options import POSITIVE, docs_option, scenario
from bench.harness.processes import Worker
from bench.harness.report import DOCS, markdown_table, replace_table
from support.command import WAIT_TIMEOUT_S, free_url
from support.process import resident_kib
from zmqraft.client import ZmqRaftClient, ZmqRaftProducer
from zmqraft.config.settings import PeerAddress
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, new_request_id
from zmqraft.server import CompactSettings, DataSettings, Settings, build_peer
from zmqraft.server.runtime.parts import open_log

_MIB = 1 << 20
_UPDATE = b"key=".ljust(1024, b"v")
_LONG_LOG_HEADER = ("step", "elapsed time", "CPU time", "peak memory", "longest pause", "most CPU time in a pause")
_STEP_TIMEOUT_S = 3600.0
_PROBE_INTERVAL_S = 0.01


def _fill(settings: Settings, mib: int) -> None:
    """Give a new peer old entries, faster than a client could, and evict them from the page cache."""
    with build_peer(settings) as peer:
        peer.read_index(timeout=WAIT_TIMEOUT_S)
    yesterday = time.time() - 86400
    with contextlib.closing(open_log(settings)) as log:
        indexes = range(1, _MIB // len(_UPDATE) + 1)
        entries = [
            LogEntry(index, log.last_term, EntryType.STATE, new_request_id(yesterday), _UPDATE) for index in indexes
        ]
        batch = EntryBatch.from_entries(entries)
        for _ in range(mib):
            log.append(batch.with_first_index(log.last_index + 1))
            log.sync()
    _evict(settings)


def _evict(settings: Settings) -> None:
    for path in settings.data.directory.rglob("*.rlog"):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _serve(connection: Connection, settings: Settings) -> None:
    """Run a peer. Respond to each message with the table cells for the time since the previous one."""
    cpu_before_s = 0.0
    with build_peer(settings) as peer:
        (raft_thread,) = (thread for thread in threading.enumerate() if thread.name == f"zmqraft {peer.id}")
        raft_clock = time.pthread_getcpuclockid(raft_thread.ident or 0)
        connection.send("ready")
        while True:
            pause_s = 0.0
            work_s = 0.0
            while not connection.poll():
                began_at = time.monotonic()
                work_before_s = time.clock_gettime(raft_clock)
                time.sleep(_PROBE_INTERVAL_S)  # This counts too, or a step that holds the GIL could go unnoticed.
                peer.status(timeout=None)
                pause_s = max(pause_s, time.monotonic() - began_at)
                work_s = max(work_s, time.clock_gettime(raft_clock) - work_before_s)
            connection.recv()
            cpu_s = time.process_time() - cpu_before_s
            cpu_before_s += cpu_s
            memory_mib = resident_kib(os.getpid(), peak=True) >> 10
            pauses = [f"{seconds * 1000:,.0f} ms" for seconds in (pause_s, work_s)]
            connection.send([f"{cpu_s:.1f} s", f"{memory_mib:,} MiB", *pauses])


def _row(step: str, began_at: float, peer: Worker) -> list[str]:
    return [step, f"{time.monotonic() - began_at:.1f} s", *peer.request()]


@scenario
@click.option("--mib", type=POSITIVE, default=8192, help="The value of keepBytes. The disk needs over twice that.")
@docs_option
def long_log(directory: Path, mib: int, docs: bool) -> None:
    """Restart a long plain log, write to it, and copy it to a new member.

    The entries have 1 KiB. The restart and the copy begin with none of them in the page cache.
    """
    environment = machine.describe(directory, 1)
    data = DataSettings(directory / "a", compact=CompactSettings(keep_bytes=mib * _MIB, discard=True))
    settings = Settings(id="a", peers=(PeerAddress("a", free_url()),), data=data)
    new_settings = replace(settings, id="b", router_bind=free_url(), data=replace(data, path=directory / "b"))
    _fill(settings, mib)
    began_at = time.monotonic()
    with Worker(directory / "a.out", _serve, settings) as leader:
        leader.receive(_STEP_TIMEOUT_S)
        with ZmqRaftProducer([settings.url], timeout=_STEP_TIMEOUT_S) as producer:
            producer.send(_UPDATE)
            producer.flush()
            rows = [_row(f"restart with {mib:,} MiB, and one write", began_at, leader)]
            began_at = time.monotonic()
            written_mib = min(mib, 256)
            for _ in range(written_mib * _MIB // len(_UPDATE)):
                producer.send(_UPDATE)
        rows.append(_row(f"write {written_mib} MiB", began_at, leader))
        _evict(settings)
        began_at = time.monotonic()
        with Worker(directory / "b.out", _serve, new_settings) as member:
            member.receive()
            with ZmqRaftClient([settings.url], timeout=_STEP_TIMEOUT_S) as client:
                client.add_member(new_settings.id, new_settings.url)
                client.request_update(None, _UPDATE)  # The quorum now includes the new member.
            rows.append(_row("copy: the leader", began_at, leader))
            rows.append(_row("copy: the new member", began_at, member))
    text = f"{markdown_table(_LONG_LOG_HEADER, rows)}\n\n{environment}"
    print(text)
    if docs:
        replace_table(DOCS / "performance.md", text)
