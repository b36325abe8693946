"""The Python calls per line of the commands that read or print many lines."""

from __future__ import annotations

import itertools
import sys
import threading
from pathlib import Path
from typing import Final

from support.command import printed
from zmqraft import KeyValue, Peer
from zmqraft.testing import LocalCluster

_COUNT: Final = 10_000


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return the name, the upper limit and the measured value of each count."""
    with LocalCluster(size=1) as cluster:
        config = ("-c", cluster.config)
        printed("log", "append", *config, "Import the modules of the command.")
        data = cluster.config.parent / "a"
        counts = [
            ("log append", 5, _calls_per_line("log", "append", *config, lines=b"line\n" * _COUNT)),
            ("log read", 2, _calls_per_line("log", "read", *config)),
            ("log read --json", 20, _calls_per_line("log", "read", "--json", *config)),
            ("data dump", 2, _calls_per_line("data", "dump", data)),
            ("data dump --json", 20, _calls_per_line("data", "dump", "--json", data)),
        ]
    store = KeyValue()
    with Peer.local(store, data_dir=directory / "output") as peer:
        config = ("-c", directory / "output/zmqraft.json")
        for start in range(0, _COUNT, 500):
            peer.apply(store.update, dict.fromkeys(map(str, range(start, start + 500)), "value"))
        printed("kv", "get", "0", *config)
        counts.append(("kv scan", 10, _calls_per_line("kv", "scan", *config)))
        counts.append(("kv scan --json", 25, _calls_per_line("kv", "scan", "--json", *config)))
    return [(f"Python calls per line of {name}", limit, count) for name, limit, count in counts]


def _calls_per_line(*arguments: str | Path, lines: bytes = b"") -> float:
    """Count the calls of a command, including those of the threads that it starts."""
    calls = itertools.count()

    def record(_: object, event: str, __: object) -> None:
        if event == "call":
            next(calls)

    threading.setprofile(record)
    sys.setprofile(record)
    try:
        output = printed(*arguments, input=lines)
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    return next(calls) / output.count(b"\n")
