"""What an eavesdropper can read. The cluster runs in its own network namespace, where all packets are captured."""

from __future__ import annotations

import contextlib
import json
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from support.command import WAIT_TIMEOUT_S, printed, run_command
from support.process import ZMQRAFT, Process, run_checked, running_peer

SECRET, DATA = b"open sesame", b"confidential"
_PORTS = range(8047, 8051)
_ALL_PROTOCOLS = 3


@pytest.mark.namespace
@pytest.mark.parametrize("has_keys", [False, True])
def test_keys_encrypt_all_traffic(tmp_path: Path, has_keys: bool) -> None:
    captured = tmp_path / "captured"
    command = ["unshare", "--map-root-user", "--net", sys.executable, __file__, tmp_path, str(has_keys), captured]
    run_checked(*command, timeout=5 * WAIT_TIMEOUT_S)
    traffic = captured.read_bytes()
    assert (SECRET in traffic, DATA in traffic) == (not has_keys, not has_keys)
    assert (b"CURVE" in traffic) == has_keys


@contextlib.contextmanager
def recording(path: Path) -> Iterator[None]:
    """Write all packets on the loopback interface to a file."""
    stopped = threading.Event()

    def record() -> None:
        with path.open("wb") as file:
            while True:
                try:
                    file.write(packets.recv(1 << 17))
                except TimeoutError:
                    if stopped.is_set():
                        return

    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL_PROTOCOLS)) as packets:
        packets.bind(("lo", 0))
        packets.settimeout(0.1)
        thread = threading.Thread(target=record)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()


def use_cluster(directory: Path, has_keys: bool) -> None:
    """Let two peers replicate and publish an update."""
    first, first_pub, second, second_pub = (f"127.0.0.1:{port}" for port in _PORTS)
    assert run_command("init", directory, first, second).returncode == 0
    settings = yaml.safe_load((directory / "cluster.yaml").read_text())["raft"]
    settings["secret"] = SECRET.decode()
    for peer, pub in zip(settings["peers"], (first_pub, second_pub), strict=True):
        peer["pub"] = f"tcp://{pub}"
        if not has_keys:
            peer["url"] = peer["url"].partition("?")[0]
    if not has_keys:
        del settings["keys"]
    config = directory / "cluster.json"
    config.write_text(json.dumps({"raft": settings}))
    with (
        running_peer(config, "a"),
        running_peer(config, "b"),
        Process(*ZMQRAFT, "log", "read", "-f", "-c", config) as subscriber,
    ):
        for _ in range(2):
            printed("log", "append", "-c", config, input=DATA)
            assert subscriber.readline() == DATA.decode()


if __name__ == "__main__":
    run_checked("ip", "link", "set", "lo", "up")
    with recording(Path(sys.argv[3])):
        use_cluster(Path(sys.argv[1]), sys.argv[2] == "True")
