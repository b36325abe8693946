"""The Python calls with which a watch delivers its changes."""

from __future__ import annotations

import socket
import sys
from collections import Counter
from itertools import islice
from pathlib import Path
from typing import Any, Final

from zmqraft import Client, KeyValue, Peer, Watch

_COUNT: Final = 1000


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return the name, the upper limit and the measured value of each count."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        _, port = listener.getsockname()
    peers = {"a": f"tcp://127.0.0.1:{port}"}
    with (
        Peer("a", peers, KeyValue(), data_dir=directory / "watch", secret="bench", timeout=60),
        Client(peers, secret="bench", timeout=60) as client,
    ):
        revision = client.apply(KeyValue.put, "other", 0)
        client.apply(KeyValue.update, {f"key/{number}": number for number in range(_COUNT)})
        changes = _calls_per_change(KeyValue.watch(client, "key/", revision=revision))
        contents = _calls_per_change(KeyValue.watch(client, "key/"))
    return [
        ("reader's Python calls per change of a watch", 13, changes),
        ("reader's Python calls per item of a watch's contents", 17, contents),
    ]


def _calls_per_change(watch: Watch[Any, Any]) -> float:
    events = Counter[str]()

    def record(_frame: object, event: str, _argument: object) -> None:
        events[event] += 1

    sys.setprofile(record)
    try:
        count = len([*islice(watch, _COUNT)])
    finally:
        sys.setprofile(None)
    return events["call"] / count
