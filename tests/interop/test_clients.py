"""The clients of zmqraft and zmq-raft get the same responses from the peers of both."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from support.apps.exclusive import Appender
from support.clusters.both_clients import Clients
from support.clusters.local_cluster import cluster_settings, wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S, run_command
from support.network.fake_peers import numbers
from support.process import ZMQRAFT, program
from support.storage.logs import batch_of, compact_to, make_entry
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster
from support.zmq_raft.node_clients import NodeClient
from support.zmq_raft.writers import commit_with_ids
from zmqraft import RequestExpiredError
from zmqraft.api import SnapshotContext
from zmqraft.client import ClientOptions, SnapshotChunk, ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.errors import NotSupportedError
from zmqraft.protocol import EntryType, LogEntry, new_request_id, request_id_seconds
from zmqraft.server import FileLog, RaftPersistence, build_peer

CROSSED = [(PYTHON, NODE), (NODE, PYTHON)]


class Served(NamedTuple):
    """A cluster of one kind, and a client of the other kind."""

    cluster: MixedCluster
    client: ZmqRaftClient | NodeClient

    def peer_client(self, peer_id: str) -> ZmqRaftPeerClient | NodeClient:
        """Return a client of one peer, of the same kind as `client`."""
        if isinstance(self.client, NodeClient):
            return NodeClient([self.cluster.urls[peer_id]], kind="subscriber")
        return self.cluster.peer_client(peer_id)


@contextlib.contextmanager
def serving(cluster: MixedCluster, kind: str) -> Iterator[Served]:
    with cluster, NodeClient(cluster.endpoints) if kind == NODE else cluster.client() as client:
        yield Served(cluster, client)
        cluster.stop()


@pytest.fixture(params=CROSSED, ids=["node client, python peers", "python client, node peers"], scope="module")
def served(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    """Three peers of one kind, and a client of the other kind."""
    peers, client = request.param
    directory = tmp_path_factory.mktemp("served")
    with serving(MixedCluster(directory, 3 * peers), client) as served:
        yield served


def test_config(served: Served) -> None:
    info = served.client.request_config()
    assert info.leader_id == served.cluster.leader_id()
    assert info.is_leader
    assert sorted(info.peers) == list(served.cluster.urls.items())
    for peer_id in served.cluster.ids:
        with served.peer_client(peer_id) as client:
            one = client.request_config()
        assert (one.is_leader, one.leader_id) == (peer_id == info.leader_id, info.leader_id)


def test_peers_echo_the_id_of_a_custom_message(served: Served) -> None:
    """zmq-raft passes the request for the broadcast URL to its state machine, like any custom message."""
    with served.cluster.client() as client:
        assert client.request_message(b"*")[0].startswith(b"tcp://")


def test_log_info(served: Served) -> None:
    index = served.client.request_update(None, b"data")
    infos = served.cluster.wait_applied(index)
    leader = served.client.request_log_info()
    assert leader.is_leader
    assert leader == infos[str(leader.leader_id)]
    assert (leader.first_index, leader.last_applied, leader.commit_index, leader.last_index) == (1, index, index, index)
    # No request id has expired, but a zmqraft log begins with a checkpoint, which has none.
    assert (leader.snapshot_size, leader.prune_index) == (0, int(served.cluster.kinds["1"] == PYTHON))
    for peer_id, expected in infos.items():
        with served.peer_client(peer_id) as client:
            assert client.request_log_info() == expected


def test_updates_are_deduplicated(served: Served) -> None:
    updates = [(new_request_id(), b"update %d" % number) for number in range(200)]
    indexes = commit_with_ids(served.client, updates, 32)
    assert len(set(indexes)) == len(updates)
    assert [served.client.request_update(*update) for update in updates[::20]] == indexes[::20]
    reused_id, _ = updates[0]
    if served.cluster.kinds["1"] == PYTHON:
        # A Node.js client reads every permanent refusal as an expired id.
        with pytest.raises((NotSupportedError, RequestExpiredError)):
            served.client.request_update(reused_id, b"other")
    else:
        assert served.client.request_update(reused_id, b"other") == indexes[0]
    entries = {entry.index: entry for entry in read_from(served, min(indexes) - 1)}
    assert [(entries[index].request_id, entries[index].data) for index in indexes] == updates


@pytest.mark.parametrize(
    ("size", "fill"), [(1, b"\x00"), (65536, b"\xff"), (300_000, b"x"), (10 * 1024 * 1024, b"\x80")]
)
def test_data_of_any_size(served: Served, size: int, fill: bytes) -> None:
    index = served.client.request_update(None, fill * size)
    entry, *others = read_from(served, index - 1)
    assert entry.data == fill * size
    # So much data can delay a peer until another one is elected.
    assert {other.type for other in others} <= {EntryType.CHECKPOINT}


def test_expired_ids(served: Served) -> None:
    request_id = new_request_id()
    seconds = request_id_seconds(request_id)
    for shift in (-8 * 3600, 3600):
        shifted = (seconds + shift).to_bytes(4, "big") + request_id[4:]
        with pytest.raises(RequestExpiredError):
            served.client.request_update(shifted, b"data")
    for shift in (-7 * 3600, 800):
        shifted = (seconds + shift).to_bytes(4, "big") + request_id[4:]
        index = served.client.request_update(shifted, b"data")
        assert served.client.request_update(shifted, b"data") == index


def test_entries_with_count(served: Served) -> None:
    updates = [(new_request_id(), bytes([number]) * 5000) for number in range(100)]
    indexes = sorted(commit_with_ids(served.client, updates, 16))
    everything = read_from(served, 0)
    assert [entry.index for entry in everything] == list(range(1, len(everything) + 1))
    for previous, count in [(0, 1), (0, 7), (3, 60), (indexes[0], 99), (indexes[-1] - 2, 50), (indexes[-1], 5)]:
        found = list(served.client.request_entries(previous, count=count))
        assert found == everything[previous : previous + count]


def test_entries_canceled(served: Served) -> None:
    """A client that has enough entries stops the stream, and can send other requests immediately."""
    updates = [(new_request_id(), bytes([number]) * 20_000) for number in range(60)]
    indexes = commit_with_ids(served.client, updates, 16)
    first = min(indexes) - 1
    everything = read_from(served, first)
    for _ in range(3):
        if isinstance(served.client, NodeClient):
            found, complete = served.client.receive_entries(first, stop_after=3)
            assert not complete
        else:
            with served.client.request_entries(first) as stream:
                found = [next(stream) for _ in range(10)]
        assert read_from(served, first) == everything
        assert found == everything[: len(found)]
        assert 0 < len(found) < len(everything)
    assert served.client.request_config().is_leader


def test_entry_stream(served: Served) -> None:
    """The streams of zmq-raft sometimes stall if large entries follow small ones, even with its own peers."""
    updates = [(new_request_id(), bytes([number])) for number in range(200)]
    indexes = commit_with_ids(served.client, updates, 16)
    first = min(indexes) - 1
    if isinstance(served.client, NodeClient):
        assert served.client.stream_entries(first) == read_from(served, first)
        assert served.client.stream_entries(first, count=7) == read_from(served, first)[:7]
    else:
        with served.client.request_entries(first) as stream:
            assert [entry for batch in stream.batches() for entry in batch] == read_from(served, first)


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_producer_with_default_options(tmp_path: Path, api: str) -> None:
    """A zmq-raft leader promises no order, but commits each update once, even if the producer's window is full."""
    clients = Clients(api)
    updates = numbers(ClientOptions().in_flight_max + 1000)

    async def scenario() -> None:
        async with clients.ZmqRaftProducer(cluster.endpoints, secret=SECRET) as producer:
            for data in updates:
                await producer.send(data, timeout=WAIT_TIMEOUT_S)
            last_index = await producer.flush(WAIT_TIMEOUT_S)
        with cluster.client() as client:
            entries = [entry for entry in client.request_entries(0) if entry.is_state]
        assert sorted(entry.data for entry in entries) == sorted(updates)
        assert entries[-1].index == last_index

    with MixedCluster(tmp_path, 3 * NODE) as cluster:
        clients.run(scenario())
        cluster.stop()


