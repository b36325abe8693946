"""A network of machines in network namespaces, with DNS, firewalls, and slow links. Needs root.

The namespaces have no names and no route to the outside. They disappear with their last process.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import itertools
import os
import re
import select
import shutil
import socket
import tempfile
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NamedTuple

from support.network.resolver import DOMAIN, Resolver
from support.process import Process, run_checked

#: Runs a command with its own network, mounts and process ids. When the command exits, they are destroyed.
ISOLATED = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
PORT = 8047
#: One direction of a link: the source node and the target node.
Route = tuple[str, str]

_SUBNET = "10.77.0"
_SWITCH_ADDRESS = f"{_SUBNET}.254"
_ETC = {
    "resolv.conf": f"nameserver {_SWITCH_ADDRESS}\nsearch .\noptions timeout:3 attempts:1\n",
    "nsswitch.conf": "hosts: files dns\n",
}
_POLL_S = 0.1
_SOL_PACKET, _PACKET_VNET_HDR, _ETH_P_ALL = 263, 15, 3


@functools.cache
def missing_for_network() -> str | None:
    """Return why this machine does not support a `NamespaceNetwork`, or None if it does."""
    if os.geteuid() != 0:
        return "only root can create network namespaces"
    for package, tools in {"util-linux": "unshare nsenter", "iproute2": "ip ss tc", "nftables": "nft"}.items():
        for tool in tools.split():
            if shutil.which(tool) is None:
                return f"{tool} is not installed (apt-get install {package})"
    try:
        run_checked(*ISOLATED, "true")
        with contextlib.ExitStack() as stack:
            network = NamespaceNetwork(["a"], stack)
            network.block([("a", "a")])
            stack.enter_context(network.limited("a", 1000))
            network.run("a", "getent", "hosts", network.name("a"))
    except (OSError, AssertionError) as error:
        return f"no network namespaces here: {str(error)[-200:]}"
    return None


class Connection(NamedTuple):
    """A TCP connection, from the node that opened it."""

    source: str
    source_port: int
    target: str
    target_port: int


@dataclass(frozen=True)
class _Machine:
    #: The process that keeps the namespace alive.
    pid: int
    address: str
    #: The other end of its eth0, in the namespace of the switch.
    port: str


class NamespaceNetwork:
    """A machine for each node, connected to a switch that also runs the `resolver`.

    Args:
        nodes: The names of the nodes.
        stack: Removes the network when it closes.
        is_isolated: This process runs under `ISOLATED`. It then is the switch, and always reaches all nodes.
    """

    def __init__(self, nodes: Sequence[str], stack: contextlib.ExitStack, *, is_isolated: bool = False) -> None:
        if is_isolated and os.getpid() != 1:
            raise OSError(f"this would replace the machine's resolver; run it under {' '.join(ISOLATED)}")
        self._stack = stack
        self._tables = itertools.count()
        self._switch_pid = os.getpid() if is_isolated else self._unshare("--net", "--mount")
        self._switch = self._enter(self._switch_pid)
        for name, text in _ETC.items():
            with tempfile.NamedTemporaryFile() as file:
                Path(file.name).write_text(text)
                run_checked(*self._switch, "mount", "--no-mtab", "--bind", file.name, f"/etc/{name}")
        # A bridge otherwise takes the lowest MAC address of its ports.
        _ip(self._switch, "link set lo up", "link add br0 address 02:00:00:00:00:01 up type bridge")
        _ip(self._switch, f"addr add {_SWITCH_ADDRESS}/24 dev br0")
        self._machines: dict[str, _Machine] = {}
        for number, node in enumerate(nodes, 1):
            machine = self._machines[node] = _Machine(self._unshare("--net"), f"{_SUBNET}.{number}", f"port{number}")
            _ip(self._switch, f"link add {machine.port} up master br0 type veth peer name eth0 netns {machine.pid}")
            _ip(self.prefix(node), "link set lo up", "link set eth0 up", f"addr add {machine.address}/24 dev eth0")
        self.resolver = Resolver({node: self.address(node) for node in nodes})
        self._dns = self._socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._dns.bind((_SWITCH_ADDRESS, 53))
        self._repeat(self._serve_dns)

    def name(self, node: str) -> str:
        return f"n{node}{DOMAIN}"

    def address(self, node: str) -> str:
        return self._machines[node].address

    def url(self, node: str, seen_from: str | None = None) -> str:
        return f"tcp://{self.name(node)}:{PORT}"

    def direct_url(self, node: str) -> str:
        return f"tcp://{self.address(node)}:{PORT}"

    def prefix(self, node: str) -> list[str]:
        return self._enter(self._machines[node].pid)

    def run(self, node: str, *command: str) -> str:
        """Run a command on a node, and return its output."""
        return run_checked(*self.prefix(node), *command)

    @contextlib.contextmanager
    def joined(self) -> Iterator[None]:
        """Move this thread, and the threads and processes that it starts, to the network of the switch."""
        with Path("/proc/thread-self/ns/net").open("rb") as original:
            with Path(f"/proc/{self._switch_pid}/ns/net").open("rb") as switch:
                _setns(switch)
            try:
                yield
            finally:
                _setns(original)

    def swap(self, one: str, other: str) -> None:
        """Move two stopped nodes to each other's machine, and update their records. Faults stay in place."""
        self._machines.update({one: self._machines[other], other: self._machines[one]})
        self.resolver.records.update({one: self.address(one), other: self.address(other)})

    # --- firewalls --------------------------------------------------------------------------------------------------

    def block(self, routes: Collection[Route]) -> _RuleCut:
        """Drop all packets on some links."""
        matches = defaultdict(list)
        for source, target in routes:
            matches[target].append(f"ip saddr {self.address(source)}")
        return self._drop(matches)

    def connections(self, *sources: str) -> set[Connection]:
        """Return the established connections that some nodes have opened to other nodes."""
        found = set()
        for source in sources:
            for line in self.run(source, "ss", "-Htn", "state", "established").splitlines():
                if ends := re.findall(r"(\d+\.\d+\.\d+\.\d+)\]?:(\d+)", line):
                    (_, source_port), (address, target_port) = ends
                    target = self._node_at(address)
                    # Ephemeral ports are higher than those of the peers.
                    if target not in ("", source) and int(source_port) > int(target_port):
                        found.add(Connection(source, int(source_port), target, int(target_port)))
        return found

    def forget(self, connections: Collection[Connection]) -> _RuleCut:
        """Silently drop the packets of some connections, like a firewall that lost its state. New ones still work."""
        matches = defaultdict(list)
        for source, source_port, target, target_port in connections:
            matches[target].append(f"ip saddr {self.address(source)} tcp sport {source_port} tcp dport {target_port}")
            matches[source].append(f"ip saddr {self.address(target)} tcp sport {target_port} tcp dport {source_port}")
        return self._drop(matches)

    def _drop(self, matches: Mapping[str, list[str]]) -> _RuleCut:
        table = f"cut{next(self._tables)}"
        machines = self._machines.copy()
        prefixes = {node: self._enter(machines[node].pid) for node in matches}
        for node, prefix in prefixes.items():
            rules = "".join(f"{match} counter drop; " for match in matches[node])
            run_checked(
                *prefix, "nft", f"table ip {table} {{ chain input {{ type filter hook input priority 0; {rules}}}; }}"
            )
        return _RuleCut(table, list(prefixes.values()))

    # --- slow links -------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def limited(self, node: str, rate_kbit: int) -> Iterator[Callable[[], bool]]:
        """Limit a node's bandwidth in both directions. Yield a function that returns whether a packet was throttled."""
        ends = [(self.prefix(node), "eth0"), (self._switch, self._machines[node].port)]

        def tc(action: str, options: str = "") -> str:
            return "".join(
                run_checked(*at, *f"tc -s qdisc {action} dev {dev} root {options}".split()) for at, dev in ends
            )

        # The bucket holds 8 ms of traffic, but at least a packet.
        tc("add", f"tbf rate {rate_kbit}kbit burst {max(rate_kbit, 1600)} latency 50ms")
        try:
            yield lambda: re.search(r"overlimits [1-9]", tc("show")) is not None
        finally:
            tc("del")

    def received_bytes(self, *nodes: str) -> int:
        """Return how many bytes some nodes have received so far, including packet headers."""
        tables = (Path(f"/proc/{self._machines[node].pid}/net/dev").read_text() for node in nodes)
        return sum(int(table.partition("eth0:")[2].split()[0]) for table in tables)

    def delay(self, round_trip_s: float) -> None:
        """Delay all packets between nodes from now on. A thread forwards them, since not every kernel has netem."""
        ports = []
        for machine in self._machines.values():
            # Isolated ports reach only the bridge itself, and so the resolver.
            _ip(self._switch, f"link set {machine.port} type bridge_slave isolated on")
            port = self._socket(socket.AF_PACKET, socket.SOCK_RAW)
            # This header keeps offloaded checksums valid.
            port.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
            port.bind((machine.port, _ETH_P_ALL))
            ports.append(port)
        in_flight: deque[tuple[float, socket.socket, bytes]] = deque()

        def forward() -> None:
            timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else _POLL_S
            for source in _readable(ports, timeout):
                frame, (_, _, kind, *_) = source.recvfrom(1 << 17)
                if kind != socket.PACKET_OUTGOING:
                    due = time.monotonic() + round_trip_s / 2
                    in_flight.extend((due, port, frame) for port in ports if port is not source)
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, port, frame = in_flight.popleft()
                port.send(frame)

        self._repeat(forward)

    # --- namespaces -------------------------------------------------------------------------------------------------

    def _unshare(self, *options: str) -> int:
        """Start a process in new namespaces, which exits with this one. Return its pid."""
        process = self._stack.enter_context(Process("unshare", *options, "sh", "-c", "echo; read _"))
        process.readline()
        return process.pid

    def _enter(self, pid: int) -> list[str]:
        return ["nsenter", f"--net=/proc/{pid}/ns/net", f"--mount=/proc/{self._switch_pid}/ns/mnt"]

    def _socket(self, family: int, kind: int) -> socket.socket:
        """Return a socket of the switch."""
        with self.joined():
            return self._stack.enter_context(socket.socket(family, kind))

    def _repeat(self, step: Callable[[], None]) -> None:
        """Call a function in a loop, in its own thread, until the network is removed."""
        stopped = threading.Event()

        def loop() -> None:
            while not stopped.is_set():
                step()

        thread = threading.Thread(target=loop, name=step.__name__, daemon=True)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(stopped.set)

    def _serve_dns(self) -> None:
        if _readable([self._dns], _POLL_S):
            query, sender = self._dns.recvfrom(512)
            if response := self.resolver.respond(self._node_at(sender[0]), query):
                self._dns.sendto(response, sender)

    def _node_at(self, address: str) -> str:
        return next((node for node, machine in self._machines.items() if machine.address == address), "")


class _RuleCut:
    """A table of nftables on each machine that drops packets."""

    def __init__(self, table: str, prefixes: list[list[str]]) -> None:
        self._table = table
        self._prefixes = prefixes

    def stopped(self) -> int:
        rules = "".join(run_checked(*prefix, "nft", "list", "table", "ip", self._table) for prefix in self._prefixes)
        return sum(map(int, re.findall(r"packets (\d+)", rules)))

    def lift(self) -> None:
        for prefix in self._prefixes:
            run_checked(*prefix, "nft", "delete", "table", "ip", self._table)


def _setns(namespace: BinaryIO) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
        raise OSError(ctypes.get_errno(), "setns failed")


def _readable(sockets: list[socket.socket], timeout: float) -> list[socket.socket]:
    poll = select.poll()
    for each in sockets:
        poll.register(each, select.POLLIN)
    ready = dict(poll.poll(timeout * 1000))
    return [each for each in sockets if each.fileno() in ready]


def _ip(prefix: Sequence[str], *commands: str) -> None:
    run_checked(*prefix, "ip", "-batch", "-", input="\n".join(commands))
