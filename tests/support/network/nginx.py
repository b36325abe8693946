"""nginx as a reverse proxy on the loopback interface."""

from __future__ import annotations

import contextlib
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

from support.clusters.local_cluster import wait_for
from support.command import free_ports
from support.process import Process

# Debian installs it outside the PATH of ordinary users.
NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    log_format short "$status $request_uri";
    access_log access.log short;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    server {{
        listen 127.0.0.1:{port};
        location /raft/ {{ proxy_pass {target}/; }}
    }}
}}
"""


@contextlib.contextmanager
def reverse_proxy(target: str, directory: Path) -> Iterator[str]:
    """Serve the URL ``target`` under a prefix, and yield the proxy's URL for it.

    ``access.log`` in ``directory`` gets the status and the path of each finished request.
    """
    assert NGINX is not None
    (port,) = free_ports(1)
    directory.mkdir()
    (directory / "nginx.conf").write_text(_CONFIG.format(port=port, target=target))
    with Process(NGINX, "-p", directory, "-c", "nginx.conf", "-e", "stderr") as process:

        def is_listening() -> bool:
            assert process.poll() is None, process
            with socket.socket() as client:
                return client.connect_ex(("127.0.0.1", port)) == 0

        wait_for(is_listening, "nginx")
        yield f"http://127.0.0.1:{port}/raft/"
