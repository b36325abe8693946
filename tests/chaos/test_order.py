"""Four producers write to three real peers with keys, under faults. No update is lost, repeated or out of order.

ZMQRAFT_ORDER_UPDATES sets the minimum number of updates. Each fault waits until it has taken effect.

To let four producers write 1,000,000 numbered updates under leader kills, pauses, transfers and overload (none may be
lost, repeated or out of order)::

    ZMQRAFT_ORDER_UPDATES=1000000 pytest tests/chaos/test_order.py -s
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chaos.producers import HEADER, LARGE_SIZE, PRODUCERS
from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S
from support.process import PYTHON, Process
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import RequestError
from zmqraft.protocol import Protocols
from zmqraft.server.engine.clients.requests import UNCOMMITTED_SIZE_MAX

UPDATE_COUNT = int(os.environ.get("ZMQRAFT_ORDER_UPDATES", "50000"))
#: The most updates in a round, which has each fault once.
_ROUND_UPDATES_MAX = 350_000
#: The number of large updates in an ordinary burst.
_LARGE_COUNT = 20
#: The number of large updates per producer that together exceed what a leader accepts.
_OVERLOAD_COUNT = UNCOMMITTED_SIZE_MAX // LARGE_SIZE // len(PRODUCERS) + 50
_OVERLOAD_ATTEMPTS = 5


class ProducerCluster(ProcessCluster):
    """Three peers, and the producers, each with its own key."""

    command = (*ProcessCluster.command, "--state-machine", "chaos.producers:BurstCounter")

    def __init__(self, directory: Path) -> None:
        # With the default timeouts, a busy machine would have more unplanned elections than planned ones.
        super().__init__(directory, 3, has_keys=True, electionTimeoutMin=1000, electionTimeoutMax=1500)
        for producer in PRODUCERS:
            create_key(self.keys / producer.__name__, "writer")
        create_key(self.keys / "admin", "admin")
        admin = ZmqRaftClient(self.endpoints, secret=SECRET, keys=self.keys / "admin", timeout=WAIT_TIMEOUT_S)
        self.admin = self.enter_context(admin)
        #: The number of updates in all bursts so far.
        self.burst_total = 0
        self._stall_file = directory / "stall"
        self._producers: list[Process] = []

    def launch(self, peer_id: str, *arguments: str, **options: Any) -> Process:
        return super().launch(peer_id, *arguments, env={"STALL_FILE": str(self._stall_file)}, **options)

    def start_producers(self) -> None:
        for number, producer in enumerate(PRODUCERS):
            name = producer.__name__
            process = Process(*PYTHON, "-m", "chaos.producers", str(number), self.keys / name, *self.endpoints)
            self._producers.append(self.adopt(name, process))
        for process in self._producers:
            assert process.readline() == "ready"

    def stop_producers(self) -> dict[int, int]:
        """Return the number of acknowledged updates, by producer."""
        for process in self._producers:
            assert process.stdin is not None
            process.stdin.close()
        for producer in PRODUCERS:
            process = self.running.pop(producer.__name__)
            assert process.finish() == 0, process
        return {number: int(process.readline()) for number, process in enumerate(self._producers)}

    def begin_burst(self, small_count: int, large_count: int) -> None:
        for process in self._producers:
            process.send(f"{small_count} {large_count}")
            self.burst_total += small_count + large_count

    def wait_burst_updates(self, count: int) -> None:
        def has_applied() -> bool:
            self.check_alive()
            return int(self.admin.query(b"") or 0) >= count

        wait_for(has_applied, f"{count} updates of bursts")

    def wait_settled(self) -> None:
        """Wait until all peers have applied all bursts, and every acknowledged update."""
        self.wait_burst_updates(self.burst_total)
        self.wait_applied(self.admin.read_index(), *self.ids)

    def leader_id(self) -> str:
        return str(self.admin.request_log_info().leader_id)

    def status(self, peer_id: str) -> Any:
        with self.peer_client(peer_id) as client:
            (status,) = client.request(Protocols.PEER_STATUS)
        return status

    # --- faults -------------------------------------------------------------------------------------------------------

    def kill_leader(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        leader_id = self.leader_id()
        self.kill(leader_id)
        meanwhile()
        wait_for(lambda: self.leader_id() != leader_id, "a successor of the killed leader")
        self.start(leader_id)

    def pause_leader(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        leader_id = self.leader_id()
        self.running[leader_id].send_signal(signal.SIGSTOP)
        meanwhile()
        wait_for(lambda: self.leader_id() != leader_id, "a successor of the paused leader")
        self.running[leader_id].send_signal(signal.SIGCONT)

    def transfer_leadership(self) -> None:
        def has_transferred() -> bool:
            leader_id = self.leader_id()
            with contextlib.suppress(RequestError):  # A busy member may not take over in time.
                return self.admin.transfer_leadership() != leader_id
            return False

        wait_for(has_transferred, "a leadership transfer")

    def overload(self) -> None:
        """Stall the state machines until a leader declines updates for a lack of room."""
        count_before = self._declined_count()
        # After an unplanned election, the updates that are already in the log no longer count toward the limit.
        for _ in range(_OVERLOAD_ATTEMPTS):
            self._burst_while_stalled(count_before)
            self.wait_settled()
            if self._declined_count() > count_before:
                return
        raise AssertionError("no leader was overloaded")

    def _burst_while_stalled(self, declined_before: int) -> None:
        before = self.admin.request_log_info()
        end_index = before.last_index + 2 * _OVERLOAD_COUNT * len(PRODUCERS)

        def is_decided() -> bool:
            info = self.admin.request_log_info()
            return self._declined_count() > declined_before or info.term != before.term or info.last_index >= end_index

        self._stall_file.touch()
        self.begin_burst(_OVERLOAD_COUNT, _OVERLOAD_COUNT)
        wait_for(is_decided, "an overloaded leader")
        self._stall_file.unlink()

    def _declined_count(self) -> int:
        dropped: Counter[str] = Counter()
        for peer_id in self.ids:
            dropped.update(self.status(peer_id)["dropped"])
        return dropped["too many uncommitted updates"] + dropped["too many uncommitted updates per client"]


def check_numbers(cluster: ProducerCluster, peer_id: str, totals: dict[int, int]) -> None:
    counts: Counter[int] = Counter()
    for entry in cluster.entries(peer_id):
        if entry.is_state:
            producer, number, _ = HEADER.unpack_from(entry.data)
            counts[producer] += 1
            assert number == counts[producer], f"entry {entry.index} of {peer_id}, by {PRODUCERS[producer].__name__}"
    assert counts == totals


@pytest.mark.timeout(0)  # Each step has a deadline.
def test_updates_arrive_once_and_in_order(tmp_path: Path) -> None:
    with ProducerCluster(tmp_path) as cluster:
        cluster.start()
        wait_for(lambda: all(cluster.status(each)["admission"] is None for each in cluster.ids), "the admission")
        cluster.start_producers()
        cluster.wait_settled()
        faults = (cluster.transfer_leadership, cluster.pause_leader, cluster.kill_leader)
        round_count = math.ceil(UPDATE_COUNT / _ROUND_UPDATES_MAX)
        small_count = math.ceil(UPDATE_COUNT / (round_count * len(faults) * len(PRODUCERS)))
        first_term = cluster.admin.request_log_info().term
        for _ in range(round_count):
            for fault in faults:
                total_before = cluster.burst_total
                cluster.begin_burst(small_count, _LARGE_COUNT)
                cluster.wait_burst_updates(total_before + 1)
                fault()
                cluster.wait_settled()
            cluster.overload()
        totals = cluster.stop_producers()
        cluster.wait_settled()
        term_count = cluster.admin.request_log_info().term - first_term + 1
        cluster.stop()
        for peer_id in cluster.ids:
            check_numbers(cluster, peer_id, totals)
    assert sum(totals.values()) >= UPDATE_COUNT
    print(f"{sum(totals.values()):,} updates in order, after {round_count} of each fault, and {term_count} terms")
    shutil.rmtree(tmp_path / "data")  # pytest would keep hundreds of megabytes.
