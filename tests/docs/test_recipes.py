"""The examples of docs/recipes.md, docs/web.md and docs/migration.md work as written, except for ports and timing."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from websockets.sync.client import connect

from support.clusters.applications import ScriptCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, run_command
from support.docs.markdown import blocks_of, code_of
from support.process import Process
from zmqraft import KeyValue, Peer
from zmqraft.testing import LocalCluster

ROOT = Path(__file__).parents[2]
PEERS = "abc"
CONFIG = "cluster/cluster.yaml"


def source_of(name: str, *replacements: tuple[str, str]) -> str:
    """Return the source of an example, with text replacements."""
    source = (ROOT / "examples" / name).read_text(encoding="utf-8")
    for old, new in replacements:
        assert old in source
        source = source.replace(old, new)
    return source


def write(cluster: ScriptCluster, name: str, *replacements: tuple[str, str]) -> None:
    """Copy an example to the cluster's directory, and create the configuration and keys that the guide asks for."""
    (cluster.directory / name).write_text(source_of(name, *replacements), encoding="utf-8")
    if not (cluster.directory / CONFIG).exists():
        assert run_command("init", cluster.directory / "cluster", *cluster.peers.values()).returncode == 0


def start(cluster: ScriptCluster, peer: str, *arguments: str, name: str = "") -> Process:
    """Start Python with the environment of a peer's host."""
    return cluster.python(name or peer, *arguments, ZMQRAFT_CONFIG=CONFIG, ZMQRAFT_ID=peer)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ScriptCluster]:
    with ScriptCluster(tmp_path) as cluster:
        yield cluster


@pytest.mark.parametrize("name", ["recipes", "web", "django", "log-layer", "log-clients", "log-subscribers"])
def test_page_matches_examples(name: str) -> None:
    page = (ROOT / f"docs/{name}.md").read_text(encoding="utf-8")
    programs = [block for block in blocks_of(page) if block.language == "python"]
    captions = [re.search(r"\n`examples/([\w/]+\.py)`:\n\n\Z", program.before) for program in programs]
    shown = [(caption[1], program.code) for caption, program in zip(captions, programs, strict=True) if caption]
    # Some snippets are not files. test_django_jobs.py, test_fragments.py, test_shutdown.py, test_streaming.py and
    # simulation/test_calls.py run them.
    snippet_counts = {"django": 2, "log-layer": 4, "log-clients": 5, "log-subscribers": 1}
    assert len(shown) == len(programs) - snippet_counts.get(name, 0)
    for name, source in shown:
        assert source == (ROOT / "examples" / name).read_text(encoding="utf-8"), name


def test_log_layer_testing_example() -> None:
    page = (ROOT / "docs/log-deploys.md").read_text(encoding="utf-8")
    check, failover = code_of(page, "python")
    for snippet in (check, failover):
        subprocess.run([sys.executable, "-W", "error", "-c", snippet], cwd=ROOT / "examples", check=True)


# --- web applications -------------------------------------------------------------------------------------------------


def serve(cluster: ScriptCluster, application: str, *options: str) -> dict[str, str]:
    """Run a web application on three simulated hosts, and return their addresses."""
    ports = dict(zip(PEERS, free_ports(3), strict=True))
    for peer, port in ports.items():
        start(cluster, peer, "-m", "uvicorn", f"{application}:app", "--port", str(port), *options)
    return {peer: f"127.0.0.1:{port}" for peer, port in ports.items()}


def request(method: str, address: str, path: str) -> Any:
    """Wait for a web application to start, and return its response."""
    with contextlib.closing(HTTPConnection(address)) as connection:

        def is_connected() -> bool:
            with contextlib.suppress(ConnectionRefusedError):
                connection.connect()
            return connection.sock is not None

        wait_for(is_connected, f"the web server at {address}")
        connection.request(method, path)
        response = connection.getresponse()
        assert response.status == 200
        return json.load(response)


def test_shared_state(cluster: ScriptCluster) -> None:
    write(cluster, "fastapi_workers.py")
    hosts = serve(cluster, "fastapi_workers", "--workers", "2")
    counts = [request("POST", address, "/votes/tea") for _ in range(4) for address in hosts.values()]
    assert counts == list(range(1, 13))
    cluster.kill("c")
    del hosts["c"]
    assert [request("POST", address, "/votes/tea") for address in hosts.values()] == [13, 14]
    for address in hosts.values():
        wait_for(lambda address=address: request("GET", address, "/votes") == {"tea": 14}, "the votes")


