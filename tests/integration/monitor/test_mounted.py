"""The monitor as a part of an application that runs in uvicorn."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import sys
import time
import urllib.request
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports
from support.docs.browser import CHROMIUM, open_page
from support.process import Process
from zmqraft.server.monitor import app

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")

_MANUAL = Path(__file__).parents[3] / "docs/monitoring.md"
_FAILURE_ROUTE = """
@app.get("/fail")
async def fail():
    peer._agent.peer.call_soon(lambda: 1 / 0)
"""
#: Counts the page's requests and outages from now on. Its clock stands still, so that no delay counts as an outage.
_OBSERVE = """{
    const time = Date.now();
    Date.now = () => time;
    window.counts = { requests: 0, outages: 0 };
    window.EventSource = class extends EventSource { constructor(url) { super(url); counts.requests++; } };
    new MutationObserver(() => { counts.outages += byId("health").textContent === "Offline"; })
        .observe(byId("health"), { subtree: true, childList: true, characterData: true });
    samples = samples.slice(-1);
}"""


@contextlib.contextmanager
def application(directory: Path, extra_code: str = "") -> Iterator[tuple[Process, str]]:
    """Run the manual's FastAPI example, and yield its process and its URL."""
    http_port, peer_port = free_ports(2)
    example = _MANUAL.read_text(encoding="utf-8").split("```python\n")[1].partition("```")[0]
    (directory / "app.py").write_text(example.replace("8047", str(peer_port)) + extra_code)
    with Process(sys.executable, "-m", "uvicorn", "app:app", "--port", str(http_port), cwd=directory) as server:
        server.wait_logged("Uvicorn running")
        yield server, f"http://127.0.0.1:{http_port}"


@needs_chromium
@pytest.mark.parametrize("cause", ["signal", "failure"])
def test_open_dashboard_lets_the_application_exit(tmp_path: Path, cause: str) -> None:
    with (
        application(tmp_path, _FAILURE_ROUTE) as (server, url),
        open_page(f"{url}/raft/", tmp_path / "browser") as page,
    ):
        page.wait_for("1 of 1 members")
        with urllib.request.urlopen(f"{url}/raft/monitor", timeout=WAIT_TIMEOUT_S):
            if cause == "signal":
                server.send_signal(signal.SIGTERM)
            else:
                urllib.request.urlopen(f"{url}/fail", timeout=WAIT_TIMEOUT_S).close()
            server.wait(WAIT_TIMEOUT_S)
        page.wait_for("Offline")


@needs_chromium
@pytest.mark.parametrize("is_new_worker", [False, True])
def test_end_of_a_response_shows_no_outage_and_no_gap(tmp_path: Path, is_new_worker: bool) -> None:
    """A producer that does not linger stands for another worker, which has not probed the cluster yet."""
    extra_code = "import zmqraft.server.monitor.app as module\nmodule.INTERVAL = 0.1\nmodule.TIMEOUT = 60\n"
    if is_new_worker:
        extra_code += "module._LINGER_S = 0\n"
    with application(tmp_path, extra_code) as (_, url), open_page(f"{url}/raft/", tmp_path / "browser") as page:
        page.wait_for("1 of 1 members")
        wait_for(lambda: page.run("isKnown(samples.at(-1).rate)"), "a rate")
        page.run(_OBSERVE)
        wait_for(lambda: page.run("counts.requests >= 3 && samples.length > 3"), "further responses")
        assert page.run("counts.outages") == 0
        assert page.run("samples.filter((each) => each.isAfterGap || !isKnown(each.rate))") == []


def test_status_stream_ends_and_has_only_statuses(tmp_path: Path) -> None:
    with application(tmp_path) as (_, url):

        def read_statuses() -> list[dict[str, object]]:
            with urllib.request.urlopen(f"{url}/raft/monitor", timeout=WAIT_TIMEOUT_S) as response:
                return [json.loads(line.removeprefix(b"data:")) for line in response if line.startswith(b"data:")]

        statuses: list[dict[str, object]] = []
        wait_for(lambda: statuses.extend(read_statuses()) or statuses, "a status")
        assert all("state" in status for status in statuses)


def test_event_between_two_responses_is_delivered_once() -> None:
    async def main() -> None:
        pending: asyncio.Queue[str] = asyncio.Queue()

        async def produce() -> AsyncIterator[str]:
            while True:
                yield await pending.get()
                pending.task_done()

        stream = app._EventStream(produce, lambda: f"{time.time()}", response_s=0)

        async def get(since: str) -> list[str]:
            chunks = []

            async def send(message: dict[str, bytes]) -> None:
                if body := message.get("body"):
                    chunks.append(body.decode())

            scope = {"type": "http", "query_string": f"since={since}".encode()}
            await stream(scope, asyncio.Queue().get, send)
            return chunks[1:]

        (first_end,) = await get("")
        pending.put_nowait("missed")
        await pending.join()
        event, second_end = await get(first_end)
        assert event == "missed"
        assert "missed" not in await get(second_end) + await get("nonsense")

    asyncio.run(asyncio.wait_for(main(), WAIT_TIMEOUT_S))
