"""``zmqraft doctor`` reports the problems of replicated objects, without application data."""

from __future__ import annotations

import dataclasses
import enum
import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.clusters.embedded import SECRET, EmbeddedCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_url, printed, run_command
from zmqraft import Client, CommandError, JobQueue, KeyValue, ObjectLimits, Peer, Replicated, command, query
from zmqraft.cli.options import ClusterAddress
from zmqraft.replicated.agent import agent
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.store import timers
from zmqraft.server.monitor.checks import run_checks
from zmqraft.server.monitor.findings import Finding
from zmqraft.server.monitor.object_checks import describe_unused
from zmqraft.server.monitor.probe import Cluster

#: Findings that a busy test machine can cause.
_BUSY = {"slow disk", "disk filling", "many elections"}
#: Application data, which the status must not contain.
PRIVATE = "ada@example.com"
RELEASED = threading.Event()


class Office(Replicated):
    def __init__(self) -> None:
        self.users: list[str] = []

    @command
    def refuse(self, user: str) -> None:
        raise TypeError(user)

    @command
    def look_up(self, user: str) -> int:
        return dict[str, int]()[user]

    @command
    def typo(self, user: str) -> None:
        getattr(self, user)

    @query
    def count(self) -> int:
        return len(users)  # type: ignore[name-defined]  # noqa: F821

    @command
    def add(self, count: int) -> None:
        self.users += [PRIVATE] * count
        time.sleep(0.02)

    @command
    def block(self) -> None:
        RELEASED.wait(WAIT_TIMEOUT_S)

    @command
    def schedule(self, user: str) -> None:
        self.call_later(0, self.look_up, user)


class WithoutCommands(Replicated):
    def __init__(self) -> None:
        self.users: list[str] = []


class Emptied(Replicated):
    """Has removed the attribute of `Office`."""


class Upgraded(Office):
    version = Office.version + 1

    def upgrade(self, version: int) -> None:
        pass


class Broken(Upgraded):
    def upgrade(self, version: int) -> None:
        raise ValueError(PRIVATE)


class Hosts(EmbeddedCluster):
    """Embedded peers, whose code can be replaced."""

    def deploy(self, peer_id: str, office: Replicated | None, **limits: Any) -> Peer:
        objects = {} if office is None else {"Office": office}
        self.start(lambda: objects, peer_id, wait=len(self.urls) == 1, limits=ObjectLimits(**limits))
        return self.peers[peer_id]

    def probe(self) -> Cluster:
        cluster = ClusterAddress((*self.urls.values(),), SECRET.encode(), WAIT_TIMEOUT_S).probe()
        assert PRIVATE not in json.dumps([peer.status for peer in cluster.peers])
        public = run_checks(dataclasses.replace(cluster, is_public=True))
        assert [each.kind for each in public] == [each.kind for each in run_checks(cluster)]
        assert __file__ not in repr(public)
        return cluster

    def expect(self, *kinds: str) -> list[Finding]:
        """Wait until exactly these findings are reported, and return them."""
        found: list[Finding] = []

        def matches() -> bool:
            found[:] = findings(self.probe())
            print(found)
            return [each.kind for each in found] == [*kinds]

        wait_for(matches, f"the findings {kinds}")
        return found


def findings(cluster: Cluster) -> list[Finding]:
    return [each for each in run_checks(cluster) if each.kind not in _BUSY]


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    monkeypatch.setattr(agent, "_ORPHANS_INTERVAL", 0.05)
    with Hosts(tmp_path, "a") as started:
        yield started


def test_deliberate_exceptions_are_normal(hosts: Hosts) -> None:
    peer = hosts.deploy("a", office := Office())
    for method in (office.refuse, office.look_up):
        with pytest.raises((TypeError, KeyError)):
            peer.apply(method, PRIVATE)
    assert findings(hosts.probe()) == []
    hosts.deploy("a", None).drop("Office")
    peer = hosts.deploy("a", store := KeyValue())
    with pytest.raises(TypeError):
        peer.apply(store.put, 1, 1)  # type: ignore[arg-type]
    assert hosts.probe().objects["a"].commands["Office.put"].bugs == 0


def test_bug_is_reported_for_ten_minutes(hosts: Hosts, caplog: pytest.LogCaptureFixture) -> None:
    peer = hosts.deploy("a", office := Office())
    for _ in range(2):
        with pytest.raises(AttributeError):
            peer.apply(office.typo, PRIVATE)
    with Client(hosts.urls, secret=SECRET) as client, pytest.raises(NameError):
        client.query(Office.count)
    in_query, in_command = hosts.expect("failing command", "failing command")
    assert f"NameError at {__file__}:" in in_query.message
    assert "Office.typo hit a bug in 2 of 2 calls on a" in in_command.message
    assert f"AttributeError at {__file__}:" in in_command.message
    assert caplog.text.count("Office.typo seems to have a bug") == 1
    cluster = hosts.probe()
    for incident in cluster.objects["a"].incidents:
        incident.age_seconds += 600
    assert findings(cluster) == []


