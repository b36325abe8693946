"""Shared and separate producers keep their promises under kills, pauses, delayed messages, full disks and early closes.

A log only grows. So if it finally has each update once and in order, it has always had a prefix of what was sent.
ZMQRAFT_PRODUCER_ROUNDS sets how often each fault occurs.

To run shared and separate producers through 20 rounds of kills, pauses, delayed messages, full disks and early closes::

    ZMQRAFT_PRODUCER_ROUNDS=20 pytest tests/chaos/test_producers.py -s
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import os
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

import zmqraft.asyncio
from chaos.producers import HEADER, LARGE_SIZE
from chaos.test_order import ProducerCluster
from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S
from support.network.tcp_proxy import Links
from zmqraft import ClosedError, ProducerError, RequestTimeoutError, ZmqRaftProducer
from zmqraft.protocol import new_request_id

ROUND_COUNT = int(os.environ.get("ZMQRAFT_PRODUCER_ROUNDS", "1"))
#: Low enough that senders wait for capacity during a fault.
_IN_FLIGHT_MAX = 300
#: The timeout of `send` and `flush`, in seconds. The senders continue after it.
_CALL_TIMEOUT_S = 0.2


async def _result(call: Any) -> Any:
    return await call if inspect.isawaitable(call) else call


class Service:
    """Owns one producer at a time, and resends what each has left unconfirmed through the next.

    Args:
        connect: Returns a new producer.
        senders: The numbers of the threads or tasks that share the producer.
        closes_early: Whether the producer is replaced during each fault.

    Attributes:
        sent: The number of sends that have returned, by sender.
        flushes: The result of each flush that has returned, and `sent` before its call.
        counts: The number of events, by kind.
    """

    def __init__(self, connect: Callable[[], Any], senders: Sequence[int], *, closes_early: bool) -> None:
        self.sent = dict.fromkeys(senders, 0)
        self.flushes: list[tuple[int, dict[int, int]]] = []
        self.counts: Counter[str] = Counter()
        self.closes_early = closes_early
        self.must_close = threading.Event()
        self._connect = connect
        self._is_stopping = False

    def stop(self) -> None:
        self._is_stopping = True
        self.must_close.set()

    async def run(self) -> None:
        unconfirmed: Sequence[tuple[bytes | None, bytes]] = []
        is_last = False
        while not is_last:
            producer = self._connect()
            for request_id, data in unconfirmed:
                await _result(producer.send(data, request_id=request_id, timeout=WAIT_TIMEOUT_S))
                self.counts["resent updates"] += 1
            senders = asyncio.gather(*(self._run_sender(producer, sender) for sender in self.sent))
            await asyncio.to_thread(self.must_close.wait)
            is_last = self._is_stopping
            # The senders are still running, so each of their calls races with the close.
            unconfirmed = []
            try:
                await _result(producer.close(timeout=WAIT_TIMEOUT_S if is_last else 0))
            except ProducerError as error:
                unconfirmed = error.unconfirmed
            await senders
            self.must_close.clear()
            if self._is_stopping:
                self.must_close.set()
        assert not unconfirmed

    async def _run_sender(self, producer: Any, sender: int) -> None:
        sending = self._send_forever(producer, sender)
        with contextlib.suppress(ProducerError, ClosedError):
            await (asyncio.to_thread(asyncio.run, sending) if isinstance(producer, ZmqRaftProducer) else sending)
        assert self.must_close.is_set(), "a fault has failed the producer"

    async def _send_forever(self, producer: Any, sender: int) -> None:
        random = Random(f"{sender} {self.sent[sender]}")
        while True:
            try:
                for _ in range(random.choice((1, 5, 50))):
                    size = LARGE_SIZE if random.random() < 0.002 else 0
                    data = HEADER.pack(sender, self.sent[sender] + 1, False).ljust(size)
                    request_id = new_request_id() if random.random() < 0.1 else None
                    await _result(producer.send(data, request_id=request_id))
                    self.sent[sender] += 1
                if random.random() < 0.3:
                    sent_before = self.sent.copy()
                    self.flushes.append((await _result(producer.flush()), sent_before))
            except RequestTimeoutError:
                self.counts["timeouts"] += 1
            await asyncio.sleep(random.uniform(0, 0.1))

    def check(self, indexes: Mapping[int, Sequence[int]]) -> None:
        """Check the calls against the indexes that each sender's updates have in a log."""
        assert {sender: len(indexes[sender]) for sender in self.sent} == self.sent
        for flushed_index, sent_before in self.flushes:
            for sender, count in sent_before.items():
                assert count == 0 or indexes[sender][count - 1] <= flushed_index, f"update {count} of sender {sender}"
        assert bool(self.counts["resent updates"]) == self.closes_early


