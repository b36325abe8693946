"""``zmqraft top``: a live terminal dashboard for a cluster."""

from __future__ import annotations

import contextlib
import json
import os
import select
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime
from typing import Any

import click
from rich.columns import Columns
from rich.console import Group, JustifyMethod, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.cli.output import Output, format_size, is_terminal, literal
from zmqraft.monitor.dashboard import INTERVAL, TIMEOUT, Dashboard, role
from zmqraft.monitor.probe import Cluster
from zmqraft.protocol.url import split_key
from zmqraft.utils import PeerResponse

# Missing on Windows, where `top` prints the table once.
with contextlib.suppress(ImportError):
    import termios
    import tty

_COLUMNS = ("id", "url", "state", "term", "applied", "lag", "commits/s", "sync", "round trip", "free disk")
_NUMBERS_FROM = 3
#: Seconds to wait for a key before checking the probe.
_KEY_TIMEOUT = 0.05
#: Maximum length of a detail, in characters. Longer values, such as histograms, would fill the terminal.
_DETAIL_SIZE_MAX = 50
_HELP = "q quit   p pause   s sort by the next column   i inspect the next peer"


@click.command()
@cluster_options
def top(cluster: ClusterAddress) -> int:
    """Show a live dashboard in the terminal.

    Press p to pause, s to sort by the next column, i to inspect a peer, and q to quit. If the output is not a terminal,
    samples the cluster for a second and prints the table once.
    """
    return _show(cluster) if is_terminal() and sys.stdin.isatty() and "termios" in globals() else _print(cluster)


class _Screen(Dashboard):
    """Renders the dashboard as text."""

    sorted_by = 0
    inspected: str | None = None
    is_paused = False

    def title(self) -> str:
        """Return the leader and the number of responsive peers."""
        leader = self.cluster.leader
        text = "no leader" if leader is None else f"leader: {leader[0].id} (term {leader[1].term})"
        return f"{text}; {len(self.cluster.up)} of {len(self.cluster.members)} peers up"

    def history(self) -> list[str]:
        """Return a line for each recent leader change."""
        return [
            f"{datetime.fromtimestamp(seconds).isoformat(' ', 'seconds')}  {what}: {reason}"
            for seconds, what, reason in self.leader_changes()
        ]

    def rows(self) -> list[tuple[str, ...]]:
        """Return a row for each peer, in order."""
        rows = sorted(map(self._row, self.cluster.peers), key=lambda row: row[self.sorted_by][0])
        return [tuple(text for _, text in row) for row in rows]

    def _row(self, peer: PeerResponse) -> list[tuple[Any, str]]:
        """Return the cells of a row as (sort key, text). Numbers sort in descending order."""
        log, leader, old, address = peer.log, self.cluster.leader, self.previous(peer), split_key(peer.url)[0]
        if log is None:
            return [(peer.id, peer.id), (address, address), (2, peer.error), *[(0.0, "")] * 7]
        follower = {} if leader is None else leader[0].status.get("followers", {}).get(peer.id, {})
        return [
            (peer.id, peer.id),
            (address, address),
            (int(not log.is_leader), role(peer).lower()),
            _number(log.term),
            _number(log.last_applied),
            _number(None if leader is None else max(leader[1].commit_index - log.last_applied, 0)),
            _number(self.rate(old.log.commit_index, log.commit_index) if old and old.log else None),
            _number(peer.status.get("recentSyncSeconds"), _milliseconds),
            _number(follower.get("roundTripSeconds"), _milliseconds),
            _number(peer.status.get("diskFree"), format_size),
        ]

    def on_key(self, key: str) -> None:
        """Handle the keys in `_HELP`, other than q."""
        if key in ("p", " "):
            self.is_paused = not self.is_paused
        elif key == "s":
            self.sorted_by = (self.sorted_by + 1) % len(_COLUMNS)
        elif key == "i":
            ids = [None, *(peer.id for peer in self.cluster.peers)]
            self.inspected = ids[(ids.index(self.inspected) + 1) % len(ids)] if self.inspected in ids else None

    def render(self) -> Group:
        """Render the full screen."""
        table = Table(box=None, pad_edge=False)
        for position, name in enumerate(_COLUMNS):
            style = "bold underline" if position == self.sorted_by else "bold"
            justify: JustifyMethod = "right" if position >= _NUMBERS_FROM else "left"
            # On a narrow terminal, only the URL column shrinks.
            table.add_column(Text(name, style), justify=justify, no_wrap=name != "url", overflow="ellipsis")
        for row in self.rows():
            table.add_row(*map(literal, row))
        parts: list[RenderableType] = [
            literal(self.title() + (" (paused)" if self.is_paused else ""), "bold"),
            Text(_HELP, "dim"),
            Text(),
            table,
            Text(),
        ]
        if peer := next((peer for peer in self.cluster.peers if peer.id == self.inspected), None):
            details = [literal(line) for line in _details(peer.status or {"error": peer.error})]
            parts += [Columns(details, padding=(0, 3), column_first=True), Text()]
        return Group(*parts, *map(literal, self.history()))


def _details(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each short, non-empty value in a status."""
    for name, value in status.items():
        text = json.dumps(round(value, 3) if isinstance(value, float) else value)
        if value not in (None, [], {}) and len(text) <= _DETAIL_SIZE_MAX:
            yield f"{name}: {text}"


def _number(value: float | None, show: Callable[[float], str] = lambda value: f"{value:,.0f}") -> tuple[float, str]:
    return (0.0, "") if value is None else (-value, show(value))


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms"


def _print(address: ClusterAddress) -> int:
    """Print the table once. Return 1 if a peer does not respond, like ``zmqraft status``."""
    screen, output = _Screen(), Output()
    # Rates need two samples.
    screen.update(address.probe())
    time.sleep(INTERVAL)
    screen.update(address.probe())
    output.line(screen.title())
    output.table(_COLUMNS, screen.rows(), _NUMBERS_FROM)
    for line in ("", *history) if (history := screen.history()) else ():
        output.line(line)
    return 1 if any(peer.error for peer in screen.cluster.peers) else 0


def _show(address: ClusterAddress) -> int:
    """Draw the table after each probe and each key, until the user quits."""
    screen, address = _Screen(), replace(address, timeout=min(address.timeout, TIMEOUT))
    probe: Future[Cluster] | None = None
    with ThreadPoolExecutor(1) as executor, _cbreak_mode(), Live(screen=True, auto_refresh=False) as live:
        while (key := _read_key()) not in ("q", "\x1b"):
            shown = screen.cluster
            screen.on_key(key)
            if probe is not None and probe.done():
                screen.update(probe.result())
                probe = None
            if probe is None and not screen.is_paused and time.monotonic() >= screen.cluster.probed_at + INTERVAL:
                probe = executor.submit(address.probe, screen.cluster.members)
            if key or screen.cluster is not shown:
                live.update(screen.render(), refresh=True)
    return 0


def _read_key() -> str:
    """Return the next key, or "" if none is pressed soon. The end of the input counts as q."""
    return (os.read(0, 1).decode(errors="replace") or "q") if select.select([0], [], [], _KEY_TIMEOUT)[0] else ""


@contextlib.contextmanager
def _cbreak_mode() -> Iterator[None]:
    """Read keys unbuffered and without echo."""
    previous = termios.tcgetattr(0)
    tty.setcbreak(0)
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSADRAIN, previous)
