"""Metrics and health checks of real peers, as seen by Prometheus and Kubernetes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import re
import shutil
import socket
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

import zmqraft.asyncio
from support.clusters.local_cluster import SteadyCluster, admitted, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, write_config
from support.process import running_peer
from zmqraft import Replicated, command
from zmqraft._logging import LOG_QUEUE
from zmqraft.config.settings import WebMonitorSettings
from zmqraft.monitor import PeerCollector
from zmqraft.replicated.agent import hosting
from zmqraft.server import ZmqRaft, build_peer
from zmqraft.server.monitor import app
from zmqraft.server.monitor import source as source_module
from zmqraft.server.monitor.server import serving
from zmqraft.server.monitor.source import Monitored, PeerHealth, source_of
from zmqraft.storage import OsFileSystem
from zmqraft.testing import LocalCluster

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def _wait_for_status(monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, the monitor reports a peer that stalls for less than a second as down."""
    monkeypatch.setattr(PeerHealth, "timeout", WAIT_TIMEOUT_S)


def get(url: str, **headers: str) -> tuple[int, str]:
    """Return the HTTP status and body."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=WAIT_TIMEOUT_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


@contextlib.contextmanager
def served(peer: ZmqRaft | Monitored | None) -> Iterator[str]:
    """Serve the monitor of a peer, and yield its URL."""
    settings = WebMonitorSettings(host="127.0.0.1", port=free_ports(1)[0])
    source = PeerHealth() if peer is None else source_of(peer)
    with serving(settings, lambda: source):
        yield settings.url


def values(text: str) -> dict[str, float]:
    """Return the values of metrics without labels other than the peer."""
    return {
        sample.name: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.labels.keys() <= {"peer"}
    }


@pytest.mark.quick
def test_leader_and_follower_metrics() -> None:
    def summary(peer: ZmqRaft) -> tuple[float, ...]:
        (registry := CollectorRegistry()).register(PeerCollector(peer))
        found = values(text := generate_latest(registry).decode())
        has_applied = found["zmqraft_applied_index"] > 0 and found["zmqraft_sync_seconds_count"] > 0
        followers = text.count('zmqraft_follower_match_index{follower="')
        return found["zmqraft_is_leader"], followers, found["zmqraft_has_leader"], has_applied

    with LocalCluster(None) as cluster:
        peers = cluster.peers.values()
        wait_for(lambda: sorted(map(summary, peers)) == [(0, 0, 1, 1), (0, 0, 1, 1), (1, 2, 1, 1)], "the metrics")


def test_every_metric_is_documented(tmp_path: Path) -> None:
    text = (ROOT / "docs/metrics.md").read_text(encoding="utf-8")
    with zmqraft.Peer("a", {"a": f"127.0.0.1:{free_ports(1)[0]}"}, Purse(), data_dir=tmp_path, secret="") as peer:
        names = {family.name for family in PeerCollector(peer).collect()}
    documented = {
        line.split("`")[1].removesuffix("_total") for line in text.splitlines() if line.startswith("| `zmqraft_")
    }
    # test_scrub.py covers this metric, which is absent until the first scrub.
    names.add("zmqraft_last_scrub_timestamp_seconds")
    # test_read_replicas.py covers these.
    names |= {f"zmqraft_read_replica_{name}" for name in ("following", "lag_entries", "contact_age_seconds")}
    assert names == documented


RELEASED = threading.Event()


class Purse(Replicated):
    def __init__(self) -> None:
        self.money = 1

    @command
    def pay(self) -> None:
        if not self.money:
            raise ValueError("the purse is empty")
        self.money -= 1

    @command
    def count(self) -> int:
        return self.monye  # type: ignore[attr-defined, no-any-return]

    @command
    def block(self) -> None:
        RELEASED.wait(WAIT_TIMEOUT_S)


def test_commands_counted_by_name_and_outcome(tmp_path: Path) -> None:
    purse, registry = Purse(), CollectorRegistry()
    peer = zmqraft.Peer("a", {"a": f"127.0.0.1:{free_ports(1)[0]}"}, purse, data_dir=tmp_path, secret="")
    registry.register(PeerCollector(peer))
    assert registry.get_sample_value("zmqraft_up", {"peer": "a"}) == 0
    with peer:
        peer.apply(purse.pay)
        for _ in range(2):
            with pytest.raises(ValueError, match="empty"):
                peer.apply(purse.pay)
        with pytest.raises(AttributeError):
            peer.apply(purse.count)
        (family,) = (family for family in registry.collect() if family.name == "zmqraft_commands")
    assert {(each.labels["command"], each.labels["outcome"]): each.value for each in family.samples if each.value} == {
        ("Purse.pay", "result"): 1,
        ("Purse.pay", "exception"): 2,
        ("Purse.count", "bug"): 1,
    }


class Shop(Replicated):
    def __init__(self) -> None:
        self.purse = Purse()
        self.stock: zmqraft.Table[int, bytes] = zmqraft.Table()
        self.orders: zmqraft.Queue[int] = zmqraft.Queue()

    @command
    def add(self, number: int) -> None:
        self.stock[number] = bytes(1000)


def test_table_sizes_and_command_rates(tmp_path: Path) -> None:
    peers = {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    with (
        zmqraft.Peer("a", peers, Shop(), data_dir=tmp_path, secret="") as peer,
        zmqraft.Client(peers, secret="") as client,
    ):
        for number in range(20):
            client.apply(Shop.add, number)
        peer.refresh()
        samples = [sample for family in PeerCollector(peer).collect() for sample in family.samples]
    items, sizes = (
        {each.labels["table"]: each.value for each in samples if each.name == f"zmqraft_table_{unit}"}
        for unit in ("items", "bytes")
    )
    assert items == {"Shop.stock": 20, "Shop.orders": 0, "_locks.queues": 0, "_locks.requests": 0}
    assert 20_000 < sizes["Shop.stock"] < 21_000
    calls = {each.labels["command"]: each.value for each in samples if each.labels.get("outcome") == "result"}
    assert calls == {"Shop.add": 20}


def test_abandoned_threads_fail_liveness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosting, "_ABANDONED_THREADS_MAX", 2)
    purse, limits = Purse(), zmqraft.ObjectLimits(command_timeout=1)
    peer = zmqraft.Peer("a", {"a": f"127.0.0.1:{free_ports(1)[0]}"}, purse, data_dir=tmp_path, secret="", limits=limits)
    RELEASED.clear()
    with peer, served(peer) as url:
        for status in (200, 503):
            with pytest.raises(zmqraft.CommandError, match="aborted"):
                peer.apply(purse.block)
            assert get(f"{url}/livez")[0] == status
        text = get(f"{url}/metrics")[1]
        assert values(text)["zmqraft_abandoned_threads"] == 2
        assert 'zmqraft_commands_total{command="Purse.block",outcome="aborted",peer="a"} 2' in text
        RELEASED.set()
        wait_for(lambda: get(f"{url}/livez")[0] == 200, "liveness")


def test_observer_is_ready_while_it_has_a_leader(tmp_path: Path) -> None:
    peers = {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    observer = zmqraft.Observer(peers, Purse(), secret="", wait=False)
    with served(observer) as url:
        assert get(f"{url}/readyz") == (503, "the peer is starting\n")
        with observer:
            assert get(f"{url}/readyz") == (503, "the objects have not caught up yet\n")
            with zmqraft.Peer("a", peers, Purse(), data_dir=tmp_path, secret=""):
                wait_for(lambda: get(f"{url}/readyz")[0] == 200, "readiness")
            wait_for(lambda: "no leader" in get(f"{url}/readyz")[1], "the loss of the leader")
            assert get(f"{url}/livez")[0] == 200
        assert get(f"{url}/livez") == (503, "the peer is closed\n")


def test_live_but_not_ready_without_quorum(tmp_path: Path) -> None:
    settings = [admitted(each) for each in cluster_settings(tmp_path, 3)]
    with SteadyCluster() as cluster, served(cluster.add(settings[0])) as url:
        assert get(f"{url}/livez") == (200, "ok\n")
        assert get(f"{url}/readyz") == (503, "no leader is known; a quorum may be unavailable\n")
        cluster.add(settings[1])
        wait_for(lambda: get(f"{url}/readyz") == (200, "ok\n"), "readiness")


@pytest.mark.quick
def test_replica_of_a_plain_log_is_ready_once_it_follows() -> None:
    with LocalCluster(size=1, replicas=1) as cluster:
        cluster.crash("b")
        index = cluster.client().request_update(b"missed")
        cluster.crash("a")
        replica = cluster.restart("b")
        with served(replica) as url:
            assert get(f"{url}/livez") == (200, "ok\n")
            assert get(f"{url}/readyz") == (503, "the read replica does not follow the cluster: no leader responds\n")
            cluster.restart("a")
            wait_for(lambda: get(f"{url}/readyz") == (200, "ok\n"), "readiness")
            assert replica.status()["commitIndex"] >= index


def test_liveness_fails_when_stalled_or_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_module, "_STALL_TIMEOUT_S", 0.1)
    monkeypatch.setattr(PeerHealth, "timeout", 0.1)
    end = threading.Event()
    with LocalCluster(None, 1) as cluster, served(peer := cluster.leader()) as url:
        peer.call_soon(lambda: end.wait(WAIT_TIMEOUT_S) and None)
        wait_for(lambda: get(f"{url}/livez")[0] == 503, "a failed liveness check")
        assert "its disk may be stalled" in get(f"{url}/livez")[1]
        assert values(get(f"{url}/metrics")[1]) == {"zmqraft_up": 0}
        end.set()
        wait_for(lambda: get(f"{url}/livez")[0] == 200, "liveness")
        peer.close()
        assert get(f"{url}/livez") == (503, "the peer has stopped\n")


def test_embedded_peer_that_a_full_disk_has_stopped_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with SteadyCluster(cluster_settings(tmp_path, 1)) as cluster:
        source = source_of(peer := cluster.leader())
        monkeypatch.setattr(OsFileSystem, "free_space", fail)
        wait_for(lambda: peer.state == "failed", "the failure")
        assert source.readiness_error() == "the peer has stopped because its disk is full; see its log"


def test_asyncio_peer_is_live_before_its_start(tmp_path: Path) -> None:
    peer = zmqraft.asyncio.build_peer(cluster_settings(tmp_path, 1)[0])
    source = source_of(peer)

    async def run() -> None:
        async with peer:
            assert source.status()["id"] == "1"

    assert (source.liveness_error(), source.readiness_error()) == (None, "the peer is starting")
    asyncio.run(run())
    assert source.liveness_error() == "the peer has stopped"


@pytest.mark.quick
def test_run_serves_monitor(tmp_path: Path) -> None:
    peer, www = free_ports(2)
    url = f"http://127.0.0.1:{www}"
    with running_peer(write_config(tmp_path, [["a", f"tcp://127.0.0.1:{peer}"]]), "--www", url, "a"):
        wait_for(lambda: get(f"{url}/readyz") == (200, "ok\n"), "readiness")
        assert values(get(f"{url}/metrics")[1])["zmqraft_is_leader"] == 1


@pytest.mark.parametrize(("bind", "metrics_status"), [("127.0.0.1", 403), ("0.0.0.0", 200)])
def test_refuses_unknown_host_names(bind: str, metrics_status: int) -> None:
    settings = WebMonitorSettings(host="raft.example", port=free_ports(1)[0])
    url = f"http://127.0.0.1:{settings.port}"
    with serving(replace(settings, bind=replace(settings.bind, host=bind)), PeerHealth):
        for host in ("localhost:1", "10.0.0.1:8050", "[::1]:8050", "[::1]", "Raft.example.:80", "raft.example"):
            assert get(url, Host=host)[0] == 200, host
        for host in ("evil.example", "127.0.0.1.evil.example:80", "localhost.evil.example"):
            assert {get(url + path, Host=host)[0] for path in ("/", "/status", "/peer")} == {403}
        assert get(f"{url}/metrics", Host="pod.svc:8050")[0] == metrics_status
        for path in ("/livez", "/readyz"):
            assert get(url + path, Host="pod.svc:8050") == get(url + path)


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this kernel has no IPv6")
def test_ipv6_wildcard_accepts_ipv4() -> None:
    settings = WebMonitorSettings(host="localhost", port=free_ports(1)[0])
    with serving(replace(settings, bind=replace(settings.bind, host="::")), PeerHealth):
        for host in ("127.0.0.1", "[::1]"):
            assert get(f"http://{host}:{settings.port}/")[0] == 200, host


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this kernel has no IPv6")
@pytest.mark.parametrize("host", ["[::1]", "::1"])
def test_serves_at_ipv6_url(host: str) -> None:
    (port,) = free_ports(1)
    url = f"http://[::1]:{port}"
    for settings in (WebMonitorSettings(host=host, port=port), WebMonitorSettings().with_url(url)):
        with serving(settings, PeerHealth):
            assert (settings.url, get(url)[0]) == (url, 200)


def test_standby_worker_reports_peer_metrics(tmp_path: Path) -> None:
    purses, peers = [Purse(), Purse()], {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    with (
        zmqraft.Peer("a", peers, purses[0], data_dir=tmp_path, secret="") as first,
        zmqraft.Peer("a", peers, purses[1], data_dir=tmp_path, secret="") as second,
        served(second) as url,
    ):
        first.apply(purses[0].pay)
        found = values(get(f"{url}/metrics")[1])
        assert (found["zmqraft_is_leader"], found["zmqraft_up"]) == (1, 1)
        assert get(f"{url}/livez") == get(f"{url}/readyz") == (200, "ok\n")


def test_zmq_raft_monitor_endpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """zmq-raft's page requests the members, then the URL of each monitor, then its events."""
    settings = cluster_settings(tmp_path, 2)
    www = WebMonitorSettings(enable=True, host="127.0.0.1", port=free_ports(1)[0])
    with SteadyCluster() as cluster, served(first := cluster.add(settings[0])) as url:
        cluster.add(replace(settings[1], webmonitor=www))
        wait_for(lambda: first.is_admitted, "admission")  # Until then, its role is "Client".
        assert json.loads(get(f"{url}/status")[1]) == {"peers": [list(peer) for peer in settings[0].peer_urls]}
        monkeypatch.setattr(app, "TIMEOUT", WAIT_TIMEOUT_S)
        assert json.loads(get(f"{url}/peer?id=2")[1]) == {"id": "2", "url": www.url}
        # A peer without a monitor ignores the request.
        monkeypatch.setattr(app, "TIMEOUT", 0.01)
        assert [get(f"{url}/peer{query}")[0] for query in ("?id=1", "?id=x", "")] == [503, 404, 400]
        with urllib.request.urlopen(f"{url}/monitor", timeout=WAIT_TIMEOUT_S) as response:
            assert response.headers["Access-Control-Allow-Origin"] == "*"
            lines = [response.readline().decode() for _ in range(3)]
        assert lines[:2] == ["retry: 2000\n", "id: 1\n"]
        assert json.loads(lines[2].removeprefix("data: "))["state"] in ("Follower", "Candidate", "Leader")


