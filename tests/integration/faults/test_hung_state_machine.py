"""A leader whose state machine hangs, with real threads and sockets."""

from __future__ import annotations

import contextlib
import threading

import pytest

from support.command import run_command
from zmqraft.api import StateMachineBase
from zmqraft.errors import RequestError
from zmqraft.protocol import EntryBatch
from zmqraft.testing import LocalCluster


class Gated(StateMachineBase):
    """Its entries hang while a test holds ``gate``, and the query "hang" until ``release`` is set."""

    def __init__(self) -> None:
        self.gate = threading.Lock()
        self.release = threading.Event()

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        with self.gate:
            pass

    def query(self, data: bytes) -> bytes:
        if data == b"hang":
            self.release.wait()
        return data


def test_hung_leader_hands_over_and_is_reported() -> None:
    with LocalCluster(Gated) as cluster:
        client = cluster.client()
        client.request_update(None, b"before")
        hung_id = client.request_config().leader_id
        assert hung_id is not None
        with cluster.machines[hung_id].gate:
            client.request_update(None, b"during")
            assert client.request_config().leader_id != hung_id
            doctor = run_command("doctor", "-c", cluster.config)
        assert f"The state machine of {hung_id} has kept work waiting".encode() in doctor.stdout


def test_hung_query_fails_and_does_not_hang_next_leader() -> None:
    with LocalCluster(Gated) as cluster, contextlib.ExitStack() as stack:
        for machine in cluster.machines.values():
            stack.callback(machine.release.set)
        client = cluster.client()
        with pytest.raises(RequestError, match="hangs in this request") as caught:
            client.query(b"hang")
        assert client.query(b"tea") == b"tea"
        assert f"the state machine of {client.request_config().leader_id} " not in str(caught.value)
