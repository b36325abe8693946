"""Drive a headless Chromium through its DevTools protocol."""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import os
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from websockets.sync.client import ClientConnection, connect

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from support.process import Process

CHROMIUM = shutil.which("chromium")
#: The sizes of windows, in CSS pixels.
PHONE = (360, 560)
DESKTOP = (1280, 800)
#: The --disable-* flags also keep it from contacting its vendor's servers.
_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--hide-scrollbars",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-port=0",
)


class Page:
    """One page of the browser."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self._numbers = itertools.count(1)

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Call a method of the protocol, and return its result."""
        number = next(self._numbers)
        self._connection.send(json.dumps({"id": number, "method": method, "params": parameters}))
        while (message := json.loads(self._connection.recv(WAIT_TIMEOUT_S))).get("id") != number:
            pass
        result: dict[str, Any] = message["result"]
        return result

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression."""
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True)["result"].get("value")

    def run(self, script: str) -> Any:
        """Like `evaluate`, but wait for a promise, and fail if the script throws. The page must have loaded."""
        response = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, response
        return response["result"].get("value")

    def texts(self, selector: str) -> list[str]:
        """Return the text of each element that matches a CSS selector."""
        return list(self.run(f"[...document.querySelectorAll({selector!r})].map((each) => each.textContent)"))

    def advance_clock(self, seconds: float) -> None:
        """Move ``Date.now()`` ahead. Timers are not affected."""
        self.run(f"{{ const before = Date.now; Date.now = () => before() + {seconds * 1000}; }}")

    def text(self) -> str:
        """Return the text that is visible on the page."""
        return str(self.evaluate("document.body.innerText") or "")

    def wait_for(self, *fragments: str) -> None:
        """Wait until the page shows all fragments."""

        def has_fragments() -> bool:
            text = self.text()
            return all(each in text for each in fragments)

        try:
            wait_for(has_fragments, f"{fragments} on the page")
        except AssertionError as error:
            error.add_note(self.text())
            raise

    def resize(self, width: int, height: int = 900, *, dark: bool = False) -> None:
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])
        # The page handles the resize event before it draws the next frame.
        self.run("new Promise(requestAnimationFrame)")

    def assert_legible(self, name: str) -> None:
        """Check all text on a phone and on a desktop, in light and dark mode.

        If ZMQRAFT_SCREENSHOTS names a directory, also save screenshots there, whose names begin with ``name``.
        """
        script = Path(__file__).with_name("legibility.js").read_text(encoding="utf-8")
        for (width, height), scheme in itertools.product((PHONE, DESKTOP), ("light", "dark")):
            self.resize(width, height, dark=scheme == "dark")
            if (directory := os.environ.get("ZMQRAFT_SCREENSHOTS")) is not None:
                self.screenshot(Path(directory, f"{name}-{width}-{scheme}.png"))
            assert self.run(script) == [], (width, scheme)

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot", captureBeyondViewport=True)["data"]))


@contextlib.contextmanager
def open_page(url: str, directory: Path) -> Iterator[Page]:
    """Open a page in a new browser, with its profile in ``directory``."""
    assert CHROMIUM is not None
    # Chromium does not start as root with its sandbox.
    sandbox = ["--no-sandbox"] if os.geteuid() == 0 else []
    command = [CHROMIUM, *_FLAGS, *sandbox, f"--user-data-dir={directory}", url]
    with Process(*command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, group=True):
        port_file = directory / "DevToolsActivePort"
        wait_for(lambda: port_file.exists() and port_file.read_text().count("\n"), "the browser")
        port = port_file.read_text().split("\n")[0]
        pages: list[dict[str, str]] = []

        def has_page() -> bool:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/json", timeout=WAIT_TIMEOUT_S) as response:
                pages[:] = [page for page in json.load(response) if page["type"] == "page"]
            return bool(pages)

        wait_for(has_page, "the page")
        with connect(pages[0]["webSocketDebuggerUrl"], max_size=None, open_timeout=WAIT_TIMEOUT_S) as connection:
            yield Page(connection)
