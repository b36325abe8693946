"""A leader whose state machine hangs, with real threads and sockets."""

from __future__ import annotations

import contextlib
import threading
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, run_command
from support.local_cluster import SECRET, cluster_settings
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import RequestError
from zmqraft.protocol import EntryBatch
from zmqraft.server.builder import build_peer

#: Timeouts in seconds that rule out other leader changes, after which a retry would hang the next leader.
STABLE_LEADER = {"election_timeout_min": 5.0, "election_timeout_max": 8.0}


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


@pytest.mark.slow
def test_hung_leader_hands_over_and_is_reported(tmp_path: Path) -> None:
    settings = cluster_settings(tmp_path, 3, **STABLE_LEADER)
    machines = {each.id: Gated() for each in settings}
    with contextlib.ExitStack() as stack:
        for each in settings:
            stack.enter_context(build_peer(each, state_machine=lambda own: machines[own.id]))
        client = stack.enter_context(ZmqRaftClient(settings[0].url, secret=SECRET, timeout=WAIT_TIMEOUT_S))
        client.request_update(None, b"before")
        hung_id = client.request_config().leader_id
        assert hung_id is not None
        with machines[hung_id].gate:
            client.request_update(None, b"during")
            assert client.request_config().leader_id != hung_id
            doctor = run_command("doctor", "-u", settings[0].url, "-k", SECRET.decode())
        assert f"The state machine of {hung_id} has kept work waiting".encode() in doctor.stdout


@pytest.mark.slow
def test_hung_query_fails_and_does_not_hang_next_leader(tmp_path: Path) -> None:
    settings = cluster_settings(tmp_path, 3, **STABLE_LEADER)
    with contextlib.ExitStack() as stack:
        for each in settings:
            machine = Gated()
            stack.enter_context(build_peer(each, state_machine=lambda _, machine=machine: machine))  # type: ignore[misc]
            stack.callback(machine.release.set)
        client = stack.enter_context(ZmqRaftClient(settings[0].url, secret=SECRET, timeout=WAIT_TIMEOUT_S))
        with pytest.raises(RequestError, match="hangs in this request") as caught:
            client.query(b"hang")
        assert client.query(b"tea") == b"tea"
        assert f"the state machine of {client.request_config().leader_id} " not in str(caught.value)
