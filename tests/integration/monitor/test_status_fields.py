"""The declaration of the status fits what real peers send, and tolerates other versions."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.clusters.local_cluster import cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, run_command
from zmqraft import JobQueue, KeyValue, Peer
from zmqraft.api import StateMachineBase
from zmqraft.monitor import PeerCollector
from zmqraft.protocol.status import PeerStatus, read_status
from zmqraft.server import build_peer
from zmqraft.server.monitor import availability
from zmqraft.server.monitor.checks import run_checks
from zmqraft.server.monitor.probe import Cluster
from zmqraft.server.monitor.source import source_of


def undeclared(kind, values, prefix=""):
    """Return the paths of the fields in a JSON object that its record does not declare."""
    declared = {field.key: field for field in kind.fields.values()}
    paths = {prefix + key for key in values.keys() - declared.keys()}
    for key, field in declared.items():
        value = values.get(key)
        if field.record_type is None or value is None:
            continue
        container = getattr(field.annotation, "__origin__", None)
        for item in value.values() if container is dict else value if container is list else [value]:
            paths |= undeclared(field.record_type, item, f"{prefix}{key}.")
    return paths


def assert_declared(status) -> None:
    assert (undeclared(PeerStatus, status), read_status(status).unreadable) == (set(), set())


def test_plain_log_sends_exactly_the_declared_fields(tmp_path: Path) -> None:
    first, *others = cluster_settings(tmp_path, 2)
    with build_peer(first) as peer:
        assert peer.status()["admission"]
        assert_declared(peer.status())
        with build_peer(*others) as other:
            wait_for(lambda: peer.status()["followers"] or other.status()["followers"], "a leader")
            assert_declared(peer.status())
            assert_declared(other.status())


def test_objects_send_exactly_the_declared_fields(tmp_path: Path) -> None:
    with Peer.local([KeyValue(), queue := JobQueue()], data_dir=tmp_path) as peer:
        peer.apply(queue.put, "job")
        status = source_of(peer).status()
    assert all(status["objects"][key] for key in ("jobs", "tables", "commands", "versions"))
    assert_declared(status)


@pytest.mark.parametrize(
    "fields", [{"repair": "idle"}, {"objects": {}}, {"objects": {"failure": "none"}}, {"objects": 3}], ids=str
)
def test_state_machine_fields_do_not_pass_for_the_peers(tmp_path: Path, fields) -> None:
    class Machine(StateMachineBase):
        def apply(self, entry):
            return b""

        def status(self):
            return fields

    (settings,) = cluster_settings(tmp_path, 1)
    with build_peer(settings, state_machine=lambda _: Machine()) as peer:
        peer.apply(b"data", timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: fields.items() <= peer.status().items(), "the state machine's fields")
        options = ("-u", peer.url, "-k", settings.secret.decode(), "--timeout", str(WAIT_TIMEOUT_S))
        status = run_command("status", *options)
        assert (status.returncode, status.stdout.split()[-1]) == (0, b"Machine")
        diagnosis = run_command("doctor", *options).stdout.decode()
        assert "1 of 1 members are up" in diagnosis
        assert not [word for word in ("corrupt", "replica", "status") if word in diagnosis]
        assert "zmqraft_replica_healthy" not in {family.name for family in PeerCollector(peer).collect()}


def test_bug_in_a_check_does_not_pass_for_another_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(availability, "quorum", lambda cluster: {}["typo"])
    with pytest.raises(KeyError, match="typo"):
        run_checks(Cluster([], {}))


def test_other_version_loses_only_the_fields_that_differ() -> None:
    status = read_status(
        {
            "id": "a",
            "later": 1,
            "commitIndex": "7",
            "leaders": [["a", 1, 2, "started", "later"]],
            "followers": {"b": {"matchIndex": 5, "contactSeconds": None, "later": 1}},
        }
    )
    assert (status.id, status.commit_index, status.leaders) == ("a", 0, [("a", 1, 2, "started")])
    assert (status.followers["b"].match_index, status.followers["b"].contact_seconds) == (5, 0)
    assert {"commitIndex", "lastIndex", "followers.contactSeconds"} <= status.unreadable
    assert status.unreadable.isdisjoint({"id", "later", "leaders", "followers", "objects", "applyStallSeconds"})
