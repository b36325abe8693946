"""What an update that the leader refuses, or that has waited for long, does to the other updates of its client."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from support.clusters.both_clients import Clients
from support.clusters.local_cluster import SECRET, wait_for
from support.clusters.variants import Cluster, Variant
from support.command import WAIT_TIMEOUT_S
from support.network.fake_peers import numbers
from zmqraft.client.session import session
from zmqraft.errors import NotSupportedError, ProducerError, RequestExpiredError
from zmqraft.protocol import new_request_id, request_id_seconds


@pytest.mark.quick
def test_producer_commits_a_prefix(tmp_path: Path, clients: Clients) -> None:
    expired_id = new_request_id(1.0)

    async def produce(url: str) -> None:
        async with clients.ZmqRaftProducer(url, secret=SECRET, timeout=WAIT_TIMEOUT_S) as producer:
            for data in numbers(3000):
                await producer.send(data, request_id=expired_id if data == b"100" else None)

    with Cluster(Variant(), tmp_path) as cluster:
        cluster.start(1)
        with pytest.raises(ProducerError) as caught:
            clients.run(produce(cluster.settings["1"].url))
        assert isinstance(caught.value.__cause__, RequestExpiredError)
        assert caught.value.unconfirmed[0] == (expired_id, b"100")
        client = cluster.client()
        client.request_update(None, b"100")
        assert [int(entry.data) for entry in client.request_entries(0) if entry.is_state] == [*range(101)]


def test_bad_updates_fail_alone(tmp_path: Path) -> None:
    with Cluster(Variant(has_keys=True), tmp_path) as cluster:
        cluster.configure(1)
        cluster.settings["1"] = replace(cluster.settings["1"], max_log_entry_data_size=100_000)
        cluster.start_peer("1")
        client = cluster.client()
        good, bad = [], []
        # The last one is so large that the leader would drop the connection.
        for data, request_id in [(b"expired", new_request_id(1.0)), (bytes(100_001), None), (bytes(10**7), None)]:
            bad.append(client.submit_update(data, request_id=request_id))
            good += [client.submit_update(b"tea") for _ in range(600)]
        assert [future.result(WAIT_TIMEOUT_S) for future in good] == [*range(2, 1802)]
        errors = [type(future.exception()) for future in bad]
        assert errors == [RequestExpiredError, NotSupportedError, NotSupportedError]


@pytest.mark.parametrize("is_local", [True, False])
def test_unsent_id_is_renewed_unless_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_local: bool) -> None:
    monkeypatch.setattr(session, "_UNSENT_ID_AGE_MAX_S", 0)
    with Cluster(Variant(), tmp_path) as cluster:
        cluster.configure(2)
        peer = cluster.start_peer("1")
        client = cluster.client()
        producer = peer if is_local else client
        futures = [producer.submit(b"tea") for _ in range(2)]
        wait_for(futures[1].sent_request_id, "the request")
        shown_id = futures[1].sent_request_id()
        wait_for(lambda: time.time() > request_id_seconds(shown_id) + 1, "the next second")
        cluster.start_peer("2")
        assert [future.result(WAIT_TIMEOUT_S) for future in futures] == [b"1", b"2"]
        renewed, kept = [entry.request_id for entry in client.request_entries(0) if entry.is_state]
        assert request_id_seconds(renewed) > request_id_seconds(shown_id)
        assert kept == shown_id
