"""Show that disk and memory use level off: run three peers under a steady load, and draw what they use.

    python -m bench long-run --minutes 60 --rate 2000 docs/long-run

This writes `docs/long-run.csv` and `docs/long-run.svg`. The peers are programs with a `KeyValue` store and default
settings, and each one makes a third of the commands. The disk has to hold about 1 GB.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import csv
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.processes import python
from bench.report import COLORS, svg, svg_text
from support.command import free_ports
from support.process import resident_kib
from zmqraft import KeyValue, RequestError
from zmqraft.asyncio import Peer

SECRET = "bench"
IDS = "abc"
KEYS = 10_000
#: How many commands may be under way in each program.
CONCURRENT_MAX = 500
INTERVAL_S = 10.0
MIB = 1 << 20
WIDTH, HEIGHT, MARGIN = 720, 220, 48


async def run_peer(me: str, peers: dict[str, str], data: str, rate: float) -> None:
    """Run a peer and its share of the load. For each line on standard input, print how many commands were made."""
    store, done, failed = KeyValue(), 0, 0

    async def put(number: int) -> None:
        nonlocal done, failed
        try:
            await peer.apply(store.put, f"{me}-{number % (KEYS // len(IDS))}", f"{number:0100}")
            done += 1
        except RequestError as error:
            failed += 1
            print(f"{me}: {error!r}", file=sys.stderr)

    async def make_commands() -> None:
        began, started = time.monotonic(), 0
        while True:
            due = min(int((time.monotonic() - began) * rate), started + CONCURRENT_MAX)
            await asyncio.gather(*map(put, range(started, due)))
            started = due
            await asyncio.sleep(0.01)

    async with Peer(me, peers, store, data_dir=data, secret=SECRET) as peer:
        commands = asyncio.create_task(make_commands())
        while await asyncio.to_thread(sys.stdin.readline):
            print(done, failed, flush=True)
        commands.cancel()


def disk_size(directory: str) -> int:
    """Return how much room the files take, in bytes."""
    size = 0
    for path in Path(directory).rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_blocks * 512
    return size


def measure(seconds: float, rate: float, directory: str) -> Iterator[list[float]]:
    """Run the peers, and yield a row for the table from time to time."""
    urls = [f"127.0.0.1:{port}" for port in free_ports(len(IDS))]
    command, environment = python()
    with contextlib.ExitStack() as stack:
        peers = []
        for me in IDS:
            program = [*command, "-m", "bench.long_run", "--rate", str(rate), "--peer", me, *urls, directory]
            process = subprocess.Popen(
                program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
            )
            peers.append(stack.enter_context(process))
            stack.callback(process.kill)
        answers = [ask(process) for process in peers]
        began = time.monotonic()
        while time.monotonic() < began + seconds:
            time.sleep(INTERVAL_S)
            answers = [ask(process) for process in peers]
            row: list[float] = [round(time.monotonic() - began, 1), *map(sum, zip(*answers, strict=True))]
            for me, process in zip(IDS, peers, strict=True):
                row += [round(disk_size(f"{directory}/{me}") / MIB, 1), round(resident_kib(process.pid) / 1024, 1)]
            yield row


def ask(process: subprocess.Popen[str]) -> list[int]:
    """Return how many commands a program has made, and how many have failed."""
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write("\n")
    process.stdin.flush()
    return list(map(int, process.stdout.readline().split()))


def draw(rows: Sequence[dict[str, str]]) -> str:
    """Return a drawing of the disk and the memory use of each peer over time."""
    minutes = [float(row["seconds"]) / 60 for row in rows]
    parts = []
    for panel, what in enumerate(("disk", "memory")):
        left, right, top, bottom = MARGIN, WIDTH - MARGIN, panel * HEIGHT + 30, (panel + 1) * HEIGHT - 30
        curves = [[float(row[f"{me} {what} MiB"]) for row in rows] for me in IDS]
        largest = math.ceil(max(map(max, curves)) / 40) * 40
        parts.append(f'<path d="M{left} {top}V{bottom}H{right}" fill="none" stroke="black"/>')
        parts.append(svg_text(left, top - 10, f"{what} use in MiB", "start"))
        for part in range(5):
            parts.append(svg_text(left - 6, bottom - part / 4 * (bottom - top) + 4, f"{largest * part / 4:.0f}", "end"))
            parts.append(svg_text(left + part / 4 * (right - left), bottom + 16, f"{minutes[-1] * part / 4:.2g} min"))
        for position, (me, curve, color) in enumerate(zip(IDS, curves, COLORS, strict=True)):
            points = " ".join(
                f"{left + at / minutes[-1] * (right - left):.1f},{bottom - value / largest * (bottom - top):.1f}"
                for at, value in zip(minutes, curve, strict=True)
            )
            parts.append(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.5"/>')
            parts.append(svg_text(right - 60 * (len(IDS) - 1 - position), top - 10, f"peer {me}", "end", color))
    return svg(WIDTH, 2 * HEIGHT, parts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--rate", type=float, default=2000.0, help="commands per second, of all peers together")
    parser.add_argument("--draw", action="store_true", help="only draw the table that is already there")
    parser.add_argument("--peer", nargs=1 + len(IDS), help=argparse.SUPPRESS)
    parser.add_argument("output", help="where to write the table and the curve, without .csv and .svg")
    arguments = parser.parse_args()
    if arguments.peer:
        me, *urls = arguments.peer
        peers = dict(zip(IDS, urls, strict=True))
        asyncio.run(run_peer(me, peers, arguments.output, arguments.rate / len(IDS)))
        return
    table = Path(f"{arguments.output}.csv")
    if not arguments.draw:
        with tempfile.TemporaryDirectory() as directory, table.open("w") as file:
            writer = csv.writer(file)
            writer.writerow(
                ["seconds", "commands", "failed", *(f"{me} {what} MiB" for me in IDS for what in ("disk", "memory"))]
            )
            for row in measure(arguments.minutes * 60, arguments.rate, directory):
                writer.writerow(row)
                file.flush()
    with table.open() as file:
        Path(f"{arguments.output}.svg").write_text(draw(list(csv.DictReader(file))))


if __name__ == "__main__":
    main()
