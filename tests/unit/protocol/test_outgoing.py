"""`OutgoingConnection`. Its failures and their diagnoses are in tests/integration/faults/test_connection_faults.py."""

import itertools
import tracemalloc

import zmq

from support.command import free_url
from support.local_cluster import wait_for
from zmqraft.protocol.outgoing import OutgoingConnection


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