def test_lifespan_delivers_the_events_of_a_server_that_stops_during_an_outage(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    source = (ROOT / "examples" / "fastapi_producer.py").read_text(encoding="utf-8")
    (tmp_path / "app.py").write_text(source.replace("timeout=10", "timeout=1000"))
    with LocalCluster(size=1) as local:
        peer_id = local.leader().id
        local.crash(peer_id)
        command = (sys.executable, "-m", "uvicorn", "app:app", "--port", str(port))
        with Process(*command, cwd=tmp_path, env={"ZMQRAFT_CONFIG": str(local.config)}) as server:
            request("POST", f"127.0.0.1:{port}", "/events/tea")
            server.terminate()
            server.wait_logged("Waiting for application shutdown")
            local.restart(peer_id)
            server.finish()
        assert [entry.data for entry in local.client().request_entries(0) if entry.is_state] == [b"tea"]


def test_feature_flags(cluster: ScriptCluster) -> None:
    write(cluster, "feature_flags.py")
    hosts = serve(cluster, "feature_flags")
    assert request("GET", hosts["a"], "/search") == "the old search"
    request("PUT", hosts["b"], "/flags/new-search?value=true")
    with connect(f"ws://{hosts['a']}/flags") as socket:
        assert json.loads(socket.recv(WAIT_TIMEOUT_S)) == {"new-search": True}
        assert request("GET", hosts["a"], "/search") == "the new search"
        request("PUT", hosts["b"], "/flags/new-search?value=false")
        assert json.loads(socket.recv(WAIT_TIMEOUT_S)) == {"new-search": False}
        # An open WebSocket does not block shutdown.
        cluster.running["a"].stop(signal.SIGINT)


# --- other recipes ----------------------------------------------------------------------------------------------------


def test_scheduler_failover(cluster: ScriptCluster) -> None:
    """One host runs the jobs. When it exits, another one takes over."""
    # The lease must not expire on a busy machine. A clean shutdown releases it.
    write(cluster, "scheduler.py", ('minute="*"', 'second="*"'), ("run_jobs)", "run_jobs, ttl=600)"))
    for peer in PEERS:
        start(cluster, peer, "scheduler.py")

    def hosts_with_reports() -> list[str]:
        return [peer for peer in PEERS if "report written" in cluster.lines(peer)]

    wait_for(hosts_with_reports, "a report")
    (first,) = hosts_with_reports()
    cluster.wait_for_lines(first, "report written", 3)
    assert hosts_with_reports() == [first]
    cluster.running[first].stop(signal.SIGINT)
    wait_for(lambda: len(hosts_with_reports()) == 2, "a report from another host")


def test_scheduler_runs_missed_job(cluster: ScriptCluster) -> None:
    added = ("name, now, revision=0", "name, datetime(2020, 1, 1, tzinfo=UTC), revision=0")
    write(cluster, "scheduler.py", ('minute="*"', 'year="2021"'), added)
    for peer in PEERS:
        start(cluster, peer, "scheduler.py")
    wait_for(lambda: any("report written" in cluster.lines(peer) for peer in PEERS), "the report of 2021")


def test_job_queue(cluster: ScriptCluster) -> None:
    """The job of a killed worker runs again, and a worker that gets SIGTERM finishes its job."""
    source = (ROOT / "examples/job_queue.py").read_text(encoding="utf-8")
    assert source in (ROOT / "docs/jobs.md").read_text(encoding="utf-8")
    source = source.replace("time.sleep(1)", 'print("took"), input()').replace("stop=stop", "stop=stop, ttl=3")
    (cluster.directory / "job_queue.py").write_text(source)
    assert cluster.python("producer", "job_queue.py", "ada").wait(WAIT_TIMEOUT_S) == 0
    assert cluster.python("first", "job_queue.py").readline() == "took"
    second = cluster.python("second", "job_queue.py")
    cluster.kill("first")
    assert second.readline() == "took"
    second.terminate()
    second.send("")
    assert (second.readline(), second.wait(WAIT_TIMEOUT_S)) == ("sent to ada", 0)


def test_service_discovery(cluster: ScriptCluster) -> None:
    write(cluster, "service_registry.py", ("ttl=10", "ttl=5"))
    services = {"search-a": "8001", "web-a": "8002", "search-b": "8003", "web-c": "8004"}
    for name, port in services.items():
        service, host = name.split("-")
        start(cluster, host, "service_registry.py", service, f"127.0.0.1:{port}", name=name)
    for name in services:
        for other, port in services.items():
            cluster.wait_for_lines(name, f"up: {other[:-2]}/127.0.0.1:{port}")
    cluster.kill("search-a")
    for name in ("web-a", "search-b"):
        cluster.wait_for_lines(name, "down: search/127.0.0.1:8001")


def test_service_registers_again_after_its_lease_has_expired(cluster: ScriptCluster) -> None:
    write(cluster, "service_registry.py", ("ttl=10", "ttl=3"))
    for peer in PEERS:
        start(cluster, peer, "service_registry.py", "search", peer)
    cluster.wait_for_lines("a", "up: search/c")
    cluster.running["c"].send_signal(signal.SIGSTOP)
    try:
        cluster.wait_for_lines("a", "down: search/c")
    finally:
        cluster.running["c"].send_signal(signal.SIGCONT)

    def is_registered() -> bool:
        changes = [line for line in cluster.lines("a") if line.endswith(": search/c")]
        return changes[-1] == "up: search/c"

    wait_for(is_registered, "the new registration")


def test_orders_are_written_once(cluster: ScriptCluster) -> None:
    expected = [f"order {number}" for number in range(6)]
    # The first consumer crashes after writing orders, but before acknowledging them.
    write(cluster, "orders_to_sqlite.py", ("observer.apply(orders.remove, [*batch])", "sys.exit(2)"))
    assert run_command("keys", "new", cluster.directory / "cluster/keys/consumer").returncode == 0
    shops = [start(cluster, peer, "orders_to_sqlite.py", "accept") for peer in PEERS]

    def consume(name: str) -> Process:
        return cluster.python(name, "orders_to_sqlite.py", ZMQRAFT_CONFIG=CONFIG, ZMQRAFT_KEYS="cluster/keys/consumer")

    def order(texts: list[str]) -> None:
        for number, text in enumerate(texts):
            shops[number % 2].send(text)

    def written() -> list[str]:
        with contextlib.closing(sqlite3.connect(cluster.directory / "orders.db")) as database:
            return [text for (text,) in database.execute("SELECT text FROM orders ORDER BY text")]

    order(expected[:3])
    assert consume("crashing").wait(WAIT_TIMEOUT_S) == 2
    assert written()
    write(cluster, "orders_to_sqlite.py")
    consumer = consume("consumer")
    order(expected[3:])
    wait_for(lambda: len(written()) >= len(expected), "all orders")
    assert written() == expected

    # The database outlives the cluster, and must not take the orders of a recreated one for duplicates.
    for process in (consumer, *shops):
        process.close()
    shutil.rmtree(cluster.directory / "cluster/data")
    shops = [start(cluster, peer, "orders_to_sqlite.py", "accept", name=f"new-{peer}") for peer in PEERS]
    consume("new-consumer")
    later = [f"second order {number}" for number in range(6)]
    order(later)
    wait_for(lambda: written() == expected + later, "the orders of the recreated cluster")


@pytest.mark.parametrize("name", ["counter.py", "visits_pysyncobj.py", "visits.py"])
def test_counters_share_one_count(cluster: ScriptCluster, name: str) -> None:
    cluster.write(name, source_of(name, ("sleep(1)", "sleep(0.1)")))
    for peer in PEERS:
        cluster.python(peer, name, peer)

    def numbers() -> list[int]:
        return [int(line[2:]) for peer in PEERS for line in cluster.lines(peer) if re.fullmatch(rf"{peer} \d+", line)]

    # On a busy machine, PySyncObj calls can fail, which terminates that process.
    wait_for(lambda: len(numbers()) >= 9, "9 numbers")
    # They share one count, so no number is printed twice.
    found = numbers()
    assert len({*found}) == len(found)


def test_copy_from_etcd(cluster: ScriptCluster) -> None:
    """The input is what etcdctl 3.5 prints after `put color red` and `put empty ""`, plus a binary and a leased key."""
    assert run_command("init", cluster.directory / "cluster", cluster.peers["a"]).returncode == 0
    store = KeyValue()
    with Peer.from_config(cluster.directory / CONFIG, store, id="a", timeout=WAIT_TIMEOUT_S) as peer:
        process = cluster.python("copy", str(ROOT / "examples" / "copy_from_etcd.py"), ZMQRAFT_CONFIG=CONFIG)
        process.send(
            '{"header":{"cluster_id":1,"member_id":1,"revision":3,"raft_term":2},"kvs":[{"key":"Y29sb3I=",'
            '"create_revision":2,"mod_revision":2,"version":1,"value":"cmVk"},{"key":"ZW1wdHk=","create_revision":3,'
            '"mod_revision":3,"version":1},{"key":"Ymlu","value":"CP8B"},'
            '{"key":"YXBp","value":"cmVk","lease":7587861231285799685}],"count":4}'
        )
        process.stdin.close()
        process.finish()
        assert sorted(cluster.lines("copy")) == ["bin", "color", "empty", "skipped 'api', which has a lease"]
        peer.refresh()
        assert store.items() == {"color": "red", "empty": "", "bin": b"\x08\xff\x01"}
