"""The search of the documentation site answers what new users ask."""

from __future__ import annotations

import functools
import http.server
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from support.browser import CHROMIUM, Page, open_page

ROOT = Path(__file__).parents[2]

pytest.importorskip("furo", reason="the site needs the extra `docs`")
pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Page, str]]:
    """Build the site, and return a browser and the address of the site."""
    directory = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "-c", ROOT / "docs", ROOT, directory]
    subprocess.run(command, check=True)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(directory))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        with open_page(f"{url}/index.html", tmp_path_factory.mktemp("browser")) as page:
            yield page, url
        server.shutdown()


@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ("An update timed out, did it happen?", "troubleshooting.html#an-update-timed-out-did-it-happen"),
        ("What if the majority is lost?", "troubleshooting.html#the-majority-is-lost"),
        ("Can there be a split brain?", "concepts.html"),
        ("How do I replace a peer?", "operations.html#add-remove-or-replace-a-peer"),
        ("How do I restore a backup?", "operations.html#backups"),
        ("Does it encrypt connections?", "security.html#an-encrypted-cluster"),
        ("Why is it slow?", "troubleshooting.html#updates-are-refused-or-slow"),
        ("When should I not use it?", "comparison.html#when-not-to-use-zmqraft"),
        ("How do I test my commands?", "objects.html#testing"),
        ("Kubernetes health checks", "monitoring.html#health-checks"),
    ],
)
def test_the_search_answers_questions(site: tuple[Page, str], question: str, answer: str) -> None:
    page, url = site
    page.call("Page.navigate", url=f"{url}/search.html?q={quote(question)}")
    page.wait_for("Search finished")
    links = page.evaluate(
        "[...document.querySelectorAll('#search-results li:nth-child(-n+3) > a')].map((link) => link.href)"
    )
    assert f"{url}/docs/{answer}" in links
