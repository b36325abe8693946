"""What ``data.compact.keepBytes`` costs in disk space and restart time."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import click

from bench.harness import machine
from bench.harness.options import POSITIVE, docs_option, scenario
from bench.harness.report import DOCS, markdown_table, replace_table
from bench.systems.machines import Dictionary
from support.command import WAIT_TIMEOUT_S, free_url
from support.process import disk_usage_mib
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftProducer
from zmqraft.config.settings import PeerAddress
from zmqraft.protocol import LogEntry
from zmqraft.server import CompactSettings, DataSettings, Settings, build_peer
from zmqraft.server.runtime.parts import make_state_machine

_MIB = 1 << 20
_UPDATE = b"key=".ljust(1024, b"v")
_MIB_PER_SECOND = 10
#: The multiple of ``keepBytes`` to write. That ends shortly before a compaction, when a restart is slowest.
_WRITTEN_RATIO = 2.9
_HEADER = ("peer", "keepBytes", "peak disk space", "log at the restart", "CPU time of the restart")


class StoredDictionary(Dictionary):
    """Stands in for state on disk: it saves only its position, so that a restart replays nothing."""

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        self._path = settings.data.directory / "position"
        self._index = int(self._path.read_text()) if self._path.exists() else 0

    @property
    def last_applied(self) -> int:
        return self._index

    def apply(self, entry: LogEntry) -> bytes | None:
        self._index = entry.index
        return super().apply(entry)

    def close(self) -> None:
        self._path.write_text(str(self._index))


_MACHINES: dict[str, Callable[[Settings], StateMachineBase]] = {
    "plain log": make_state_machine,
    "state in memory": lambda _: Dictionary(),
    "state on disk": StoredDictionary,
}


def _write(settings: Settings, mib: int) -> float:
    """Write at a steady rate, and return the peak disk space in MiB."""
    peak_mib = 0.0
    with ZmqRaftProducer([settings.url], timeout=WAIT_TIMEOUT_S) as producer:
        for _ in range(mib):
            next_at = time.monotonic() + 1 / _MIB_PER_SECOND
            for _ in range(_MIB // len(_UPDATE)):
                producer.send(_UPDATE)
            producer.flush()
            peak_mib = max(peak_mib, disk_usage_mib(settings.data.directory))
            time.sleep(max(next_at - time.monotonic(), 0))
    return peak_mib


def _measure(directory: Path, name: str, mib: int) -> list[str]:
    compact = CompactSettings(keep_bytes=mib * _MIB, discard=name == "plain log")
    data = DataSettings(directory / name, compact=compact)
    settings = Settings(id="a", peers=(PeerAddress("a", free_url()),), data=data)
    with build_peer(settings, state_machine=_MACHINES[name]) as peer:
        peak_mib = _write(settings, int(_WRITTEN_RATIO * mib))
        log_mib = peer.status()["logSize"] / _MIB
    cpu_before_s = time.process_time()
    with build_peer(settings, state_machine=_MACHINES[name]) as peer:
        peer.read_index(timeout=WAIT_TIMEOUT_S)
        cpu_s = time.process_time() - cpu_before_s
    return [name, f"{mib:,} MiB", f"{peak_mib:,.0f} MiB", f"{log_mib:,.0f} MiB", f"{cpu_s:.2f} s"]


@scenario
@click.option("--mib", type=POSITIVE, default=256, help="The value of keepBytes.")
@docs_option
def retention(directory: Path, mib: int, docs: bool) -> None:
    """Measure disk space and restart time for a given keepBytes.

    A single peer receives entries of 1 KiB at 10 MiB/s, and then restarts with its files in the page cache.
    """
    environment = machine.describe(directory, 1)
    table = markdown_table(_HEADER, [_measure(directory, name, mib) for name in _MACHINES])
    text = f"{table}\n\n{environment}"
    print(text)
    if docs:
        replace_table(DOCS / "sizing.md", text)
