"""Run these with `pytest`. They need no running cluster."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from msgspec import field
from msgspec.json import encode

from api import create_app
from ledger import KEY_TTL, Ledger, State
from messages import (
    Acknowledge,
    Checksum,
    Command,
    Deposit,
    GetBalance,
    GetPostings,
    InsufficientFunds,
    KeyReused,
    Posting,
    Request,
    Transfer,
    Withdrawal,
)
from previous_release import PreviousLedger
from read_model import catch_up
from zmqraft import CommandError, StateMachineBase
from zmqraft.asyncio import ZmqRaft, ZmqRaftClient
from zmqraft.storage import SnapshotFile
from zmqraft.testing import LocalCluster, check_state_machine

CHECKSUM = encode(Checksum())


class NextState(State):
    holds: list[int] = field(default_factory=list)


class NextLedger(Ledger):
    """Stands in for a release that adds a field, for a command that nobody has sent yet."""

    def __init__(self) -> None:
        super().__init__()
        self.state = NextState()


def deploy(cluster: LocalCluster, release: type[StateMachineBase]) -> None:
    for peer_id in cluster.peers:
        cluster.restart(peer_id, release).apply(CHECKSUM)  # both releases must agree on it, also in their replays


def snapshot_each_member(cluster: LocalCluster) -> None:
    cluster.wait_applied()
    for peer in cluster.peers.values():
        peer.compact(force=True)  # as `zmqraft snapshot` does


def request(key: str, command: Command, time: float = 0) -> bytes:
    return encode(Request(key, time, command))


def read_model(cluster: LocalCluster, path: Path) -> dict[str, int]:
    """Run the read model until it has caught up, and return its balances."""

    async def run() -> dict[str, int]:
        with closing(sqlite3.connect(path)) as database:
            async with ZmqRaftClient.from_config(cluster.config) as client:
                await catch_up(client, database)
            return dict(database.execute("SELECT account, balance FROM balances"))

    return asyncio.run(run())


def test_rules_are_deterministic() -> None:
    expected = [
        (request("1", Deposit("ada", 100)), Posting(1, {"ada": 100})),
        (request("2", Transfer("ada", "bob", 500)), InsufficientFunds(100)),
        (request("1", Deposit("ada", 100), time=KEY_TTL - 1), Posting(1, {"ada": 100})),
        (request("1", Deposit("ada", 7)), KeyReused()),
        (request("1", Deposit("ada", 7), time=KEY_TTL), Posting(2, {"ada": 7})),
    ]
    updates = [update for update, _ in expected]
    *results, malformed, _ = check_state_machine(Ledger, [*updates, request("3", Deposit("ada", -1)), CHECKSUM])
    assert results == [encode(result) for _, result in expected]
    assert isinstance(malformed, CommandError)


def test_http(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZMQRAFT_CONFIG", raising=False)  # local() refuses to run beside a real configuration
    with TestClient(create_app(ZmqRaft.local(Ledger, tmp_path))) as http:
        for _ in range(2):
            assert http.post("/deposits?target=ada&amount=70", headers={"Idempotency-Key": "1"}).status_code == 201
        response = http.post("/withdrawals?source=ada&amount=500", headers={"Idempotency-Key": "2"})
        assert (response.status_code, response.json()["balance"]) == (409, 70)
        assert http.get("/balances/ada").json() == 70


def test_leader_crashes_under_load(tmp_path: Path) -> None:
    with LocalCluster(Ledger) as cluster, ThreadPoolExecutor(8) as pool:
        client = cluster.client()
        client.apply(request("deposit", Deposit("ada", 300)))
        futures = [pool.submit(client.apply, request(str(n), Transfer("ada", "bob", 1))) for n in range(400)]
        futures[20].result()
        leader_id = cluster.leader().id
        cluster.crash(leader_id)
        results = [future.result() for future in futures]
        assert results.count(encode(InsufficientFunds(0))) == 100
        assert cluster.restart(leader_id).query(encode(GetBalance("bob"))) == b"300"
        assert read_model(cluster, tmp_path / "balances.db") == {"ada": 0, "bob": 300}
        client.apply(CHECKSUM)  # leaving the cluster compares all results, and thus the whole states


def test_outbox_keeps_only_what_the_read_model_lacks(tmp_path: Path) -> None:
    with LocalCluster(Ledger) as cluster:
        client = cluster.client()
        for number in (1, 2, 3):
            client.apply(request(str(number), Deposit("ada", 10)))
            assert read_model(cluster, tmp_path / "balances.db") == {"ada": 10 * number}
        with pytest.raises(CommandError, match="posting 3 has left the outbox"):
            client.query(encode(GetPostings(after=2)))
        client.apply(request("4", Deposit("bob", 5)))
        client.apply(encode(Acknowledge(2)))  # a late one drops nothing
        assert client.query(encode(GetPostings(after=3))) == encode([Posting(4, {"bob": 5})])
        assert read_model(cluster, tmp_path / "rebuilt.db") == {"ada": 30, "bob": 5}


def test_deploy_and_rollback_of_a_command(tmp_path: Path) -> None:
    withdrawal = request("3", Withdrawal("ada", 30))
    with LocalCluster(PreviousLedger) as cluster:
        client = cluster.client()
        client.apply(request("1", Deposit("ada", 100)))
        client.apply(request("2", Transfer("ada", "bob", 10)))
        deploy(cluster, Ledger)
        result = client.apply(withdrawal)
        assert read_model(cluster, tmp_path / "balances.db") == {"ada": 60, "bob": 10}

        snapshot_each_member(cluster)
        deploy(cluster, PreviousLedger)
        assert client.apply(request("4", Transfer("ada", "bob", 61))) == encode(InsufficientFunds(60))
        assert client.apply(request("3", Deposit("ada", 30))) == encode(KeyReused())

        snapshot_each_member(cluster)
        deploy(cluster, Ledger)
        assert client.apply(withdrawal) == result  # a retry, whose key the old release has kept
        assert client.query(encode(GetBalance("ada"))) == b"60"


def test_deploy_and_rollback_of_an_empty_field() -> None:
    with LocalCluster(Ledger) as cluster:
        client = cluster.client()
        client.apply(request("1", Deposit("ada", 100)))
        checksum = client.apply(CHECKSUM)
        deploy(cluster, NextLedger)
        assert client.apply(CHECKSUM) == checksum
        snapshot_each_member(cluster)
        deploy(cluster, Ledger)


def test_rollback_does_not_drop_a_filled_field(tmp_path: Path) -> None:
    snapshot = SnapshotFile.create(tmp_path / "snap", index=1, term=1, chunks=[encode(NextState(holds=[30]))])
    with closing(snapshot), pytest.raises(ValueError, match="unknown field `holds`"):
        Ledger().restore(snapshot)


def test_every_default_is_omitted() -> None:
    assert encode(State()) == b"{}"
