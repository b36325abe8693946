"""The outbox of docs/streaming.md, "Surviving a producer's crash", delivers each order once and in order."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from support.docs.markdown import code_of
from support.process import PYTHON, Process, program
from zmqraft.testing import LocalCluster

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/streaming"
GUIDE = (ROOT / "docs/streaming.md").read_text(encoding="utf-8")
(INSERT,) = [code for code in code_of(GUIDE, "python") if "INSERT INTO outbox" in code]


def column(path: str, query: str) -> list[object]:
    with contextlib.closing(sqlite3.connect(path, timeout=WAIT_TIMEOUT_S)) as database:
        return [value for (value,) in database.execute(query)]


def outbox_ids() -> list[object]:
    return column("shop.db", "SELECT id FROM outbox ORDER BY id")


class Shop:
    """The example's cluster, relays and consumer."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self.orders: list[str] = []
        self.cluster = stack.enter_context(LocalCluster())
        self.cluster.client().request_update(b"a line of producer.py\n")
        shutil.copy(self.cluster.config, "cluster.yaml")

    def start_relay(self, pause_after: str | None = None) -> Process:
        wrapper = [program("pausing_relay"), pause_after] if pause_after else []
        relay = self._stack.enter_context(Process(*PYTHON, *wrapper, EXAMPLE / "relay.py", "shop.db"))
        wait_for(lambda: column("shop.db", "SELECT name FROM sqlite_master"), "the outbox")
        return relay

    def add_orders(self) -> None:
        for _ in range(5):
            self.orders.append(f"tea {len(self.orders)}")
            exec(INSERT.replace("green tea", self.orders[-1]), {})

    def check_delivery(self) -> None:
        """Wait for an empty outbox, run the consumer up to the end of the log, and kill it."""
        wait_for(lambda: not outbox_ids(), "an empty outbox")
        index = self.cluster.client().request_update(b"end")
        with Process(*PYTHON, EXAMPLE / "orders.py", "orders.db") as consumer:
            while int(consumer.readline().split()[-1]) < index:
                pass
        assert column("orders.db", "SELECT data FROM orders ORDER BY rowid") == self.orders

    def has_duplicates_in_log(self) -> bool:
        entries = self.cluster.client().request_entries(0)
        return sum(entry.data.startswith(b"order ") for entry in entries) > len(self.orders)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with contextlib.chdir(tmp_path), contextlib.ExitStack() as stack:
        yield Shop(stack)


def test_killed_relays(shop: Shop) -> None:
    for method in ("send", "flush"):
        relay = shop.start_relay(pause_after=method)
        shop.add_orders()
        relay.readline()
        relay.stop(signal.SIGKILL)
    shop.start_relay()
    shop.cluster.crash(shop.cluster.leader().id)
    shop.check_delivery()
    assert shop.has_duplicates_in_log()


@pytest.mark.parametrize("method", ["send", "flush"])
def test_outbox_drains_and_refills_while_a_relay_is_paused(shop: Shop, method: str) -> None:
    paused = shop.start_relay(pause_after=method)
    shop.add_orders()
    paused.readline()
    old_ids = outbox_ids()
    with shop.start_relay():
        shop.check_delivery()
    shop.add_orders()
    assert outbox_ids() == old_ids
    paused.send("continue")
    shop.check_delivery()
    assert shop.has_duplicates_in_log()


def test_ctrl_c_during_an_outage(shop: Shop) -> None:
    peer_ids = [*shop.cluster.peers]
    for peer_id in peer_ids:
        shop.cluster.crash(peer_id)
    relay = shop.start_relay()
    shop.add_orders()
    relay.wait_until(lambda: relay.log, "the warning of the outage")
    assert relay.stop(signal.SIGINT) != 0
    assert len(outbox_ids()) == len(shop.orders)
    shop.start_relay()
    for peer_id in peer_ids:
        shop.cluster.restart(peer_id)
    shop.check_delivery()


def test_recreated_cluster(shop: Shop) -> None:
    with shop.start_relay():
        shop.add_orders()
        shop.check_delivery()
    with LocalCluster() as shop.cluster:
        shutil.copy(shop.cluster.config, "cluster.yaml")
        with Process(*PYTHON, EXAMPLE / "orders.py", "orders.db") as consumer:
            wait_for(lambda: "HistoryLostError" in str(consumer.log), "the consumer's error")
        (remedy,) = re.findall("Run only `(.*?)`", GUIDE)
        with contextlib.closing(sqlite3.connect("orders.db")) as database, database:
            database.execute(remedy)
        with shop.start_relay():
            shop.add_orders()
            shop.check_delivery()