def test_slow_command(hosts: Hosts) -> None:
    peer = hosts.deploy("a", office := Office())
    peer.apply(office.add, 1)
    assert findings(hosts.probe()) == []
    for _ in range(9):
        peer.apply(office.add, 1)
    assert "I/O" in hosts.expect("slow command")[0].remedy
    for count in (5000, 1):
        peer.apply(office.add, count)
    assert "plain attribute Office.users. Make that a Table" in hosts.expect("slow command")[0].remedy


def test_aborted_command_and_abandoned_thread(hosts: Hosts) -> None:
    RELEASED.clear()
    peer = hosts.deploy("a", office := Office(), command_timeout=1)
    with pytest.raises(CommandError, match="aborted"):
        peer.apply(office.block)
    _, aborted = hosts.expect("abandoned threads", "aborted command")
    assert "Office.block exceeded its time limit of 1 s in 1 of 1 calls" in aborted.message
    RELEASED.set()
    hosts.expect("aborted command")


@pytest.fixture
def nothing_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.replicated.leader.invoker._SLOW_SECONDS", WAIT_TIMEOUT_S)


@pytest.mark.usefixtures("nothing_is_slow")
def test_failing_timer(hosts: Hosts) -> None:
    hosts.deploy("a", office := Office()).apply(office.schedule, PRIVATE)
    (finding,) = hosts.expect("retrying timer")
    assert "A timer for Office.look_up" in finding.message
    assert f"KeyError at {__file__}:" in finding.message


@pytest.mark.usefixtures("nothing_is_slow")
def test_failed_timer(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "ATTEMPTS_MAX", 1)
    peer = hosts.deploy("a", office := Office())
    for _ in range(3):
        peer.apply(office.schedule, PRIVATE)
    (finding,) = hosts.expect("failed timer")
    assert "Failed timers in total: 3." in finding.message
    assert "zmqraft timers retry" in finding.remedy


@pytest.mark.usefixtures("nothing_is_slow")
def test_waiting_timer(hosts: Hosts) -> None:
    hosts.deploy("a", office := Office()).apply(office.schedule, PRIVATE)
    hosts.deploy("a", WithoutCommands())
    (finding,) = hosts.expect("waiting timer")
    assert "has no command 'Office.look_up'" in finding.message


def test_idempotency_quota(hosts: Hosts) -> None:
    peer = hosts.deploy("a", office := Office(), idempotency_size=50)
    peer.options(idempotency_key="order").apply(office.add, 1)
    hosts.expect("idempotency quota")
    # The same full quota is normal once the window is twice the minimum.
    hosts.deploy("a", Office(), idempotency_size=50, idempotency_ttl_min=0.001)
    hosts.expect()


def test_failed_migration_and_rollback_after_upgrade(hosts: Hosts) -> None:
    hosts.deploy("a", Office())
    hosts.deploy("a", Broken())
    (finding,) = hosts.expect("failed migration")
    assert f"Office.upgrade failed, and changed nothing: ValueError at {__file__}:" in finding.message
    hosts.deploy("a", Upgraded())
    hosts.expect()
    hosts.deploy("a", Office())
    hosts.expect("outdated code")


def test_dropped_object_is_no_longer_orphaned(hosts: Hosts) -> None:
    hosts.deploy("a", Office())
    peer = hosts.deploy("a", None)
    assert "object Office" in hosts.expect("orphaned data")[0].message
    peer.drop("Office")
    hosts.expect()


def test_state_quota(hosts: Hosts) -> None:
    peer = hosts.deploy("a", store := KeyValue(), state_size=100_000)
    for key, size in (("a", 85_000), ("b", 20_000)):
        peer.apply(store.put, key, bytes(size))
        (finding,) = hosts.expect("state quota")
        assert "The largest parts are Office._items" in finding.message
        assert finding.blocks_writes == (key == "b")


