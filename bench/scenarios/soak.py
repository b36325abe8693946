"""The soak test: disk and memory usage under a constant load."""

from __future__ import annotations

import asyncio
import csv
import math
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path

import click

from bench.harness.options import POSITIVE, scenario
from bench.harness.report import COLORS, svg, svg_text
from bench.systems.zmqraft import Embedded, Member
from support.process import disk_usage_mib, resident_kib
from zmqraft import KeyValue, RequestError

IDS = "123"
KEYS_PER_PEER = 3333
IN_FLIGHT_MAX = 500
SAMPLE_INTERVAL_S = 10.0
WIDTH, HEIGHT, MARGIN = 720, 220, 48


async def _run_peer(connection: Connection, member: Member, rate: float) -> None:
    """Apply ``rate`` commands per second. Respond to each request with the numbers of successes and failures."""
    store, succeeded, failed = KeyValue(), 0, 0

    async def put(number: int) -> None:
        nonlocal succeeded, failed
        try:
            await peer.apply(store.put, f"{member.id}-{number % KEYS_PER_PEER}", f"{number:0100}")
            succeeded += 1
        except RequestError:
            failed += 1

    async def respond() -> None:
        while True:
            await asyncio.to_thread(connection.recv)
            connection.send((succeeded, failed))

    async def generate_load() -> None:
        started, issued = time.monotonic(), 0
        while True:
            due = min(int((time.monotonic() - started) * rate), issued + IN_FLIGHT_MAX)
            await asyncio.gather(*map(put, range(issued, due)))
            issued = due
            await asyncio.sleep(0.01)

    async with member.async_peer(store) as peer:
        await asyncio.gather(respond(), generate_load())


def _sample(cluster: Embedded, started: float) -> dict[str, float]:
    succeeded, failed = map(sum, zip(*(server.request() for server in cluster.servers), strict=True))
    row = {"seconds": time.monotonic() - started, "commands": succeeded, "failed": failed}
    for peer_id, server in zip(IDS, cluster.servers, strict=True):
        row[f"{peer_id} disk MiB"] = disk_usage_mib(cluster.directory / "data" / peer_id)
        row[f"{peer_id} memory MiB"] = resident_kib(server.pid) / 1024
    return {name: round(value, 1) for name, value in row.items()}


def _chart(rows: Sequence[dict[str, float]]) -> str:
    """Return an SVG line chart of the disk and memory usage of each peer."""
    minutes = [row["seconds"] / 60 for row in rows]
    parts = []
    for panel, resource in enumerate(("disk", "memory")):
        left, right, top, bottom = MARGIN, WIDTH - MARGIN, panel * HEIGHT + 30, (panel + 1) * HEIGHT - 30
        curves = [[row[f"{peer_id} {resource} MiB"] for row in rows] for peer_id in IDS]
        largest = math.ceil(max(map(max, curves)) / 40) * 40
        parts.append(f'<path d="M{left} {top}V{bottom}H{right}" fill="none" stroke="black"/>')
        parts.append(svg_text(left, top - 10, f"{resource} usage in MiB", "start"))
        for tick in range(5):
            parts.append(svg_text(left - 6, bottom - tick / 4 * (bottom - top) + 4, f"{largest * tick / 4:.0f}", "end"))
            parts.append(svg_text(left + tick / 4 * (right - left), bottom + 16, f"{minutes[-1] * tick / 4:.2g} min"))
        for position, (peer_id, curve, color) in enumerate(zip(IDS, curves, COLORS, strict=True)):
            points = " ".join(
                f"{left + at / minutes[-1] * (right - left):.1f},{bottom - value / largest * (bottom - top):.1f}"
                for at, value in zip(minutes, curve, strict=True)
            )
            parts.append(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.5"/>')
            parts.append(svg_text(right - 60 * (len(IDS) - 1 - position), top - 10, f"peer {peer_id}", "end", color))
    return svg(WIDTH, 2 * HEIGHT, parts)


@scenario
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=60.0, help="Duration.")
@click.option("--rate", type=POSITIVE, default=2000, help="Commands per second, of all peers together.")
@click.argument("output")
def soak(directory: Path, minutes: float, rate: int, output: str) -> None:
    """Plot disk and memory usage under a constant load.

    Three embedded KeyValue peers with default settings each issue a third of the commands. Writes OUTPUT.csv and
    OUTPUT.svg, and needs about 1 GB of disk space.
    """
    rows: list[dict[str, float]] = []
    with (
        Path(f"{output}.csv").open("w", buffering=1) as file,
        Embedded(_run_peer, rate / len(IDS)).running(directory) as cluster,
    ):
        writer = csv.DictWriter(file, list(_sample(cluster, 0.0)))
        writer.writeheader()
        started = time.monotonic()
        while not rows or rows[-1]["seconds"] < minutes * 60:
            time.sleep(SAMPLE_INTERVAL_S)
            rows.append(_sample(cluster, started))
            writer.writerow(rows[-1])
    Path(f"{output}.svg").write_text(_chart(rows))
