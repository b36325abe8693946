"""``zmqraft top``: a live terminal dashboard for a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import click
from rich.columns import Columns
from rich.console import Group, JustifyMethod, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from zmqraft.asyncio import ZmqRaftPeerClient
from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.cli.output import Output, is_terminal
from zmqraft.client.session.requests import IdleTimeout
from zmqraft.errors import RequestError
from zmqraft.monitor.cluster import watch
from zmqraft.protocol.url import split_key

# Missing on Windows, where `top` prints the table once.
with contextlib.suppress(ImportError):
    import termios
    import tty

_COLUMNS = ("id", "url", "state", "term", "applied", "lag", "commits/s", "sync", "round trip", "free disk")
_NUMBERS_FROM = 3
_MEMBERS_TIMEOUT_S = IdleTimeout(1.0)
#: Number of polls before the table is printed once. Rates need two samples.
_ROUNDS = 2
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
    is_live = is_terminal() and sys.stdin.isatty() and "termios" in globals()
    # The default event loop on Windows does not work with ZeroMQ.
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(_show(cluster) if is_live else _print(cluster))


@dataclass
class _Member:
    """The latest status of one member."""

    url: str
    status: Mapping[str, Any] | None = None
    error: str = ""
    #: Commits per second since the previous sample.
    commits: float | None = None
    #: Mean sync duration since the previous sample, in seconds.
    sync: float | None = None
    updated_at: float = 0.0

    def update(self, response: Mapping[str, Any], now: float) -> None:
        self.error = response.get("error", "")
        if "status" not in response:
            return
        previous, status = self.status, response["status"]
        if previous is not None:
            self.commits = (status["commitIndex"] - previous["commitIndex"]) / (now - self.updated_at)
            if "syncSeconds" in status and "syncSeconds" in previous:
                new, old = status["syncSeconds"], previous["syncSeconds"]
                count = sum(new["counts"]) - sum(old["counts"])
                self.sync = (new["sum"] - old["sum"]) / count if count > 0 else None
        self.status, self.updated_at = status, now


class _Dashboard:
    """The state and rendering of the table."""

    def __init__(self) -> None:
        self.members: dict[str, _Member] = {}
        #: Recent leader changes, newest first; see `merge_leader_changes`.
        self.changes: Sequence[tuple[float, str, str]] = ()
        self.sorted_by = 0
        self.inspected: str | None = None
        self.is_paused = False

    def update(self, event: Mapping[str, Any]) -> None:
        """Apply an event from `watch`."""
        if "members" in event:
            self.changes = event["leaders"]
            urls = event["members"]
            self.members = {peer_id: self.members.get(peer_id, _Member(url)) for peer_id, url in urls.items()}
        else:
            self.members[event["id"]].update(event, time.monotonic())

    def _leader(self) -> tuple[str, Mapping[str, Any]] | None:
        leaders = [
            (member.status["currentTerm"], peer_id, member.status)
            for peer_id, member in self.members.items()
            if member.status is not None and not member.error and member.status["state"] == "Leader"
        ]
        return max(leaders, key=lambda leader: leader[:2])[1:] if leaders else None

    def title(self) -> str:
        """Return the leader and the number of responsive peers."""
        leader = self._leader()
        up = sum(member.status is not None and not member.error for member in self.members.values())
        text = "no leader" if leader is None else f"leader: {leader[0]} (term {leader[1]['currentTerm']})"
        return f"{text}; {up} of {len(self.members)} peers up"

    def history(self) -> list[str]:
        """Return a line for each recent leader change."""
        return [
            f"{datetime.fromtimestamp(seconds).isoformat(' ', 'seconds')}  {what}: {reason}"
            for seconds, what, reason in self.changes
        ]

    def rows(self) -> list[tuple[str, ...]]:
        """Return a row for each member, in order."""
        leader = self._leader()
        rows = [self._row(peer_id, member, leader) for peer_id, member in sorted(self.members.items())]
        rows.sort(key=lambda row: row[self.sorted_by][0])
        return [tuple(text for _, text in row) for row in rows]

    def _row(
        self, peer_id: str, member: _Member, leader: tuple[str, Mapping[str, Any]] | None
    ) -> list[tuple[Any, str]]:
        """Return the cells of a row as (sort key, text). Numbers sort in descending order."""
        status, (address, _) = member.status, split_key(member.url)
        if status is None or member.error:
            return [(peer_id, peer_id), (address, address), (2, member.error or "waiting"), *[(0.0, "")] * 7]
        lag = None if leader is None else max(leader[1]["commitIndex"] - status["lastApplied"], 0)
        follower = {} if leader is None else leader[1].get("followers", {}).get(peer_id, {})
        return [
            (peer_id, peer_id),
            (address, address),
            (int(status["state"] != "Leader"), status["state"].lower()),
            _number(status["currentTerm"]),
            _number(status["lastApplied"]),
            _number(lag),
            _number(member.commits),
            _number(member.sync, _milliseconds),
            _number(follower.get("roundTripSeconds"), _milliseconds),
            _number(status.get("diskFree"), _size),
        ]

    def sort_by_next(self) -> None:
        self.sorted_by = (self.sorted_by + 1) % len(_COLUMNS)

    def inspect_next(self) -> None:
        """Show the details of the next peer, or hide the details after the last peer."""
        ids = [None, *sorted(self.members)]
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
            table.add_row(*map(Text, row))
        parts: list[RenderableType] = [
            Text(self.title() + (" (paused)" if self.is_paused else ""), "bold"),
            Text(_HELP, "dim"),
            Text(),
            table,
            Text(),
        ]
        member = self.members.get(self.inspected or "")
        if member is not None:
            details = [Text(line) for line in _details(member.status or {"error": member.error})]
            parts += [Columns(details, padding=(0, 3), column_first=True), Text()]
        return Group(*parts, *map(Text, self.history()))


def _details(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each short, non-empty value in a status."""
    for name, value in status.items():
        text = json.dumps(round(value, 3) if isinstance(value, float) else value)
        if value not in (None, [], {}) and len(text) <= _DETAIL_SIZE_MAX:
            yield f"{name}: {text}"


