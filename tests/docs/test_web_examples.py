"""The examples in docs/django.md and docs/web.md, "Rate limits", work as written, on several workers and hosts."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.clusters.applications import ScriptCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports
from support.docs.web import DJANGO, EXAMPLES, Browser, django_site, documented_arguments, gunicorn, three_hosts
from support.process import program_text


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ScriptCluster]:
    with django_site(tmp_path) as cluster:
        yield cluster


def test_django_on_a_laptop(cluster: ScriptCluster) -> None:
    def manage(*arguments: str) -> None:
        process = cluster.python("manage", "-m", "django", *arguments, **DJANGO)
        assert process.finish() == 0, process
        cluster.kill("manage")

    manage("test")
    assert "OK" in cluster.lines("manage")
    assert not (cluster.directory / "data").exists()
    browser, port = Browser(), gunicorn(cluster, "web", "wsgi", **DJANGO)
    assert [browser.visit(port)["yours"] for _ in range(5)] == [1, 2, 3, 4, 5]
    manage("shell", "-c", "from django.core.cache import cache; assert cache.get('visits') == 5; cache.clear()")
    cluster.kill("web")
    assert browser.visit(gunicorn(cluster, "web", "wsgi", **DJANGO)) == {"yours": 6, "total": 1}


def test_django_stores_no_session_for_a_crawler(cluster: ScriptCluster) -> None:
    port = gunicorn(cluster, "web", "wsgi", **DJANGO)
    for cookie in ("", "sessionid=expired0123456789"):
        crawler = Browser()
        crawler.cookie = cookie
        assert crawler.request(port, "GET", "/")[0] == 200
        assert crawler.cookie in ("", 'sessionid=""')


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["default", "preload"])
def test_django_stays_exact_while_the_leader_is_killed(cluster: ScriptCluster, options: list[str]) -> None:
    with (cluster.directory / "settings.py").open("a") as file:
        file.write(f"for each in CACHES.values(): each['OPTIONS'] = {{'timeout': {WAIT_TIMEOUT_S}}}\n")
    ports = three_hosts(cluster, "wsgi", *options, CACHE_LOCATION="env", **DJANGO)
    browsers, stop = [Browser() for _ in range(4)], threading.Event()
    totals = [browser.visit(port)["total"] for browser in browsers for port in ports.values()]
    leader = cluster.client().request_config().leader_id
    # A request that dies with its web worker has an unknown outcome, which would rule out an exact comparison.
    survivors = [port for name, port in ports.items() if name != leader]

    def browse(browser: Browser) -> None:
        count = len(ports)
        while not stop.is_set():
            count += 1
            visit = browser.visit(survivors[count % 2])
            assert visit["yours"] == count
            totals.append(visit["total"])

    def wait_for_visits() -> None:
        goal = len(totals) + 100
        wait_for(lambda: len(totals) >= goal or any(future.done() for future in futures), "100 more visits")

    with ThreadPoolExecutor(len(browsers)) as pool:
        futures = [pool.submit(browse, browser) for browser in browsers]
        try:
            wait_for_visits()
            cluster.kill(leader)
            wait_for_visits()
        finally:
            stop.set()
    for future in futures:
        future.result()
    assert sorted(totals) == [*range(1, len(totals) + 1)]


def test_recycled_workers_never_run_the_peer(cluster: ScriptCluster) -> None:
    """Each takeover would load the whole state, and two at a time would leave no quorum."""
    arguments = *documented_arguments("django.md"), "--max-requests", "1"
    browser, ports = Browser(), three_hosts(cluster, *arguments, CACHE_LOCATION="env", **DJANGO)
    assert [browser.visit(port)["yours"] for port in [*ports.values()] * 3] == [*range(1, 10)]
    for name in ports:
        cluster.wait_for_lines(name, ".*Autorestarting worker.*", 3)
        assert json.loads((cluster.data(name) / "owner.json").read_bytes())["pid"] == cluster.running[name].pid


@pytest.mark.quick
def test_rate_limits(cluster: ScriptCluster) -> None:
    source = (EXAMPLES / "rate_limits.py").read_text(encoding="utf-8")
    (cluster.directory / "rate_limits.py").write_text(source.replace("5/minute", "5/day"), encoding="utf-8")
    ports = three_hosts(cluster, *documented_arguments("web.md"), LIMITS_URI="zmqraft://env")
    with ThreadPoolExecutor(6) as pool:
        codes = pool.map(lambda port: Browser().request(port, "POST", "/login/ada")[0], [*ports.values()] * 6)
    assert sorted(codes) == [200] * 5 + [429] * 13
    assert Browser().request(ports["a"], "POST", "/login/bob")[0] == 200


def test_slowapi(cluster: ScriptCluster) -> None:
    (cluster.directory / "app.py").write_text(program_text("slowapi_app"), encoding="utf-8")
    (port,) = free_ports(1)
    cluster.python("web", "-m", "uvicorn", "app:app", "--port", str(port)).wait_logged("Uvicorn running")
    assert [Browser().request(port, "GET", "/")[0] for _ in range(3)] == [200, 200, 429]