def test_broadcast_url(served: Served) -> None:
    for peer_id, pub in served.cluster.pubs.items():
        with served.peer_client(peer_id) as client:
            assert client.request_broadcast_url() == pub


@pytest.mark.parametrize("kinds", [NODE, PYTHON])
def test_linearizable_reads_have_no_unsafe_fallback(tmp_path: Path, kinds: str) -> None:
    """Only a zmqraft leader can confirm its leadership."""
    with MixedCluster(tmp_path, kinds) as cluster, cluster.client() as client:
        index = client.request_update(None, b"data")
        for _ in range(2):
            if kinds == PYTHON:
                assert client.read_index() >= index  # A checkpoint entry may follow the update.
            else:
                with pytest.raises(NotSupportedError):
                    client.read_index()
                with pytest.raises(NotSupportedError):
                    next(client.request_entries(linearizable=True))
        assert client.request_update(None, b"more") == index + 1
        cluster.stop()


def read_from(served: Served, previous_index: int) -> list[LogEntry]:
    items = list(served.client.request_entries(previous_index, snapshots=True))
    assert all(isinstance(item, LogEntry) for item in items)
    return items  # type: ignore[return-value]


# --- snapshots ------------------------------------------------------------------------------------------------------

SNAPSHOT_INDEX, LAST_INDEX = 700, 1000
SNAPSHOT = b"".join(number.to_bytes(4, "big") for number in range(75_000))


