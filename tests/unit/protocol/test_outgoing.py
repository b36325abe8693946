"""`OutgoingConnection`. Its failures and their diagnoses are in tests/integration/faults/test_connection_faults.py."""

import itertools
import tracemalloc
from pathlib import Path

import pytest
import zmq

from support.clusters.local_cluster import key_of_peer, wait_for
from support.command import free_url
from zmqraft.protocol.endpoints import PLAIN
from zmqraft.protocol.outgoing import Failure, OutgoingConnection


def test_refused_attempts_leave_no_enum_members() -> None:
    with zmq.Context() as context:
        connection, seconds = OutgoingConnection(zmq.DEALER, context, free_url()), itertools.count()

        def has_failed_often() -> bool:
            connection.advance(next(seconds))
            return connection.failures >= 20

        tracemalloc.start()
        try:
            wait_for(has_failed_often, "the attempts")
            kept = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/enum.py")])
        finally:
            tracemalloc.stop()
            connection.close()
    assert len(kept.traces) < 20


@pytest.mark.parametrize(("probed", "expected"), [("", Failure.KEYS_NEEDED), (PLAIN, Failure.HUNG_UP)])
def test_only_a_probe_overrules_a_mechanism_mismatch(
    probed: str, expected: Failure, monkeypatch: pytest.MonkeyPatch
) -> None:
    with zmq.Context() as context:
        connection = OutgoingConnection(zmq.DEALER, context, free_url())
        connection.address, connection.failure = "127.0.0.1", Failure.KEYS_NEEDED
        monkeypatch.setattr(connection.endpoint, "mechanism", lambda _: probed)
        connection._handle_event(zmq.EVENT_DISCONNECTED, 0, 0.0)
        assert connection.diagnose() is expected


@pytest.mark.parametrize(("has_keys", "expected"), [(False, Failure.KEYS_NEEDED), (True, Failure.NO_KEYS)])
def test_new_connection_knows_of_an_earlier_mechanism_mismatch(
    has_keys: bool, expected: Failure, tmp_path: Path
) -> None:
    """A client that searches for the leader makes a new connection for each attempt."""
    keys = key_of_peer(tmp_path / "client.key") if has_keys else None
    url = f"{free_url()}?key={keys.public}" if keys else free_url()
    with zmq.Context() as context:
        first, second = (OutgoingConnection(zmq.DEALER, context, url, keys=keys) for _ in range(2))
        first.address = second.address = "127.0.0.1"
        first._handle_event(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH, 0.0)
        second._handle_event(zmq.EVENT_DISCONNECTED, 0, 0.0)
        assert second.diagnose() is expected