def first_event(url: str, containing: bytes) -> Any:
    with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S) as response:
        lines = (response.readline() for _ in range(100))
        return json.loads(next(line for line in lines if containing in line).removeprefix(b"data:"))


def test_viewers_are_limited_and_share_one_producer(monkeypatch: pytest.MonkeyPatch) -> None:
    producers: set[object] = set()

    async def produce(source: object) -> AsyncIterator[str]:
        producers.add(token := object())
        try:
            while True:
                yield "data: 1\n\n"
                await asyncio.sleep(0.05)
        finally:
            producers.remove(token)

    monkeypatch.setattr(app, "_cluster", produce)
    monkeypatch.setattr(app, "_VIEWERS_MAX", 3)
    with served(None) as url, contextlib.ExitStack() as viewers:

        def view() -> Any:
            try:
                return viewers.enter_context(urllib.request.urlopen(f"{url}/cluster", timeout=WAIT_TIMEOUT_S))
            except urllib.error.HTTPError as error:
                return viewers.enter_context(error)

        responses = [view() for _ in range(4)]
        assert [response.status for response in responses] == [200, 200, 200, 503]
        assert all(b"data: 1\n" in response for response in responses[:3])
        assert (len(producers), get(f"{url}/livez")[0]) == (1, 200)
        viewers.close()
        wait_for(lambda: not producers, "the end of the producer")
        assert first_event(f"{url}/cluster", b"data") == 1


