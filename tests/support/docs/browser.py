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

    def text(self) -> str:
        """Return the text that is visible on the page."""
        return str(self.evaluate("document.body.innerText") or "")

    def wait_for(self, *fragments: str) -> None:
        """Wait until the page shows all fragments."""
        wait_for(lambda: all(each in self.text() for each in fragments), f"{fragments} on the page")

    def resize(self, width: int, height: int = 900, *, dark: bool = False) -> None:
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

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
