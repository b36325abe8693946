"""If fdatasync fails, the peer stops immediately and loses nothing. strace injects the failure.

Only one call fails, and the next ones would succeed, as after the kernel has dropped what it could not write.

    ZMQRAFT_FAULTS=all pytest tests/integration/faults/test_failing_sync.py -s

fails each of the first 50 calls (default: some of them), and prints how long the peer took to stop.
"""

from __future__ import annotations

import os
import re
import socket
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster, Writer, check_entries

#: strace counts the calls of each thread separately. The first ones fail while the peer starts.
CALLS = range(1, 51) if os.environ.get("ZMQRAFT_FAULTS") == "all" else (3, 15, 30)
#: For this many bytes, a leader syncs in a separate thread.
LARGE = 100_000

_LINE = re.compile(r"\d+ +(?P<time>\d+\.\d+) (?P<what>.*)")


def strace(call: int, output: Path) -> list[str]:
    """Return a command under which the ``call``-th fdatasync of each thread fails."""
    options = ["-e", "signal=none", "-e", "trace=fdatasync", "-e", f"inject=fdatasync:error=EIO:when={call}"]
    return ["strace", "-D", "-f", "-q", "-ttt", *options, "-o", str(output)]


def seconds_to_exit(output: Path) -> float:
    """Return how long the process ran after the first failed call."""

    def lines() -> list[tuple[float, str]]:
        found = map(_LINE.match, output.read_text().splitlines())
        return [(float(line["time"]), line["what"]) for line in found if line is not None]

    # strace may exit a little later than the process.
    wait_for(lambda: any("exited with 1" in what for _, what in lines()), "the exit in the output of strace")
    failed = min(time for time, what in lines() if "EIO" in what)
    return max(time for time, what in lines() if "exited with" in what) - failed


@pytest.mark.strace
@pytest.mark.timeout(600)
def test_failed_sync_stops_peer_without_data_loss(tmp_path: Path) -> None:
    acknowledged: dict[bytes, int] = {}
    sent: dict[bytes, bytes] = {}
    delays: list[float] = []
    with ProcessCluster(tmp_path, 1, indexFileCapacity=64) as cluster:
        for call, size in [*((call, 100) for call in CALLS), (12, LARGE)]:
            output = tmp_path / f"strace-{call}-{size}"
            cluster.begin("1", prefix=strace(call, output))
            peer = cluster.running.pop("1")
            writer = Writer(cluster.endpoints, size=size)
            writer.start()
            assert peer.finish() == 1
            writer.stop()
            acknowledged |= writer.acknowledged
            sent |= writer.sent
            assert peer.has_logged("Input/output error"), peer
            delays.append(seconds_to_exit(output))
            with socket.socket() as probe:
                assert probe.connect_ex(("127.0.0.1", cluster.ports["1"])) != 0
        # No round repairs the data. Each starts with the files of the previous one.
        cluster.start()
        client = cluster.client()
        for request_id, index in list(acknowledged.items())[::10]:
            assert client.request_update(request_id, sent[request_id]) == index
        cluster.stop()
        check_entries(cluster.entries("1"), acknowledged)
    assert len(acknowledged) > max(CALLS)
    print(
        f"{len(delays)} failed syncs, {len(acknowledged)} acknowledged updates; from the failed call to the exit: "
        f" {max(delays):.3f} s at most"
    )
