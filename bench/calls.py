"""Compare calls of replicated objects (`Peer.apply`) with updates of a state machine (`ZmqRaft.update`).

    python -m bench calls --seconds 2 --rounds 3

Each cluster has three peers in processes of their own. The calls are made on the leader and on a follower, one at a
time and by 1,000 coroutines. The two clusters take turns within each round.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable

import zmqraft.asyncio
from support.command import free_ports
from zmqraft import Replicated, command
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import EntryBatch
from zmqraft.server import DataSettings, PeerAddress, Settings

SECRET = "bench"
KINDS = ("apply", "update")
CONCURRENT = (1, 1000)


class Counter(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class CounterMachine(zmqraft.asyncio.StateMachineBase):
    def __init__(self) -> None:
        self.total = 0

    async def apply_entries(self, entries: EntryBatch, term: int) -> list[int]:
        results = []
        for entry in entries:
            self.total += entry.is_state
            results.append(self.total)
        return results


async def calls_per_s(call: Callable[[], Awaitable[int]], concurrent: int, seconds: float) -> float:
    began = time.perf_counter()

    async def repeat() -> int:
        count = 0
        while time.perf_counter() - began < seconds:
            await call()
            count += 1
        return count

    total = sum(await asyncio.gather(*(repeat() for _ in range(concurrent))))
    return total / (time.perf_counter() - began)


async def run_peer(kind: str, me: str, peers: dict[str, str], data: str) -> None:
    """Run a peer. For each line on standard input, measure, and print the calls per second."""
    async with contextlib.AsyncExitStack() as stack:
        call: Callable[[], Awaitable[int]]
        if kind == "apply":
            counter = Counter()
            peer = await stack.enter_async_context(
                zmqraft.asyncio.Peer(me, peers, counter, data_dir=data, secret=SECRET, timeout=60)
            )
            call = lambda: peer.apply(counter.add, 1)  # noqa: E731
        else:
            settings = Settings(
                id=me,
                secret=SECRET.encode(),
                peers=tuple(PeerAddress(peer_id, url) for peer_id, url in peers.items()),
                data=DataSettings(data, append_id_to_path=True),
            )
            plain = await stack.enter_async_context(
                zmqraft.asyncio.build_peer(settings, state_machine=lambda _: CounterMachine())
            )
            call = lambda: plain.update(b"1", timeout=60)  # noqa: E731
        while line := await asyncio.to_thread(sys.stdin.readline):
            concurrent, seconds = line.split()
            print(await calls_per_s(call, int(concurrent), float(seconds)), flush=True)


class Cluster:
    """Three peers of one kind."""

    def __init__(self, kind: str, directory: str, stack: contextlib.ExitStack) -> None:
        self.urls = {peer_id: f"tcp://127.0.0.1:{port}" for peer_id, port in zip("abc", free_ports(3), strict=True)}
        self.peers = {}
        for peer_id in self.urls:
            program = [
                sys.executable,
                "-m",
                "bench.calls",
                "--peer",
                kind,
                peer_id,
                f"{directory}/{kind}",
                *self.urls.values(),
            ]
            process = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self.peers[peer_id] = stack.enter_context(process)
            stack.callback(process.kill)

    def measure(self, concurrent: int, seconds: float) -> dict[str, float]:
        """Return the calls per second on the leader and on a follower."""
        with ZmqRaftClient(list(self.urls.values()), secret=SECRET, timeout=60) as client:
            leader = client.request_config().leader_id
        follower = next(peer_id for peer_id in self.peers if peer_id != leader)
        return {
            "leader": self._ask(str(leader), concurrent, seconds),
            "follower": self._ask(follower, concurrent, seconds),
        }

    def _ask(self, peer_id: str, concurrent: int, seconds: float) -> float:
        process = self.peers[peer_id]
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(f"{concurrent} {seconds}\n")
        process.stdin.flush()
        return float(process.stdout.readline())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peer", nargs="+", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.peer:
        kind, me, directory, *urls = arguments.peer
        asyncio.run(run_peer(kind, me, dict(zip("abc", urls, strict=True)), directory))
        return
    rates: dict[tuple[str, str, int], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        clusters = {kind: Cluster(kind, directory, stack) for kind in KINDS}
        for _ in range(arguments.rounds):
            for concurrent in CONCURRENT:
                for kind, cluster in clusters.items():
                    for role, rate in cluster.measure(concurrent, arguments.seconds).items():
                        rates[kind, role, concurrent].append(rate)
    for concurrent in CONCURRENT:
        for role in ("leader", "follower"):
            apply, update = (statistics.median(rates[kind, role, concurrent]) for kind in KINDS)
            rate = f"{apply:8,.0f} apply/s, {update:8,.0f} update/s, ratio {apply / update:.2f}"
            print(f"{concurrent:4} at a time on a {role:8}: {rate}")


if __name__ == "__main__":
    main()
