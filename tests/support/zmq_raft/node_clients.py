"""Adapters that give zmq-raft's clients the interface of zmqraft's, so that the same tests run with both.

Results are passed on exactly as zmq-raft decoded them.
"""

from __future__ import annotations

import base64
import itertools
import json
from collections.abc import Iterator, Sequence
from typing import Any

from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S
from support.zmq_raft.node import NodeCallError, NodeProcess
from zmqraft import RequestExpiredError
from zmqraft.client import ClusterInfo, LogInfo, SnapshotChunk
from zmqraft.protocol import EntryType, LogEntry

_TIMEOUT_MS = WAIT_TIMEOUT_S * 1000


def entry_of(value: dict[str, Any]) -> LogEntry:
    """Decode a log entry from a script."""
    return LogEntry(
        value["index"],
        value["term"],
        EntryType(value["type"]),
        bytes.fromhex(value["id"]),
        base64.b64decode(value["data"]),
    )


def item_of(value: dict[str, Any]) -> LogEntry | SnapshotChunk:
    """Decode a log entry or a chunk of a snapshot from a script."""
    if "chunk" not in value:
        return entry_of(value)
    return SnapshotChunk(
        value["index"], value["term"], value["offset"], value["size"], base64.b64decode(value["chunk"])
    )


class NodeClient(NodeProcess):
    """A ZmqRaftClient of zmq-raft.

    If ``kind`` is "peer", it is a ZmqRaftPeerClient, and if it is "subscriber", a ZmqRaftPeerSub.
    """

    def __init__(self, urls: Sequence[str], *, kind: str = "cluster") -> None:
        super().__init__("client.js")
        try:
            self.call("open", kind=kind, urls=list(urls), options={"secret": SECRET})
        except BaseException:
            self.close()
            raise

    def request_config(self) -> ClusterInfo:
        value = self.call("config", timeout=_TIMEOUT_MS)
        return ClusterInfo(value["isLeader"], value["leaderId"], tuple((id, url) for id, url in value["peers"]))

    def request_log_info(self) -> LogInfo:
        value = self.call("info", timeout=_TIMEOUT_MS, anyPeer=False)
        return LogInfo(
            value["isLeader"],
            value["leaderId"],
            value["currentTerm"],
            value["firstIndex"],
            value["lastApplied"],
            value["commitIndex"],
            value["lastIndex"],
            value["snapshotSize"],
            value["pruneIndex"],
        )

    def request_broadcast_url(self) -> str | None:
        url = self.call("broadcastUrl", timeout=_TIMEOUT_MS)
        return None if url is None else str(url)

    def request_update(self, request_id: bytes | None, data: bytes) -> int:
        id = self.call("newId") if request_id is None else request_id.hex()
        try:
            return int(self.call("update", id=id, data=_text(data), timeout=_TIMEOUT_MS))
        except NodeCallError as error:
            if "expired" in error.message:
                raise RequestExpiredError(error.message) from None
            raise

    def request_config_update(self, request_id: bytes | None, peers: Sequence[tuple[str, str]]) -> int:
        id = self.call("newId") if request_id is None else request_id.hex()
        return int(self.call("configUpdate", id=id, peers=list(peers), timeout=_TIMEOUT_MS))

    def commit_updates(self, updates: Sequence[tuple[bytes, bytes]], in_flight: int) -> list[int]:
        pairs = [[request_id.hex(), _text(data)] for request_id, data in updates]
        indexes = self.call("updates", updates=pairs, inFlight=in_flight, timeout=_TIMEOUT_MS)
        return [int(index) for index in indexes]

    def request_entries(
        self,
        previous_index: int = 0,
        *,
        count: int | None = None,
        snapshots: bool = True,
        snapshot_offset: int | None = None,
    ) -> list[LogEntry | SnapshotChunk]:
        """Request entries with a callback, and return all of them. zmq-raft always includes snapshots."""
        items, complete = self.receive_entries(previous_index, count=count, snapshot_offset=snapshot_offset)
        assert complete
        return items

    def receive_entries(
        self,
        previous_index: int = 0,
        *,
        count: int | None = None,
        snapshot_offset: int | None = None,
        stop_after: int | None = None,
    ) -> tuple[list[LogEntry | SnapshotChunk], bool]:
        """Request entries with a callback that stops after ``stop_after`` replies.

        Return the entries, and whether they are complete.
        """
        value = self.call(
            "entries",
            previousIndex=previous_index,
            count=count,
            snapshotOffset=snapshot_offset,
            stopAfter=stop_after,
            timeout=_TIMEOUT_MS,
        )
        return list(map(item_of, value["items"])), value["complete"]

    def stream_entries(self, previous_index: int = 0, *, count: int | None = None) -> list[LogEntry | SnapshotChunk]:
        """Request entries as a stream.

        zmq-raft's stream may stall if the sizes of entries differ a lot (see test_clients).
        """
        options = {} if count is None else {"count": count}
        return list(map(item_of, self.call("stream", previousIndex=previous_index, options=options)))


class NodeSubscriber(NodeProcess):
    """A subscriber of zmq-raft: its ZmqRaftSubscriber, or the stream of a ZmqRaftPeerSub if ``kind`` is "peer"."""

    def __init__(self, urls: Sequence[str], *, last_index: int = 0, kind: str = "cluster") -> None:
        options = json.dumps({"secret": SECRET, "lastIndex": last_index})
        super().__init__("subscriber.js", kind, options, *urls)

    def write(self, request_id: bytes, data: bytes) -> None:
        """Write an update to the stream."""
        self.call("write", id=request_id.hex(), data=_text(data))

    def received(self) -> Iterator[LogEntry | SnapshotChunk]:
        """Return all items so far."""
        return (item_of(event["item"]) for event in list(self.events) if event["event"] == "item")

    def wait_index(self, index: int) -> list[LogEntry | SnapshotChunk]:
        """Wait for the entry at ``index``, and return all items so far."""

        def has_index() -> bool:
            items = (event["item"] for event in reversed(self.events) if event["event"] == "item")
            return any(item["index"] >= index for item in itertools.islice(items, 1))

        self.wait_until(has_index, f"the entry {index}")
        return list(self.received())


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
