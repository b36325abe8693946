"""A cluster of one asyncio peer that records its updates, and a client for it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from support.clusters.local_cluster import SECRET, cluster_settings
from support.command import WAIT_TIMEOUT_S
from zmqraft.api import StateMachineBase
from zmqraft.asyncio import ZmqRaft, ZmqRaftClient, build_peer
from zmqraft.errors import CommandError
from zmqraft.protocol import LogEntry


class Recorder(StateMachineBase):
    """Records and returns the data of each update, but rejects ``b"bad"``."""

    def __init__(self) -> None:
        self.applied: list[bytes] = []

    def apply(self, entry: LogEntry) -> bytes:
        if entry.data == b"bad":
            raise CommandError("a bad update")
        self.applied.append(entry.data)
        return entry.data


@contextlib.asynccontextmanager
async def recording_peer(path: Path, **options: Any) -> AsyncIterator[tuple[ZmqRaft, ZmqRaftClient, list[bytes]]]:
    """Yield the peer, a client with these options, and the list of the applied updates."""
    recorder = Recorder()
    (settings,) = cluster_settings(path, 1)
    async with (
        build_peer(settings, state_machine=lambda _: recorder) as peer,
        ZmqRaftClient(peer.url, secret=SECRET, timeout=WAIT_TIMEOUT_S, **options) as client,
    ):
        await peer.read_index(timeout=WAIT_TIMEOUT_S)
        yield peer, client, recorder.applied