class ServiceCluster(ProducerCluster):
    """Three peers, each behind a proxy, and a service of each kind."""

    command = (*ProcessCluster.command, "--state-machine", "chaos.producers:DiskFiller")

    def __init__(self, directory: Path, links: Links) -> None:
        super().__init__(directory)
        self.services: list[Service] = []
        self._links = links
        self._proxy_of = {peer_id: links.open(port) for peer_id, port in self.ports.items()}
        # Clients use the URLs of the configuration, so those must lead to the proxies.
        for peer_id, proxy in self._proxy_of.items():
            self.urls[peer_id] = self.urls[peer_id].replace(f":{proxy.target}?", f":{proxy.port}?")
        for peer_id, proxy in self._proxy_of.items():
            self.configure(peer_id, router={"bind": f"tcp://127.0.0.1:{proxy.target}"})

    def start_services(self, stack: contextlib.ExitStack) -> None:
        """Run the services until ``stack`` ends, which raises their errors."""
        options: dict[str, Any] = {"timeout": _CALL_TIMEOUT_S, "in_flight_max": _IN_FLIGHT_MAX}
        classes: Any = (ZmqRaftProducer, zmqraft.asyncio.ZmqRaftProducer)
        numbers = itertools.count()
        for producer_class, sender_count, closes_early in itertools.product(classes, (1, 3), (False, True)):
            connect = partial(producer_class, self.endpoints, secret=SECRET, keys=self.keys / "writer", **options)
            service = Service(connect, [*itertools.islice(numbers, sender_count)], closes_early=closes_early)
            self.services.append(service)
            thread = stack.enter_context(ThreadPoolExecutor(1))
            stack.callback(thread.submit(asyncio.run, service.run()).result)
            stack.callback(service.stop)

    def wait_more(self, what: str, count: Callable[[Service], int]) -> None:
        """Wait until each service has counted a call that begins from now on."""
        targets = {service: count(service) + len(service.sent) + 1 for service in self.services}
        wait_for(lambda: all(count(service) >= target for service, target in targets.items()), what)

    def wait_flushes(self) -> None:
        self.wait_more("flushes", lambda service: len(service.flushes))

    def wait_timeouts(self) -> None:
        self.wait_more("timeouts", lambda service: service.counts["timeouts"])

    def indexes(self, peer_id: str) -> dict[int, list[int]]:
        """Return the indexes of each sender's updates, which must be in order, without gaps or duplicates."""
        indexes = defaultdict(list)
        for entry in self.entries(peer_id):
            if entry.is_state:
                sender, number, _ = HEADER.unpack_from(entry.data)
                indexes[sender].append(entry.index)
                assert number == len(indexes[sender]), f"entry {entry.index} of {peer_id}, by sender {sender}"
        return indexes

    # --- faults -------------------------------------------------------------------------------------------------------

    def close_early(self) -> None:
        for service in self.services:
            if service.closes_early:
                service.must_close.set()
        wait_for(lambda: not any(service.must_close.is_set() for service in self.services), "the early closes")

    def delay_messages(self, meanwhile: Callable[[], None]) -> None:
        """Hold the requests to the leader, and its replies. It stays the leader, because its own requests pass."""
        proxy = self._proxy_of[self.leader_id()]
        stopped_before = proxy.stopped
        self._links.hold(proxy)
        wait_for(lambda: proxy.stopped >= stopped_before + len(self.services), "delayed messages")
        meanwhile()
        self._links.restore(proxy)

    def fill_disks(self, meanwhile: Callable[[], None]) -> None:
        marker = self.directory / "full"
        marker.touch()
        wait_for(lambda: all(self.status(each)["diskShortage"] for each in self.ids), "full disks")
        self.wait_timeouts()
        meanwhile()
        self.wait_timeouts()
        marker.unlink()


@pytest.mark.timeout(120 * (ROUND_COUNT + 1))
def test_logs_have_each_sent_update_once_and_in_order(tmp_path: Path) -> None:
    with Links() as links, ServiceCluster(tmp_path, links) as cluster:
        cluster.start()
        wait_for(lambda: all(cluster.status(each)["admission"] is None for each in cluster.ids), "the admission")
        faults = (cluster.delay_messages, cluster.fill_disks, cluster.pause_leader, cluster.kill_leader)
        with contextlib.ExitStack() as stack:
            cluster.start_services(stack)
            cluster.wait_flushes()
            for fault in faults * ROUND_COUNT:
                fault(cluster.close_early)
                cluster.wait_flushes()
        cluster.wait_settled()
        cluster.stop()
        for peer_id in cluster.ids:
            indexes = cluster.indexes(peer_id)
            for service in cluster.services:
                service.check(indexes)
    for service in cluster.services:
        print(f"{sum(service.sent.values()):,} updates, {len(service.flushes):,} flushes, {dict(service.counts)}")
