"""``status``, ``doctor`` and a peer's own probe reach the same verdict, also where they cannot see the cluster."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, run_command
from zmqraft.cli import doctor
from zmqraft.config.loading import load_settings
from zmqraft.config.settings import DataSettings
from zmqraft.protocol.outgoing import Failure, Problem
from zmqraft.server import build_peer
from zmqraft.server.monitor.probe import Cluster
from zmqraft.server.monitor.source import source_of
from zmqraft.server.monitor.verdict import State, judge
from zmqraft.utils import PeerResponse
from zmqraft.utils.monitor import query_peer

REFUSED = "The members refuse this key, so the cluster's state is unknown."
#: Advice that would be an outage, or split the cluster, if the members are in fact working.
RISKY = ("Restart", "data recover", "Quorum loss", "cannot accept writes", "zmqraft bootstrap")
WAITING = {"state": "joining", "waitingFor": [], "message": "c has started without data"}


class Hosts:
    """An encrypted cluster with the members a, b and c, and the spare d."""

    def __init__(self, directory: Path) -> None:
        *members, spare = (f"{name}=127.0.0.1:{port}" for name, port in zip("abcd", free_ports(4), strict=True))
        assert run_command("init", directory, *members, "--spare", spare).returncode == 0
        self.config = directory / "cluster.yaml"
        self.keys = directory / "keys"
        self.peers = {}

    def start(self, ids: str, **changes) -> None:
        for peer_id in ids:
            self.peers[peer_id] = build_peer(replace(load_settings(self.config, id=peer_id), **changes))
            self.peers[peer_id].start()

    def stop(self, ids: str) -> None:
        for peer_id in ids:
            self.peers.pop(peer_id).close()

    def run(self, command: str, *arguments):
        return run_command(*command.split(), "-c", self.config, "--timeout", str(WAIT_TIMEOUT_S), *arguments)

    def seen_by(self, peer_id: str, headline: str):
        """Wait until a peer's own probe gives a headline, and return the verdict."""
        source = source_of(self.peers[peer_id])
        verdicts = []

        def matches() -> bool:
            verdicts.append(judge(source.probe(2.0)))
            print(verdicts[-1].headline)
            return verdicts[-1].headline.endswith(headline)

        wait_for(matches, headline)
        return verdicts[-1]

    def agree(self, peer_id: str, headline: str, *options, statuses: tuple[int, int]):
        verdict = self.seen_by(peer_id, headline)
        status, diagnosis = self.run("status", *options), self.run("doctor", *options)
        assert f"{headline}\n" in status.stderr.decode()
        assert headline in diagnosis.stdout.decode().splitlines()[0]
        assert (status.returncode, diagnosis.returncode) == statuses
        return verdict, status.stderr.decode() + diagnosis.stdout.decode()


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    monkeypatch.setattr(doctor, "_RECHECK_DELAY_S", 0)
    hosts = Hosts(tmp_path)
    yield hosts
    hosts.stop("".join(hosts.peers))


def assert_harmless(verdict, output: str = "") -> None:
    assert verdict.state is State.UNKNOWN
    assert not [finding for finding in verdict.findings if finding.blocks_writes]
    text = f"{output} {verdict.remedy} {[(finding.message, finding.remedy) for finding in verdict.findings]}"
    assert not [advice for advice in RISKY if advice in text], text


def test_first_peer_of_a_new_cluster_waits_for_the_others(hosts: Hosts) -> None:
    hosts.start("a")
    headline = "No quorum: a has started without data, and is waiting for b and c."
    verdict, output = hosts.agree("a", headline, statuses=(1, 3))
    assert (verdict.state, verdict.remedy[:14]) == (State.UNAVAILABLE, "Start b and c.")
    assert "not a member" not in output + repr(verdict)


def test_unauthorized_replica_cannot_see_the_cluster(hosts: Hosts) -> None:
    hosts.start("abcd")
    hosts.seen_by("a", "3 of 3 members are up.")
    # A command waits until its timeout for its key to be authorized.
    verdict, output = hosts.agree("d", REFUSED, "--keys", hosts.keys / "d", "--timeout", "2", statuses=(1, 1))
    assert_harmless(verdict, output)
    assert "zmqraft keys authorize" in repr(verdict.findings)


@pytest.mark.parametrize("is_down_meanwhile", [False, True])
def test_removed_member_cannot_see_the_cluster(hosts: Hosts, is_down_meanwhile: bool) -> None:
    hosts.start("abc")
    hosts.seen_by("c", "3 of 3 members are up.")
    # A member that stops before it has stored anything starts over as a founder, and gives other advice.
    wait_for(lambda: hosts.peers["c"].last_applied, "the first entry")
    if is_down_meanwhile:
        hosts.stop("c")
    assert hosts.run("member remove", "c").returncode == 0
    if is_down_meanwhile:
        hosts.start("c")
    assert_harmless(hosts.seen_by("c", REFUSED))
    assert hosts.seen_by("a", "2 of 2 members are up.").state is State.AVAILABLE