def _number(value: float | None, show: Callable[[float], str] = lambda value: f"{value:,.0f}") -> tuple[float, str]:
    return (0.0, "") if value is None else (-value, show(value))


def _size(size: float) -> str:
    return f"{size / 2**30:.1f} GiB" if size >= 2**30 else f"{size / 2**20:.0f} MiB"


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms"


@contextlib.asynccontextmanager
async def _watching(cluster: ClusterAddress) -> AsyncIterator[AsyncIterator[dict[str, Any]]]:
    """Watch all members. Until the member list is available, watch the URLs that the user gave."""
    members = {split_key(url)[0]: url for url in cluster.urls}
    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(ZmqRaftPeerClient(url, **cluster.credentials)) for url in cluster.urls
        ]

        async def find_members() -> dict[str, str]:
            nonlocal members
            requests = [asyncio.ensure_future(client.request_config(timeout=_MEMBERS_TIMEOUT_S)) for client in clients]
            for response in asyncio.as_completed(requests):
                with contextlib.suppress(RequestError):
                    info = await response
                    members = dict(info.peers)
                    if info.leader_id is not None:
                        break
            for request in requests:
                request.cancel()
            await asyncio.gather(*requests, return_exceptions=True)
            return members

        events = watch(find_members, lambda _, url: ZmqRaftPeerClient(url, **cluster.credentials))
        yield await stack.enter_async_context(contextlib.aclosing(events))


async def _print(cluster: ClusterAddress) -> int:
    """Print the table after two polls. Return 1 if a peer does not respond, like ``zmqraft status``."""
    dashboard, rounds = _Dashboard(), 0
    async with _watching(cluster) as events:
        async for event in events:
            rounds += "members" in event
            if rounds > _ROUNDS:
                break
            dashboard.update(event)
    output = Output()
    output.line(dashboard.title())
    output.table(_COLUMNS, dashboard.rows(), _NUMBERS_FROM)
    for line in ("", *dashboard.history()) if dashboard.changes else ():
        output.line(line)
    return 1 if any(member.error for member in dashboard.members.values()) else 0


async def _show(cluster: ClusterAddress) -> int:
    """Draw the table every second, until the user quits."""
    dashboard, keys = _Dashboard(), asyncio.Queue[str]()
    asyncio.get_running_loop().add_reader(0, lambda: keys.put_nowait(os.read(0, 1).decode(errors="replace") or "q"))
    with _cbreak_mode(), Live(screen=True, auto_refresh=False) as live:
        watcher = asyncio.ensure_future(_follow(cluster, dashboard, live))
        try:
            while True:
                key_press = asyncio.ensure_future(keys.get())
                await asyncio.wait([key_press, watcher], return_when=asyncio.FIRST_COMPLETED)
                if watcher.done():
                    watcher.result()
                key = await key_press
                if key in ("q", "\x1b"):
                    return 0
                if key in ("p", " "):
                    dashboard.is_paused = not dashboard.is_paused
                elif key == "s":
                    dashboard.sort_by_next()
                elif key == "i":
                    dashboard.inspect_next()
                live.update(dashboard.render(), refresh=True)
        finally:
            watcher.cancel()
            await asyncio.wait([watcher])


async def _follow(cluster: ClusterAddress, dashboard: _Dashboard, live: Live) -> None:
    async with _watching(cluster) as events:
        async for event in events:
            if not dashboard.is_paused:
                dashboard.update(event)
                live.update(dashboard.render(), refresh=True)


@contextlib.contextmanager
def _cbreak_mode() -> Iterator[None]:
    """Read keys unbuffered and without echo."""
    previous = termios.tcgetattr(0)
    tty.setcbreak(0)
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSADRAIN, previous)