def test_stops_quietly_with_open_event_stream(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmqraft.server.monitor.server._CLOSE_TIMEOUT", 10)  # for slow machines
    with contextlib.ExitStack() as viewers, served(None) as url:
        stream = viewers.enter_context(urllib.request.urlopen(f"{url}/monitor", timeout=WAIT_TIMEOUT_S))
        assert stream.readline().startswith(b"retry:")
    assert LOG_QUEUE.flush(WAIT_TIMEOUT_S)
    assert [record for record in caplog.records if record.name == "uvicorn.error"] == []


def test_idle_connections_are_evicted() -> None:
    with served(None) as url, contextlib.ExitStack() as stack:
        address = ("127.0.0.1", int(url.rpartition(":")[2]))
        idle = [stack.enter_context(socket.create_connection(address, WAIT_TIMEOUT_S)) for _ in range(130)]
        assert get(f"{url}/livez")[0] == 200
        assert idle[0].recv(1) == b""


def test_events_omit_client_addresses() -> None:
    with LocalCluster(None, 1) as cluster, served(peer := cluster.leader()) as url:
        peer.submit(b"data").result(WAIT_TIMEOUT_S)
        for path in ("monitor", "cluster"):
            event = json.dumps(first_event(f"{url}/{path}", b"Leader")).replace(peer.url, "")
            assert not re.search(r"127\.0\.0\.1|exposed|clusterId", event)


def promtool(*arguments: str | Path, text: str = "") -> None:
    """Run promtool, which must succeed."""
    if (tool := shutil.which("promtool")) is None:
        pytest.skip("promtool is not installed (Debian: prometheus)")
    result = subprocess.run(
        [tool, *arguments], input=text, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_metrics_pass_promtool_check(tmp_path: Path) -> None:
    with zmqraft.Peer("a", {"a": f"127.0.0.1:{free_ports(1)[0]}"}, Purse(), data_dir=tmp_path, secret="") as peer:
        registry = CollectorRegistry()
        registry.register(PeerCollector(peer))
        promtool("check", "metrics", text=generate_latest(registry).decode())


def test_alerts_fire() -> None:
    promtool("test", "rules", Path(__file__).with_name("alerts.yaml"))


@pytest.mark.parametrize("name", ["alerts.yaml", "dashboard.json"])
def test_queries_use_existing_metrics(name: str) -> None:
    """`test_every_metric_is_documented` checks that the documentation lists exactly those that exist."""
    text = (ROOT / "docs/metrics.md").read_text(encoding="utf-8")
    documented = set()
    for metric, kind in re.findall(r"^\| `(zmqraft_\w+)` \| (\w+)", text, re.MULTILINE):
        suffixes = ("_bucket", "_count", "_sum") if kind == "histogram" else ("",)
        documented |= {metric + suffix for suffix in suffixes}
    used = set(re.findall(r"zmqraft_\w+", (ROOT / "examples" / name).read_text(encoding="utf-8")))
    assert used
    assert used <= documented


def test_health_checks_omit_exception_messages(tmp_path: Path) -> None:
    def fail() -> None:
        raise ValueError("application data")

    with build_peer(cluster_settings(tmp_path, 1)[0]) as peer, served(peer) as url:
        peer.call_soon(fail)
        wait_for(lambda: peer.error, "the failure")
        assert get(f"{url}/livez") == (503, "the peer has stopped with ValueError; see its log\n")
