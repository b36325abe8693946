"""The baseline: what the machine achieves without consensus (baseline.cpp)."""

from __future__ import annotations

from pathlib import Path

from bench.harness.loadgen import ZmqCluster
from bench.harness.processes import Process
from bench.harness.toolchain import build, missing_tools


class Baseline(ZmqCluster):
    """Three C++ processes that only send, write and fsync the same bytes as a Raft cluster. The first is the leader."""

    name = "baseline"

    def missing_dependency(self) -> str | None:
        return missing_tools()

    def create_servers(self) -> list[Process]:
        executable = build(Path(__file__).with_suffix(".cpp"), self.directory.parent)
        leader, *followers = self.ports
        arguments = [("leader", leader, f"{leader}.log", *followers)]
        arguments += [("follower", port, f"{port}.log") for port in followers]
        return [Process([executable, *each], self.log(index)) for index, each in enumerate(arguments)]

    @property
    def endpoints(self) -> list[str]:
        # A follower would write a leader lookup to its log.
        return self.urls[:1]