def write_compacted_log(data: Path) -> list[LogEntry]:
    """Write a log whose first entries are in a snapshot of several chunks. Return the entries after it."""
    data.mkdir(parents=True)
    entries = [make_entry(index, 1, b"entry %d" % index) for index in range(1, LAST_INDEX + 1)]
    with contextlib.closing(FileLog.open(data / "log", data / "snap", capacity=256)) as log:
        log.append(batch_of(*entries))
        log.sync()
        context = SnapshotContext(None, 0, log.packed_requests(SNAPSHOT_INDEX))
        compact_to(log, SNAPSHOT_INDEX, context, SNAPSHOT)
    return entries[SNAPSHOT_INDEX:]


@pytest.mark.parametrize(("peers", "client"), CROSSED)
def test_snapshot_chunks_precede_entries(tmp_path: Path, peers: str, client: str) -> None:
    cluster = MixedCluster(tmp_path, peers)
    entries = write_compacted_log(cluster.data("1"))
    state_path = cluster.data("1") / "raft.pers"
    with contextlib.closing(RaftPersistence.open(state_path, peer_id="1", cluster=SECRET.encode())) as state:
        state.update_vote(1, None)
    with serving(cluster, client) as served:
        # Another update also commits the existing entries.
        last = served.client.request_update(None, b"the last")
        items = list(served.client.request_entries(0, snapshots=True))
        chunks = [item for item in items if isinstance(item, SnapshotChunk)]
        found = [item for item in items if isinstance(item, LogEntry)]
        assert items[: len(chunks)] == chunks
        assert len(chunks) == -(-len(SNAPSHOT) // 65536)
        check_chunks(chunks, 0)
        assert found[: len(entries)] == entries
        assert [entry.index for entry in found] == list(range(SNAPSHOT_INDEX + 1, last + 1))
        assert list(served.client.request_entries(SNAPSHOT_INDEX)) == found
        assert list(served.client.request_entries(SNAPSHOT_INDEX + 5, count=3)) == found[5:8]

        # Start in the middle of the snapshot. zmq-raft does not respond to requests that start at its end.
        for offset in (100_001, len(SNAPSHOT) - 1):
            items = list(served.client.request_entries(0, snapshots=True, snapshot_offset=offset))
            check_chunks([item for item in items if isinstance(item, SnapshotChunk)], offset)
            assert [item for item in items if isinstance(item, LogEntry)] == found


def test_node_client_resumes_only_its_own_download_of_a_rewritten_snapshot(tmp_path: Path) -> None:
    """zmq-raft's client resumes under a new message id, and ignores a change of the total size."""
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.command = (*ZMQRAFT, "run", "--state-machine", f"{program('drifting_total')}:Total")
        cluster.start()
        cluster.client().apply(b"12345")
        for _ in range(2):
            assert run_command("snapshot", "-c", cluster.config, "1").returncode == 0
        with NodeClient(cluster.endpoints) as client:
            assert [chunk.data for chunk in client.request_entries(0, snapshots=True, snapshot_offset=2)] == [b"12345"]
            assert [chunk.data for chunk in client.request_entries(0, snapshots=True, snapshot_offset=2)] == [b"345"]


def check_chunks(chunks: list[SnapshotChunk], offset: int) -> None:
    """Check that these chunks are the rest of the snapshot from an offset on, without a gap."""
    for chunk in chunks:
        assert (chunk.index, chunk.term, chunk.size) == (SNAPSHOT_INDEX, 1, len(SNAPSHOT))
        assert chunk.offset == offset
        assert chunk.data == SNAPSHOT[offset : offset + len(chunk.data)]
        offset += len(chunk.data)
    assert offset == len(SNAPSHOT)
    assert chunks


def test_node_client_reads_but_cannot_write_an_exclusive_log(tmp_path: Path) -> None:
    (settings,) = cluster_settings(tmp_path, 1, secret=SECRET.encode())
    machine = Appender()
    with build_peer(settings, state_machine=lambda _: machine) as peer, NodeClient([peer.url]) as client:
        with pytest.raises(RequestExpiredError):
            client.request_update(None, b"raw")
        peer.call_soon(lambda: machine.append(b"a", b"b"))
        wait_for(lambda: peer.engine.last_applied == 3, "the entries")
        assert [entry.data for entry in client.stream_entries(1)] == [b"a", b"b"]
