"""Members with different versions of the code, and data that other code has written."""

from __future__ import annotations

import contextlib
import threading
import time
from dataclasses import make_dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from support.clusters.applications import KeyValueCluster
from support.clusters.embedded import SECRET, EmbeddedCluster
from support.clusters.local_cluster import admitted, wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft import (
    Client,
    CommandError,
    ConfigurationError,
    HistoryLostError,
    KeyValue,
    ObjectLimits,
    Peer,
    Replicated,
    RequestTimeoutError,
    SchemaError,
    Table,
    command,
    query,
)
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, new_request_id
from zmqraft.server import DataSettings, PeerAddress, Settings
from zmqraft.server.monitor.source import source_of
from zmqraft.server.runtime.parts import open_log, open_persistence


class Old(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

    @query
    def get(self) -> int:
        return self.total


class Extended(Old):
    @command
    def double(self) -> int:
        self.total *= 2
        return self.total

    @query
    def half(self) -> int:
        return self.total // 2


class RenamedCommand(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def increment(self) -> int:
        self.total += 1
        return self.total


class Upgraded(Old):
    version = 2

    def upgrade(self, old_version: int) -> None:
        self.total *= 100


@pytest.fixture(autouse=True)
def _await_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a leader wait for members that are slow to report, or to take over, instead of refusing the call."""
    monkeypatch.setattr("zmqraft.replicated.leader.clock.REPORT_INTERVAL", WAIT_TIMEOUT_S)


def deploy(cluster: EmbeddedCluster, cls: type[Replicated], ids: str = "") -> None:
    cluster.start(lambda: {"Counter": cls()}, ids)


def test_start_waits_for_the_fix_of_a_failed_upgrade(tmp_path: Path) -> None:
    """The fix has the same versions and methods, so its manifest is already stored."""

    class Broken(Upgraded):
        def upgrade(self, old_version: int) -> None:
            raise ValueError

    class Fixed(Upgraded):
        def upgrade(self, old_version: int) -> None:
            time.sleep(0.3)

    for counter in (Old(), Broken(), Fixed()):
        read = (
            pytest.raises(SchemaError, match="upgrade failed") if type(counter) is Broken else contextlib.nullcontext()
        )
        with Peer.local({"Counter": counter}, tmp_path), read:
            assert counter.total == 0


@pytest.mark.parametrize("too_low", [{"upgrade_size": 10_000}, {"upgrade_timeout": 0.1}], ids=["size", "timeout"])
def test_raised_limit_of_a_failed_upgrade_rolls_out(cluster: EmbeddedCluster, too_low: dict[str, Any]) -> None:
    """A StatefulSet restarts the next peer only once the previous peer is ready, and the leader may come last."""
    is_slow = threading.Event()
    if "upgrade_timeout" in too_low:
        is_slow.set()

    class Large(Upgraded):
        def __init__(self) -> None:
            super().__init__()
            self.text = ""

        def upgrade(self, old_version: int) -> None:
            self.text = "x" * 20_000
            while is_slow.is_set():
                time.sleep(0.01)

    def reports_failure(peer: Any) -> bool:
        return "upgrade of Counter has failed" in str(source_of(peer).readiness_error())

    def raise_limit(peer_id: str) -> None:
        deploy(cluster, Large, peer_id)
        health = source_of(cluster.peers[peer_id])
        wait_for(lambda: health.readiness_error() is None, f"{peer_id} to be ready")

    deploy(cluster, Old)
    wait_for(lambda: all(cluster.raft(each).is_admitted for each in "abc"), "admission")
    observed = Large()
    observer = cluster.observer({"Counter": observed})
    cluster.start(lambda: {"Counter": Large()}, limits=ObjectLimits(**too_low))
    cluster.elect("a")
    wait_for(lambda: all(map(reports_failure, [observer, *cluster.peers.values()])), "the failure")
    with pytest.raises(SchemaError, match="upgrade failed"):
        observer.apply(observed.add)

    raise_limit("c")
    raise_limit("b")
    assert reports_failure(cluster.peers["a"])
    is_slow.clear()
    raise_limit("a")
    assert cluster.peers["a"].apply(cluster.objects["a"]["Counter"].add) == 1
    wait_for(lambda: source_of(observer).readiness_error() is None, "the observer to be ready")


def test_leader_without_method_hands_over(cluster: EmbeddedCluster) -> None:
    deploy(cluster, Old)
    deploy(cluster, Extended, "c")
    client = cluster.client().options(object="Counter")
    assert client.apply(Old.add) == 1
    cluster.elect("a")
    assert cluster.peers["c"].apply(cluster.objects["c"]["Counter"].double) == 2
    cluster.elect("b")
    assert client.query(Extended.half) == 1


def test_new_leader_waits_for_reports_before_refusing(cluster: EmbeddedCluster) -> None:
    """Otherwise, calls of new methods would fail after each election of a rolling deploy."""
    deploy(cluster, Old)
    deploy(cluster, Extended, "c")
    client = cluster.client().options(object="Counter")
    client.apply(Old.add)
    cluster.elect("b")
    with cluster.stalled("c"):
        cluster.elect("a")
        for call in (lambda c: c.apply(Extended.double), lambda c: c.query(Extended.half)):
            with pytest.raises(RequestTimeoutError):
                call(client.options(timeout=0.2))
    assert client.apply(Extended.double) > 1


@pytest.mark.parametrize("is_query", [False, True])
def test_call_outlasts_failed_handover(
    cluster: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch, is_query: bool
) -> None:
    monkeypatch.setattr("zmqraft.replicated.agent.agent.REPORT_INTERVAL", 1)
    monkeypatch.setattr("zmqraft.replicated.leader.clock._REPORT_TTL", WAIT_TIMEOUT_S)
    deploy(cluster, Old)
    deploy(cluster, Extended, "c")
    cluster.elect("a")
    transfer = cluster.raft("a").engine.transfer

    def fail_once(*args: object, **options: object) -> None:
        # The leader is no longer new, so it only waits for members that have reported.
        monkeypatch.setattr("zmqraft.replicated.leader.clock.REPORT_INTERVAL", 0)
        del transfer.begin

    transfer.begin = fail_once  # type: ignore[assignment, method-assign]
    client = cluster.client().options(object="Counter")
    assert (client.query(Extended.half) if is_query else client.apply(Extended.double)) == 0
    assert "begin" not in vars(transfer)


def test_leadership_does_not_bounce(cluster: EmbeddedCluster) -> None:
    """After a rename, no code has both commands. Leadership only moves to the newer code."""
    deploy(cluster, Old)
    deploy(cluster, RenamedCommand, "c")
    cluster.elect("a")
    client = cluster.client().options(object="Counter")
    assert client.apply(RenamedCommand.increment) == 1
    cluster.elect("c")
    for total in (2, 3, 4):
        assert client.apply(RenamedCommand.increment) == total
        with pytest.raises(
            CommandError, match=r"not run: the code of the leader, c, has no command or query 'Counter\.add'"
        ):
            client.apply(Old.add)


@pytest.mark.quick
def test_upgrade_waits_for_all_members(cluster: EmbeddedCluster) -> None:
    """Meanwhile, a member with the old code serves the old callers."""
    deploy(cluster, Old)
    deploy(cluster, Upgraded, "ab")
    cluster.elect("a")
    peer, counter = cluster.peers["a"], cluster.objects["a"]["Counter"]
    client = cluster.client().options(object="Counter")
    assert client.apply(Old.add) == 1
    cluster.elect("b")
    assert client.query(Old.get) == 1
    with pytest.raises(SchemaError, match=r"waits for the new code on c$"):
        _ = counter.total
    deploy(cluster, Upgraded, "c")
    assert peer.apply(counter.add) == 101


class Prices(Replicated):
    def __init__(self) -> None:
        self.prices = Table({"tea": 2})

    @command
    def put(self, price: int) -> int:
        self.prices["tea"] = price
        return price

    @query
    def get(self) -> int:
        return self.prices["tea"]


class PricesInCents(Prices):
    version = 2

    def upgrade(self, old_version: int) -> None:
        self.prices["tea"] *= 100


def test_old_caller_is_refused_after_upgrade_except_for_retries(single: EmbeddedCluster) -> None:
    deploy(single, Prices)
    client, observer = single.client().options(object="Counter"), single.observer({"Counter": (old := Prices())})
    watch = client.watch(Prices, "prices")
    first = next(watch)
    assert first.value == 2
    assert client.options(idempotency_key="first").apply(Prices.put, 3) == next(watch).value == 3
    deploy(single, PricesInCents)
    observer.refresh()
    for call in (
        *(lambda: client.apply(Prices.put, 4), lambda: observer.apply(old.put, 4)),
        *(lambda: client.query(Prices.get), old.get, lambda: old.prices, lambda: next(watch)),
    ):
        with pytest.raises(SchemaError, match=r"Counter was upgraded to version 2, but .* has version 1"):
            call()
    assert client.options(idempotency_key="first").apply(Prices.put, 3) == 3
    assert client.query(PricesInCents.get) == 300
    with pytest.raises(HistoryLostError, match="predate the upgrade"):
        next(client.watch(PricesInCents, "prices", revision=first.revision))


def user_class(*fields: Any) -> type:
    return make_dataclass("User", ["name", *fields])


def test_client_reads_recorded_default_whichever_code_leads(single: EmbeddedCluster) -> None:
    first, second, third = user_class(), user_class(("plan", str, "free")), user_class(("plan", str, "pro"))
    peer, kv = single.start(KeyValue, types=[first])
    peer.apply(kv.put, "ada", first("Ada"))
    client = single.enter_context(Client(single.urls, types=[third], **single.options()))
    for code in (second, third, first):
        single.start(KeyValue, types=[code])
        assert client.query(KeyValue.get, "ada") == next(KeyValue.watch(client)).value == third("Ada", "free")


@pytest.mark.parametrize("ids", ["a", "abc"])
def test_code_that_cannot_read_the_data_does_not_start(tmp_path: Path, ids: str) -> None:
    old, new = user_class(), user_class("email")
    with EmbeddedCluster(tmp_path, ids) as cluster:
        peer, kv = cluster.start(KeyValue, types=[old])
        peer.apply(kv.put, "ada", old("Ada"))
        peer.close()
        # The second attempt shows that the first has not recorded its field.
        for _ in range(2):
            with pytest.raises(SchemaError, match=r"nothing was changed.*User.email has no constant default"):
                cluster.peer("a", KeyValue(), types=[new]).start()
        peer, kv = cluster.start(KeyValue, "a", types=[new], wait=False)
        for use in (partial(peer.apply, kv.put, "bob", 1), kv.keys):
            with pytest.raises(SchemaError):
                use()
        wait_for(lambda: cluster.raft("a").error, "the peer to stop")
        _, kv = cluster.start(KeyValue, "a", types=[old])
        assert kv.items() == {"ada": old("Ada")}
        with pytest.raises(SchemaError, match=r"User\.email has no constant default"):
            cluster.observer(KeyValue(), types=[new])


def test_removal_is_reported_at_startup(single: EmbeddedCluster, caplog: pytest.LogCaptureFixture) -> None:
    deploy(single, Old)
    single.client().options(object="Counter").apply(Old.add)
    assert "lacks stored data" not in caplog.text
    deploy(single, Replicated)
    assert "a: this code lacks stored data: attribute Counter.total. The data is kept" in caplog.text
    deploy(single, Old)
    assert single.objects["a"]["Counter"].total == 1


@pytest.mark.parametrize("magic", [b"\xc1\x01", b"\xc1\x08", b"\xc1\x09"])
def test_data_of_earlier_builds_is_refused_and_untouched(single: EmbeddedCluster, magic: bytes) -> None:
    directory = single.directory / "a"
    peers = (PeerAddress("a", single.urls["a"]),)
    settings = admitted(Settings(id="a", peers=peers, secret=SECRET.encode(), data=DataSettings(directory)))
    with contextlib.closing(open_log(settings)) as log, contextlib.closing(open_persistence(settings)) as state:
        state.update_vote(1, "a")
        call = magic + b"\x94\xabCounter.add\x00\xc4\x01\x80\x80"
        log.append(EntryBatch.from_entries([LogEntry(1, 1, EntryType.STATE, new_request_id(), call)]))
        log.sync()

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}

    before = files()
    with pytest.raises(ConfigurationError, match=rf"has format {magic[1]}, but .* only format 10"):
        single.peer("a", {"Counter": Old()}).start()
    assert files() == before


def test_edited_command_keeps_committed_data(tmp_path: Path) -> None:
    code = """
class Account(Replicated):
    def __init__(self):
        self.balance = 1000
    @command
    def pay(self, amount):
        if amount > 100:
            raise ValueError("over the limit")
        self.balance -= amount
objects.append(account := Account())
"""
    with KeyValueCluster(tmp_path, members="a") as cluster:
        cluster.roll(code)
        errors = [cluster.evaluate("a", f"error_of(peer.apply, account.pay, {amount})") for amount in (50, 400)]
        assert errors == [None, "ValueError('over the limit')"]
        cluster.roll(code.replace("> 100", "> 500").replace("= 1000", "= 0"))
        assert cluster.evaluate("a", "peer.refresh() or account.balance") == 950
        assert cluster.evaluate("a", "peer.apply(account.pay, 400) or account.balance") == 550