def test_stuck_waiting_and_dead_jobs(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    peer = hosts.deploy("a", jobs := JobQueue())
    first, *_ = [peer.apply(jobs.put, PRIVATE, attempts=1, timeout=timeout) for timeout in (None, 3600, None)]
    with peer.lease(ttl=600) as lease:
        peer.apply(jobs.take, lease.id)
        hosts.expect()
        monkeypatch.setattr("zmqraft.server.monitor.object_checks._JOB_AGE_MAX_S", 0)
        hosts.expect("long job", "job backlog")
        peer.apply(jobs.done, lease.id, first, PRIVATE)
        peer.apply(jobs.take, lease.id)
        hosts.expect("job backlog", "dead letters")
        with peer.lease(ttl=600) as other:
            peer.apply(jobs.take, other.id)
            hosts.expect("long job", "dead letters")


def test_undecodable_job(hosts: Hosts) -> None:
    report = dataclasses.make_dataclass("Report", [])
    peer = hosts.deploy("a", jobs := JobQueue[report]())  # type: ignore[valid-type]
    peer.apply(jobs.put, report())
    with Client(hosts.urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
        assert not [*JobQueue.consume(client.options(object="Office"), wait=0)]
    assert "Office has set aside 1 job(s)" in hosts.expect("undecodable jobs")[0].message
    for job in jobs.consume(peer, wait=0):
        with job:
            pass
    hosts.expect()


def test_rolling_deploys(hosts: Hosts) -> None:
    hosts.urls |= {"b": free_url(), "c": free_url()}
    hosts.is_steady = True

    def deploy(peer_ids: str, cls: type[Replicated]) -> None:
        peers = [hosts.deploy(peer_id, cls()) for peer_id in peer_ids]
        wait_for(lambda: all(peer.ready for peer in peers), "readiness")
        # A follower may not know yet which code the others have announced.
        for peer in peers:
            peer.options(timeout=WAIT_TIMEOUT_S).refresh()

    deploy("abc", Office)
    deploy("ab", Upgraded)
    assert hosts.expect("waiting migration")[0].peers == ("c",)
    deploy("ab", Emptied)
    wait_for(lambda: "attribute Office.users" in hosts.probe().objects["a"].orphans, "the orphan")
    hosts.expect()
    deploy("c", Emptied)
    wait_for(lambda: describe_unused(hosts.probe()), "the note")
    hosts.expect()


def roll_back(hosts: Hosts, field: str, member: str) -> None:
    """Store an enum member in a field, and go back to code without the member GOLD, and without the field ``added``."""
    new_plan: Any = enum.Enum("Plan", "FREE GOLD")  # type: ignore[misc]
    old_plan: Any = enum.Enum("Plan", "FREE")  # type: ignore[misc]
    new = dataclasses.make_dataclass("Account", [("known", Any, None), ("added", Any, None)])
    old = dataclasses.make_dataclass("Account", [("known", Any, None)])
    peer, store = hosts.start(KeyValue, "a", types=[new, new_plan])
    peer.apply(store.put, "ada", new(**{field: new_plan[member]}))
    hosts.start(KeyValue, "a", types=[old, old_plan])
    wait_for(lambda: hosts.probe().objects["a"].orphans, "the orphans")


def test_rollback_of_a_field_is_only_a_note(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.server.monitor.verdict.run_checks", findings)
    roll_back(hosts, "added", "FREE")
    result = run_command("doctor", "--secret", SECRET, "--url", hosts.urls["a"])
    assert result.returncode == 0
    assert b"Note: no member's code has the stored field Account.added" in result.stdout


def test_rollback_of_an_enum_member_leaves_unreadable_values(hosts: Hosts, caplog: pytest.LogCaptureFixture) -> None:
    roll_back(hosts, "known", "GOLD")
    (finding,) = hosts.expect("orphaned data")
    assert "enum member Plan.GOLD in KeyValue, so the values that use it cannot be read" in finding.message
    assert "values that use enum member Plan.GOLD in KeyValue cannot be read" in caplog.text


def test_failed_replica(hosts: Hosts) -> None:
    peer = hosts.deploy("a", Office())
    peer._agent.local_copy.fail("the checksum differs")
    (finding,) = hosts.expect("failed replica")
    assert finding.blocks_writes
    cluster = dataclasses.replace(hosts.probe(), members=hosts.urls | {"b": "", "c": ""})
    assert [each.blocks_writes for each in findings(cluster) if each.kind == "failed replica"] == [False]


def test_cluster_time_that_is_ahead_can_be_reset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read = LeaderClock.read
    with Hosts(tmp_path, "a") as hosts:
        with monkeypatch.context() as patch:
            patch.setattr(LeaderClock, "read", lambda *args: read(*args[:-1], args[-1] + 365.5 * 86400))
            hosts.deploy("a", Office())
        hosts.deploy("a", Office())
        (finding,) = hosts.expect("cluster time")
        assert "365 days" in finding.message
        assert "zmqraft timers reset-time" in finding.remedy
        reset = ("timers", "reset-time", "--yes", "-u", hosts.urls["a"], "-k", SECRET)
        printed(*reset)
        hosts.deploy("a", Office())
        hosts.expect()
        assert_fails_in_one_line(run_command(*reset), "is not ahead")
