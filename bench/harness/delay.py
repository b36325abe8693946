"""A loopback interface with a round-trip time, so that one machine can stand in for distant ones."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import select
import shutil
import struct
import time
from collections import deque
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from bench.harness.cluster import HOST
from bench.harness.processes import BenchError, Worker, run

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000

_TUN = "/dev/net/tun"
_DEVICE = "delay"
#: About that of the loopback interface. With small packets, forwarding would be the bottleneck.
_MTU = 65000
#: Enough that no packet is dropped.
_QUEUE_PACKETS = 10_000

# BBR would pace by its own estimate of the link. Reno is available in every namespace.
# The rules let a route in table 1 divert outgoing packets before they are delivered locally.
_SET_UP_NAMESPACE = """
ip link set lo up
echo reno > /proc/sys/net/ipv4/tcp_congestion_control
ip rule add priority 1 iif lo table 1
ip rule add priority 2 table local
ip rule delete priority 0
"""
_ROUTE_THROUGH_DEVICE = f"""
ip link set {_DEVICE} up mtu {_MTU} txqueuelen {_QUEUE_PACKETS}
cd /proc/sys/net/ipv4/conf
echo 1 | tee {_DEVICE}/route_localnet {_DEVICE}/accept_local
echo 0 | tee {_DEVICE}/rp_filter all/rp_filter
ip route add {HOST} dev {_DEVICE} src {HOST} table 1
"""


def missing_for_delay() -> str | None:
    """Describe what `delayed_loopback` lacks on this machine, if anything."""
    if os.geteuid() != 0:
        return "only root can delay packets"
    if shutil.which("ip") is None:
        return "ip is not installed (Debian: iproute2)"
    return None if Path(_TUN).exists() else f"{_TUN} is missing: run modprobe tun"


def enter_network_namespace(directory: Path) -> None:
    """Move to a private network for good. Call it before any client starts, because other threads stay behind."""
    if missing := missing_for_delay():
        raise BenchError(missing)
    # os.unshare() requires Python 3.12.
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET) != 0:
        raise BenchError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
    _shell(_SET_UP_NAMESPACE, directory)


@contextlib.contextmanager
def delayed_loopback(round_trip_ms: float, directory: Path) -> Iterator[str]:
    """Delay all packets to `HOST`. Call `enter_network_namespace` first.

    Yields the name of the mechanism: netem if the kernel has it, or else a TUN device.
    """
    delay_ms = round_trip_ms / 2
    with contextlib.ExitStack() as stack:
        try:
            _shell(f"tc qdisc add dev lo root netem delay {delay_ms}ms limit {_QUEUE_PACKETS}", directory)
            stack.callback(_shell, "tc qdisc delete dev lo root", directory)
            mechanism = "netem"
        except BenchError:
            forwarder = stack.enter_context(Worker(directory / "delay.out", _forward, delay_ms / 1000))
            forwarder.receive()
            _shell(_ROUTE_THROUGH_DEVICE, directory)
            mechanism = "a TUN device"
        yield mechanism


def _shell(script: str, directory: Path) -> None:
    run(["sh", "-ec", script], directory / "network.out", 60)


def _forward(connection: Connection, delay_s: float) -> None:
    """Create the TUN device, and return each of its packets to the kernel after a delay."""
    device = os.open(_TUN, os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
    # Waiting for a core would add to the delay.
    with contextlib.suppress(PermissionError):
        os.nice(-15)
    connection.send("ready")
    packets: deque[bytes] = deque()
    due_times: deque[float] = deque()
    while True:
        timeout = max(0, due_times[0] - time.monotonic()) if packets else None
        readable, _, _ = select.select([device], [], [], timeout)
        if readable:
            packets.append(os.read(device, _MTU))
            due_times.append(time.monotonic() + delay_s)
        while packets and due_times[0] <= time.monotonic():
            due_times.popleft()
            os.write(device, packets.popleft())
