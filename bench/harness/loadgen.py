"""Load generation for systems that implement zmq-raft's wire protocol.

The load generator (loadgen.cpp) and the leader lookup use no code of zmqraft, so all systems are measured alike.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import zmq

from bench.harness.cluster import HOST, BenchmarkCluster
from bench.harness.processes import BenchError, run
from bench.harness.toolchain import build

SECRET = "bench"
#: The load generator's public and secret CURVE key, in Z85.
CLIENT_KEYS = zmq.curve_keypair()

#: A calibration run must last this long to give a usable estimate of the rate.
_CALIBRATION_S = 0.3
_CALIBRATIONS_MAX = 6
_CALIBRATION_GROWTH = 8
_COUNT_MAX = 3_000_000


class Load(NamedTuple):
    """The concurrency and the size of updates."""

    in_flight: int
    size_bytes: int = 128

    def __str__(self) -> str:
        size = f", {self.size_bytes // 1024} KiB each" if self.size_bytes >= 1024 else ""
        return f"{self.in_flight}{size}"


class Measurement(NamedTuple):
    """The result of one run of the load generator."""

    updates: int
    per_s: float
    p50_ms: float
    p99_ms: float

    @classmethod
    def parse(cls, text: str) -> Measurement:
        """Parse the load generator's output. Raise `BenchError` if it is invalid or reports rejected updates."""
        try:
            value = json.loads(text)
            if value["rejected"]:
                raise BenchError(f"{value['rejected']} of {value['n']} updates were rejected")
            return cls(int(value["n"]), float(value["per_s"]), float(value["p50_ms"]), float(value["p99_ms"]))
        except (ValueError, KeyError, TypeError):
            raise BenchError(f"invalid output from the load generator: {text[:200]!r}") from None

    @property
    def duration_s(self) -> float:
        return self.updates / self.per_s if self.per_s > 0 else float("inf")


class ZmqCluster(BenchmarkCluster):
    """A cluster that the load generator can drive."""

    secret = SECRET

    @property
    def urls(self) -> list[str]:
        return [f"tcp://{HOST}:{port}" for port in self.ports]

    @property
    def endpoints(self) -> list[str]:
        """The URLs to search for the leader. Each may end with ``?key=`` and the server's public key in Z85."""
        return self.urls

    def find_leader(self) -> int | None:
        with zmq.Context() as context:
            for index, endpoint in enumerate(self.endpoints):
                with context.socket(zmq.DEALER) as socket, contextlib.suppress(zmq.Again):
                    socket.linger = 0
                    socket.rcvtimeo = 500
                    url, _, key = endpoint.partition("?key=")
                    if key:
                        socket.curve_serverkey = key.encode()
                        socket.curve_publickey, socket.curve_secretkey = CLIENT_KEYS
                    socket.connect(url)
                    socket.send_multipart([b"\x01", b"^", self.secret.encode()])  # RequestConfig
                    if socket.recv_multipart()[1] not in (b"", b"\x00"):
                        return index
        return None

    def measure(self, load: Load, count: int, timeout: float = 60.0) -> Measurement:
        """Send ``count`` updates with the load generator."""
        loadgen = build(Path(__file__).with_suffix(".cpp"), self.directory.parent)
        command = [loadgen, count, load.in_flight, load.size_bytes, self.secret, ",".join(self.endpoints)]
        try:
            output = run(command, self.directory / "loadgen.out", timeout, LOADGEN_KEYS=b"".join(CLIENT_KEYS).decode())
        except BenchError:
            # A crashed server is the more useful error.
            for server in self.servers:
                server.check()
            raise
        return Measurement.parse(output)


def measure_for(measure: Callable[[Load, int, float], Measurement], load: Load, seconds: float) -> Measurement:
    """Call `ZmqCluster.measure` with a count that takes about ``seconds``. Calibration also warms up the system."""
    # The load generator itself waits 10 s for a response.
    timeout = 10 * seconds + 30

    def full_run(estimate: Measurement) -> Measurement:
        return measure(load, max(2 * load.in_flight, min(int(estimate.per_s * seconds), _COUNT_MAX)), timeout)

    estimate = measure(load, max(50, 4 * load.in_flight), timeout)
    for _ in range(_CALIBRATIONS_MAX):
        if estimate.duration_s >= min(_CALIBRATION_S, seconds):
            break
        estimate = measure(load, min(estimate.updates * _CALIBRATION_GROWTH, _COUNT_MAX), timeout)
    result = full_run(estimate)
    # A system that warms up slowly, such as one with a JIT compiler, is faster than estimated.
    if result.duration_s < 2 / 3 * seconds and result.updates < _COUNT_MAX:
        result = full_run(result)
    return result
