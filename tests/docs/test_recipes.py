"""The programs in docs/recipes.md and docs/migration.md work as written, except for ports and how often they run."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import sqlite3
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from websockets.sync.client import connect

from support.applications import ScriptCluster
from support.command import WAIT_TIMEOUT_S, free_ports
from support.local_cluster import wait_for
from zmqraft import KeyValue, Peer

ROOT = Path(__file__).parents[2]
PEERS = "abc"


def write(programs: ScriptCluster, name: str, *changes: tuple[str, str]) -> None:
    """Write a recipe to the directory of the programs, with changes to its text."""
    source = (ROOT / "examples" / name).read_text(encoding="utf-8")
    for old, new in changes:
        assert old in source
        source = source.replace(old, new)
    programs.write(name, source)


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[ScriptCluster]:
    with ScriptCluster(tmp_path) as programs:
        yield programs


@pytest.mark.parametrize("name", ["recipes", "migration"])
def test_the_page_shows_the_programs(name: str) -> None:
    page = (ROOT / f"docs/{name}.md").read_text(encoding="utf-8")
    shown = re.findall(r"^`examples/(\w+\.py)`:\n\n```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert len(shown) == page.count("```python")
    for name, source in shown:
        assert source == (ROOT / "examples" / name).read_text(encoding="utf-8"), name


# --- web applications -------------------------------------------------------------------------------------------------


def serve(programs: ScriptCluster, application: str, *options: str) -> dict[str, str]:
    """Run a web application as three hosts would. Return the address of each."""
    ports = dict(zip(PEERS, free_ports(3), strict=True))
    for peer, port in ports.items():
        programs.python(peer, "-m", "uvicorn", f"{application}:app", "--port", str(port), *options, PEER=peer)
    return {peer: f"127.0.0.1:{port}" for peer, port in ports.items()}


def request(method: str, address: str, path: str) -> Any:
    """Return the answer of a web application, as soon as it has started."""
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


def test_workers_on_three_hosts(programs: ScriptCluster) -> None:
    write(programs, "fastapi_workers.py")
    hosts = serve(programs, "fastapi_workers", "--workers", "2")
    counts = [request("POST", address, "/votes/tea") for _ in range(4) for address in hosts.values()]
    assert counts == list(range(1, 13))
    programs.kill("c")
    del hosts["c"]
    assert [request("POST", address, "/votes/tea") for address in hosts.values()] == [13, 14]
    for address in hosts.values():
        wait_for(lambda address=address: request("GET", address, "/votes") == {"tea": 14}, "the votes")


def test_limits_for_all_workers(programs: ScriptCluster) -> None:
    write(programs, "flask_workers.py", ("minutes=1", "seconds=3"))
    hosts = dict(zip(PEERS, (f"127.0.0.1:{port}" for port in free_ports(3)), strict=True))
    for peer, address in hosts.items():
        programs.python(peer, "-m", "gunicorn", "flask_workers:app", "--bind", address, "--workers", "2", PEER=peer)
    for address in hosts.values():
        request("POST", address, f"/login/{address}")

    def answers() -> set[int]:
        """Log in on each host, and return the status codes."""
        codes = set()
        for address in hosts.values():
            with contextlib.closing(HTTPConnection(address)) as connection:
                connection.request("POST", "/login/Ada")
                codes.add(connection.getresponse().status)
        return codes

    wait_for(lambda: answers() == {429}, "too many logins")
    wait_for(lambda: answers() == {200}, "the next period")


def test_feature_flags(programs: ScriptCluster) -> None:
    write(programs, "feature_flags.py")
    hosts = serve(programs, "feature_flags")
    assert request("GET", hosts["a"], "/search") == "the old search"
    request("PUT", hosts["b"], "/flags/new-search?value=true")
    with connect(f"ws://{hosts['a']}/flags") as socket:
        assert json.loads(socket.recv(WAIT_TIMEOUT_S)) == {"new-search": True}
        assert request("GET", hosts["a"], "/search") == "the new search"
        request("PUT", hosts["b"], "/flags/new-search?value=false")
        assert json.loads(socket.recv(WAIT_TIMEOUT_S)) == {"new-search": False}
        # A browser that stays connected does not keep the server from ending.
        programs.running["a"].stop(signal.SIGINT)


# --- other programs ---------------------------------------------------------------------------------------------------


def test_a_scheduler(programs: ScriptCluster) -> None:
    """One host runs the jobs. When it ends, another one takes over."""
    # A busy machine must not end the lease. A host that is stopped releases it.
    write(programs, "scheduler.py", ('minute="*"', 'second="*"'), ("run_jobs)", "run_jobs, ttl=600)"))
    for peer in PEERS:
        programs.python(peer, "scheduler.py", peer)

    def hosts_with_reports() -> list[str]:
        return [peer for peer in PEERS if "report written" in programs.lines(peer)]

    wait_for(hosts_with_reports, "a report")
    (first,) = hosts_with_reports()
    programs.wait_for_lines(first, "report written", 3)
    assert hosts_with_reports() == [first]
    programs.running[first].stop(signal.SIGINT)
    wait_for(lambda: len(hosts_with_reports()) == 2, "a report from another host")


def test_a_job_that_was_missed(programs: ScriptCluster) -> None:
    """It runs when a host takes over."""
    added = ("name, now, revision=0", "name, datetime(2020, 1, 1, tzinfo=UTC), revision=0")
    write(programs, "scheduler.py", ('minute="*"', 'year="2021"'), added)
    for peer in PEERS:
        programs.python(peer, "scheduler.py", peer)
    wait_for(lambda: any("report written" in programs.lines(peer) for peer in PEERS), "the report of 2021")


def test_a_job_queue(programs: ScriptCluster) -> None:
    """The jobs of workers that die or hang are done by others."""
    take = 'print("took", text), time.sleep(0 if me == "c" else 3600)'
    ready = ("as peer:", 'as peer:\n        print("ready")')
    write(programs, "job_queue.py", ("minutes=1", "seconds=3"), ("time.sleep(1)", take), ready)
    for peer in PEERS:
        programs.python(peer, "job_queue.py", peer)
    programs.wait_for_lines("c", "ready")
    programs.kill("c")
    adding = programs.python("adding", "job_queue.py")
    adding.send("1\n2\n3\n4")
    adding.stdin.close()
    for peer in "ab":
        programs.wait_for_lines(peer, r"took \d")
    programs.kill("a")
    programs.python("c", "job_queue.py", "c")
    for number in range(1, 5):
        programs.wait_for_lines("c", f"done: {number}")


def test_a_service_registry(programs: ScriptCluster) -> None:
    write(programs, "service_registry.py", ("address),", "address, ttl=1),"))
    services = {"search-a": "8001", "web-a": "8002", "search-b": "8003", "web-c": "8004"}
    for name, port in services.items():
        service, host = name.split("-")
        programs.python(name, "service_registry.py", host, service, port)
    for name in services:
        for other, port in services.items():
            programs.wait_for_lines(name, f"here: {other[:-2]}/127.0.0.1:{port}")
    programs.kill("search-a")
    for name in ("web-a", "search-b"):
        programs.wait_for_lines(name, "gone: search/127.0.0.1:8001")


def test_orders_are_written_once(programs: ScriptCluster) -> None:
    expected = [f"order {number}" for number in range(6)]
    # The first consumer crashes when it has written orders, but has not confirmed them.
    write(programs, "orders_to_sqlite.py", ("observer.apply(orders.remove, [*new])", "sys.exit(2)"))
    shops = [programs.python(peer, "orders_to_sqlite.py", peer) for peer in PEERS]

    def order(texts: list[str]) -> None:
        for number, text in enumerate(texts):
            shops[number % 2].send(text)

    def written() -> list[str]:
        with contextlib.closing(sqlite3.connect(programs.directory / "orders.db")) as database:
            return [text for (text,) in database.execute("SELECT text FROM orders ORDER BY text")]

    order(expected[:3])
    assert programs.python("crashing", "orders_to_sqlite.py").wait(WAIT_TIMEOUT_S) == 2
    assert written()
    write(programs, "orders_to_sqlite.py")
    programs.python("consumer", "orders_to_sqlite.py")
    order(expected[3:])
    wait_for(lambda: len(written()) >= len(expected), "all orders")
    assert written() == expected


def test_a_rolling_upgrade(programs: ScriptCluster) -> None:
    """The numbers go on while one host after the other gets the new program."""
    for name in ("counter.py", "counter_2.py"):
        write(programs, name, ("sleep(1)", "sleep(0.1)"))
    for peer in PEERS:
        programs.python(peer, "counter.py", peer)
    for peer in PEERS:
        programs.wait_for_lines(peer, r"\w \d+")
        programs.kill(peer)
        programs.python(peer, "counter_2.py", peer)
        if peer != "c":
            programs.wait_for_lines(peer, r"\w \d+", len(programs.lines(peer)) + 1)
    for peer in PEERS:
        line = programs.wait_for_lines(peer, r"\w \d+ \{.*\}")[-1]
        assert re.search(r"'before': \d+, .*'[abc]': \d+", line)
    numbers = [int(line.split()[1]) for peer in PEERS for line in programs.lines(peer) if re.match(r"[abc] \d", line)]
    assert len({*numbers}) == len(numbers)


@pytest.mark.parametrize("name", ["visits_pysyncobj.py", "visits.py"])
def test_a_program_before_and_after_its_migration(programs: ScriptCluster, name: str) -> None:
    write(programs, name, ("sleep(1)", "sleep(0.1)"))
    for peer in PEERS:
        programs.python(peer, name, peer)

    def numbers() -> list[int]:
        return [int(line[2:]) for peer in PEERS for line in programs.lines(peer) if re.fullmatch(rf"{peer} \d+", line)]

    # On a busy machine, calls of PySyncObj can fail, which ends that program.
    wait_for(lambda: len(numbers()) >= 9, "9 numbers")
    # They share one count, so no number is printed twice.
    found = numbers()
    assert len({*found}) == len(found)


def test_copying_from_etcd(programs: ScriptCluster) -> None:
    """The input is what etcdctl 3.5 prints after `put color red` and `put empty ""`."""
    write(programs, "copy_from_etcd.py", ("name of the cluster", "secret"))
    with contextlib.ExitStack() as stack:
        stores = [KeyValue() for _ in programs.peers]
        peers = [
            stack.enter_context(
                Peer(each, programs.peers, store, data_dir=programs.directory, secret="secret", wait=False)
            )
            for each, store in zip(programs.peers, stores, strict=True)
        ]
        process = programs.python("copy", "copy_from_etcd.py")
        process.send(
            '{"header":{"cluster_id":1,"member_id":1,"revision":3,"raft_term":2},"kvs":[{"key":"Y29sb3I=",'
            '"create_revision":2,"mod_revision":2,"version":1,"value":"cmVk"},{"key":"ZW1wdHk=","create_revision":3,'
            '"mod_revision":3,"version":1}],"count":2}'
        )
        process.stdin.close()
        process.finish()
        assert programs.lines("copy") == ["color", "empty"]
        peers[0].refresh()
        assert stores[0].items() == {"color": "red", "empty": ""}
