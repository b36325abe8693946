"""Connect the processes of a run, through `support.network.namespaces` or TCP proxies, and cut the links between them.

`block` cuts links in one direction each and returns the cut. Cuts may overlap: a link works again when all of its cuts
are lifted. A cut counts the traffic that it blocked.
"""

from __future__ import annotations

import contextlib
import threading
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Protocol

from support.command import free_ports
from support.network.namespaces import Route
from support.network.tcp_proxy import Link, Links
from support.process import PROXIED

#: The nodes on which clients run.
CLIENTS = ("c1", "c2")


class Cut(Protocol):
    """A set of blocked links."""

    def stopped(self) -> int:
        """Return how many packets, chunks or connections the cut has blocked so far."""

    def lift(self) -> None:
        """Restore the links, except those that another cut still blocks."""


class Network(Protocol):
    """The nodes of a run, and the links between them."""

    def url(self, node: str, seen_from: str | None = None) -> str:
        """Return a peer's URL as seen from a node, by default from this process, which is never partitioned."""

    def direct_url(self, node: str) -> str:
        """Return the URL of a peer's current machine, which needs no DNS lookup."""

    def prefix(self, node: str) -> list[str]:
        """Return the wrapper command that runs a command on a node."""

    def block(self, routes: Collection[Route]) -> Cut:
        """Cut links."""


class ProxyNetwork:
    """Ports on the loopback interface, and a proxy from each node to each peer.

    A cut stalls the requests of a node, and the responses to them.
    """

    def __init__(self, nodes: Sequence[str], stack: contextlib.ExitStack) -> None:
        peers = [node for node in nodes if node not in CLIENTS]
        self._ports = dict(zip(peers, free_ports(len(peers)), strict=True))
        self._links = stack.enter_context(Links())
        self._proxies = {
            (node, peer): self._links.open(port) for node in nodes for peer, port in self._ports.items() if peer != node
        }
        self._cuts: dict[Link, int] = defaultdict(int)
        self._lock = threading.Lock()

    def url(self, node: str, seen_from: str | None = None) -> str:
        port = self._ports[node] if seen_from in (None, node) else self._proxies[seen_from, node].port
        return f"tcp://127.0.0.1:{port}"

    def direct_url(self, node: str) -> str:
        return self.url(node)

    def prefix(self, node: str) -> list[str]:
        return [] if node in CLIENTS else ["env", *(f"{name}={value}" for name, value in PROXIED.items())]

    def block(self, routes: Collection[Route]) -> _LinkCut:
        # Clients accept no connections, so cutting a link to a client stalls its outgoing connection.
        names = {(target, source) if target in CLIENTS else (source, target) for source, target in routes}
        return _LinkCut(self, [self._proxies[name] for name in names])

    def hold(self, link: Link) -> None:
        with self._lock:
            self._cuts[link] += 1
            self._links.hold(link)

    def release(self, link: Link) -> None:
        with self._lock:
            self._cuts[link] -= 1
            if self._cuts[link] == 0:
                self._links.restore(link)


class _LinkCut:
    def __init__(self, network: ProxyNetwork, links: list[Link]) -> None:
        self._network = network
        self._links = links
        self._before = sum(link.stopped for link in links)
        for link in links:
            network.hold(link)

    def stopped(self) -> int:
        return sum(link.stopped for link in self._links) - self._before

    def lift(self) -> None:
        for link in self._links:
            self._network.release(link)