def test_replica_does_not_count_toward_the_quorum(hosts: Hosts) -> None:
    assert run_command("keys", "authorize", hosts.keys / "d").returncode == 0
    hosts.start("abcd")
    hosts.seen_by("d", "3 of 3 members are up.")
    hosts.stop("bc")
    headline = "No quorum: 1 of 3 members are up."
    hosts.seen_by("d", headline)
    verdict, _ = hosts.agree("a", headline, statuses=(1, 3))
    assert (verdict.state, verdict.remedy[:15]) == (State.UNAVAILABLE, "Restart b and c")


def test_stopped_replica_is_named(hosts: Hosts) -> None:
    hosts.start("abc")
    assert hosts.seen_by("a", "3 of 3 members are up.").notes == ["The spare d does not respond."]
    assert "No problems found" not in hosts.run("doctor").stdout.decode()


def test_member_with_a_wrong_secret_does_not_call_the_others_down(hosts: Hosts) -> None:
    hosts.start("abc")
    hosts.seen_by("c", "3 of 3 members are up.")
    hosts.stop("c")
    hosts.start("c", secret=b"another", data=DataSettings(hosts.config.parent / "empty"))
    verdict = hosts.seen_by("c", "c has started without data, and is waiting for a and b.")
    assert verdict.state is State.UNKNOWN
    assert verdict.remedy == "Check that c can reach a and b, and that it has their secret and an authorized key."


@pytest.mark.parametrize(
    ("failures", "state"),
    [
        ((Failure.TIMED_OUT, Failure.UNRESOLVED, Failure.REFUSED), State.UNKNOWN),
        ((Failure.TIMED_OUT, Failure.REFUSED, Failure.REFUSED), State.UNAVAILABLE),
        ((Failure.NO_HANDSHAKE, Failure.LOST, Failure.TIMED_OUT), State.UNAVAILABLE),
    ],
)
def test_cluster_is_down_only_if_the_unseen_members_are_no_quorum(failures, state: State) -> None:
    peers = []
    for peer_id, failure in zip("abc", failures, strict=True):
        problem = Problem("no response")
        problem.failure = failure
        peers.append(PeerResponse(peer_id, f"tcp://{peer_id}:1", error="no response", problem=problem))
    verdict = judge(Cluster(peers, {peer.id: peer.url for peer in peers}))
    assert (verdict.state, verdict.findings[0].kind, verdict.findings[0].blocks_writes) == (state, "no quorum", True)


def test_refused_key_does_not_hide_a_certain_outage(hosts: Hosts) -> None:
    hosts.start("a")
    (own,) = source_of(hosts.peers["a"]).probe(2.0).up
    peers = [replace(own, status={**own.status, "admission": None})]
    for peer_id, failure in zip("bcde", [Failure.KEY_REFUSED, *[Failure.REFUSED] * 3], strict=True):
        problem = Problem("no response")
        problem.failure, problem.symptom, problem.remedy = failure, "fails", "fix it"
        peers.append(PeerResponse(peer_id, f"tcp://{peer_id}:1", error="no response", problem=problem))
    verdict = judge(Cluster(peers, {peer.id: peer.url for peer in peers}))
    assert (verdict.state, verdict.headline) == (State.UNAVAILABLE, "No quorum: 1 of 5 members are up.")


@pytest.mark.parametrize("options", [(), ("--json",)], ids=["table", "json"])
def test_status_fails_if_a_majority_has_lost_its_data(hosts: Hosts, options: tuple[str, ...]) -> None:
    hosts.start("abc")
    wait_for(lambda: hosts.run("status").returncode == 0, "a healthy cluster")
    hosts.stop("abc")
    for peer_id in "ab":
        hosts.start(peer_id, data=DataSettings(hosts.config.parent / f"empty-{peer_id}"))
    hosts.start("c")
    status = hosts.run("status", *options)
    assert (status.returncode, b"No quorum: a and b have started without data" in status.stderr) == (1, True)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"c": {"admission": WAITING}}, "Waiting for admission: c."),
        ({"b": {"diskShortage": "1 MiB is free"}, "c": {"diskShortage": "1 MiB is free"}}, "The disk of b is nearly"),
    ],
    ids=["admission", "full disks"],
)
def test_status_fails_although_a_leader_and_all_members_respond(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, changes: dict[str, dict[str, object]], message: str
) -> None:
    hosts.start("abc")
    wait_for(lambda: hosts.run("status").returncode == 0, "a healthy cluster")

    def query(url: str, *arguments, **options) -> PeerResponse:
        peer = query_peer(url, *arguments, **options)
        return replace(peer, status={**peer.status, **changes.get(peer.id, {})})

    monkeypatch.setattr("zmqraft.cli.options.query_peer", query)
    for options in ((), ("--json",), ("--url", hosts.peers["a"].url)):
        status = hosts.run("status", *options)
        assert (status.returncode, message in status.stderr.decode()) == (1, True), status


def test_one_silent_address_says_nothing_about_the_cluster() -> None:
    url = f"127.0.0.1:{free_ports(1)[0]}"
    status, diagnosis = run_command("status", "-u", url), run_command("doctor", "-u", url)
    assert (status.returncode, diagnosis.returncode) == (1, 3)
    for output in (status.stderr.decode(), diagnosis.stdout.decode()):
        assert "No peer responds at the given address, so the cluster's state is unknown." in output
        assert "data recover" not in output
