"""hashicorp/raft with raft-wal. It is a library for Go, so the driver in hashicorp.go makes the calls."""

from __future__ import annotations

import contextlib
import http.client
from pathlib import Path

from bench.harness.cluster import HOST, BenchmarkCluster
from bench.harness.processes import BenchError, Process
from bench.harness.workloads import WARM_UP
from support.command import free_ports


class Hashicorp(BenchmarkCluster):
    """Processes of a compiled driver."""

    name = "hashicorp/raft"

    def __init__(self, driver: Path) -> None:
        self._driver = driver.resolve()

    def create_servers(self) -> list[Process]:
        peer_ports = free_ports(self.size)
        servers = []
        for index, port in enumerate(self.ports):
            (data := self.directory / str(index)).mkdir()
            servers.append(Process([self._driver, index, data, port, *peer_ports], self.log(index)))
        return servers

    def find_leader(self) -> int | None:
        with contextlib.suppress(OSError):
            return next((index for index in range(self.size) if self._get(index, "/state") == "Leader"), None)
        return None

    def version(self) -> str:
        return f"and raft-wal (compiled with {self._get(0, '/version')})"

    def writes_per_s(self, seconds: float, callers: int) -> float:
        """Return the rate of goroutines on the leader, after a warm-up. The driver checks each result."""
        leader = self.leader()
        self._get(leader, f"/writes?callers={callers}&seconds={WARM_UP * seconds}")
        return float(self._get(leader, f"/writes?callers={callers}&seconds={seconds}"))

    def _get(self, server: int, path: str) -> str:
        with contextlib.closing(http.client.HTTPConnection(HOST, self.ports[server], timeout=120)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != http.client.OK:
            raise BenchError(f"{self.name} failed: {text}")
        return text
