"""Web applications under gunicorn, and their visitors."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from http.client import HTTPConnection
from pathlib import Path

from support.clusters.applications import ScriptCluster
from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S, free_ports

EXAMPLES = Path(__file__).parents[3] / "examples"
DJANGO = {"DJANGO_SETTINGS_MODULE": "settings", "SECRET_KEY": "example"}


def django_site(directory: Path) -> ScriptCluster:
    """Return a cluster whose directory has a copy of the example site."""
    for path in (EXAMPLES / "django_site").glob("*.py"):
        shutil.copy(path, directory)
    return ScriptCluster(directory)


def gunicorn(cluster: ScriptCluster, name: str, *arguments: str, **env: str) -> int:
    """Start two workers, and return their port."""
    (port,) = free_ports(1)
    options = "--bind", f"127.0.0.1:{port}", "--workers", "2", "--timeout", "0"
    cluster.python(name, "-m", "gunicorn", *arguments, *options, **env).wait_logged("Listening at")
    return port


def documented_arguments(page: str) -> list[str]:
    """Return the arguments of the last gunicorn command on a page of the documentation."""
    text = (EXAMPLES.parent / "docs" / page).read_text(encoding="utf-8")
    return re.findall(r"^gunicorn (.*)", text, re.MULTILINE)[-1].split()


def cluster_env(cluster: ScriptCluster, name: str) -> dict[str, str]:
    peers = ",".join(f"{name}={address}" for name, address in cluster.peers.items())
    return {"ZMQRAFT_ID": name, "ZMQRAFT_PEERS": peers, "ZMQRAFT_SECRET": SECRET, "ZMQRAFT_DATA_DIR": "data"}


def three_hosts(cluster: ScriptCluster, *arguments: str, **env: str) -> dict[str, int]:
    ports = {name: gunicorn(cluster, name, *arguments, **cluster_env(cluster, name), **env) for name in cluster.peers}
    cluster.client().read_index()
    return ports


class Browser:
    """An HTTP client that keeps a cookie."""

    cookie = ""

    def request(self, port: int, method: str, path: str) -> tuple[int, bytes]:
        with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT_S)) as connection:
            connection.request(method, path, headers={"Cookie": self.cookie})
            response = connection.getresponse()
            self.cookie = response.getheader("Set-Cookie", self.cookie).partition(";")[0]
            return response.status, response.read()

    def visit(self, port: int) -> dict[str, int]:
        """Visit the example site. The first visit starts a session."""
        status, body = self.request(port, "GET" if self.cookie else "POST", "/")
        assert status == 200
        return json.loads(body)
