"""Whose address and key count: a learner's `AddressBook`, against random histories that it has partly missed."""

from __future__ import annotations

import itertools
from random import Random

import pytest

from support.clusters.local_cluster import key_of_peer
from support.virtual.bare_raft import Terms
from zmqraft.config.settings import DataSettings, PeerAddress, Settings, with_facts
from zmqraft.core.configuration import ClusterConfiguration, ConfigurationHistory
from zmqraft.core.log_terms import LogTerms
from zmqraft.core.raft import Raft
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.url import split_key, with_key
from zmqraft.server.engine.peers.addresses import AddressBook, MemberReport, resolve_urls
from zmqraft.server.engine.peers.identities import Identities

OWN_ID = "learner"
#: A spare that is never added.
SPARE_ID = "spare"
CLUSTER_ID = "c" * 16


class History:
    """A cluster whose log has only configurations, each in a term of its own. The initial one has the index 0."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._numbers = itertools.count(1)
        self.spare_url = self._new_url()
        self.members = [{peer_id: self._new_url() for peer_id in "abc"}]
        for _ in range(12):
            self._change()
        self.last_index = len(self.members) - 1
        self.current = self.members[-1]
        self.leader_id = random.choice([*self.current])

    def _new_url(self) -> str:
        number = next(self._numbers)
        return with_key(f"tcp://host:{number}", f"{number:064x}")

    def _change(self) -> None:
        urls = dict(self.members[-1])
        peer_id = self._random.choice("abcde")
        change = self._random.choice(("rotate", "move", "remove"))
        new_address, new_key = split_key(self._new_url())
        if peer_id not in urls:
            urls[peer_id] = with_key(new_address, new_key)
        elif change == "remove" and len(urls) > 1:
            del urls[peer_id]
        elif change == "move":
            urls[peer_id] = with_key(new_address, key_of(urls[peer_id]))
        else:
            urls[peer_id] = with_key(urls[peer_id], new_key)
        self.members.append(urls)

    def configuration(self, index: int) -> ClusterConfiguration:
        """Return the configuration at an index. Real changes begin with a joint one, which shows what they remove."""
        old = tuple(self.members[index - 1].items()) if index else None
        return ClusterConfiguration(tuple(self.members[index].items()), old)

    def report(self, peer_id: str, url: str) -> MemberReport | None:
        """Return the response from a URL. A former member may still run there, with the log that it had."""
        indexes = [index for index, urls in enumerate(self.members) if urls.get(peer_id) == url]
        if not indexes:
            return None
        index = indexes[-1]
        is_leader = (index, peer_id) == (self.last_index, self.leader_id)
        return MemberReport(self.configuration(index).final, index, index, index + 1, is_leader, CLUSTER_ID)

    def replaced_keys(self, index: int) -> set[str]:
        """Return the keys that a log with the entries up to an index shows to be replaced."""
        last_keys = {peer_id: key_of(url) for urls in self.members[: index + 1] for peer_id, url in urls.items()}
        keys = {key_of(url) for urls in self.members[: index + 1] for url in urls.values()}
        return keys - {*last_keys.values()}


def key_of(url: str) -> str:
    return split_key(url)[1]


class Learner:
    """A spare with keys, whose file has the members at ``file_index``."""

    keys: Keys

    def __init__(self, history: History, file_index: int, log_index: int, *, has_caught_up: bool) -> None:
        self.history = history
        self.identities = Identities(OWN_ID, CLUSTER_ID, b"")
        self._initial = history.configuration(0 if has_caught_up else file_index).final
        peers = tuple(itertools.starmap(PeerAddress, history.members[file_index].items()))
        spares = (
            PeerAddress(OWN_ID, with_key("tcp://own:1", self.keys.public)),
            PeerAddress(SPARE_ID, history.spare_url),
        )
        self.settings = Settings(id=OWN_ID, peers=peers, spares=spares, data=DataSettings("unused"), keys=self.keys)
        self.restart(log_index, has_caught_up=has_caught_up)

    def restart(self, log_index: int, *, has_caught_up: bool) -> None:
        indexes = range(1, log_index + 1)
        entries = [(index, self.history.configuration(index)) for index in indexes]
        runs = [(index, index + 1) for index in indexes]
        self.raft = Raft(
            OWN_ID,
            configurations=ConfigurationHistory(self._initial, 0, entries),
            log=LogTerms(snapshot_index=0, snapshot_term=0, last_index=log_index, runs=runs),
            current_term=log_index + 1,
            voted_for=None,
            commit_index=log_index,
            now=0.0,
            random=Random(0),
            is_admitted=False,
        )
        self.book = AddressBook(
            self.raft, self.settings, self.identities, has_caught_up=has_caught_up, outdated_keys=()
        )

    def copy_entry(self) -> None:
        index = self.raft.commit_index + 1
        self.raft.step_committed_entries(Terms(index, (index + 1,)), [(index, self.history.configuration(index))], 0.0)

    @property
    def reaches_leader(self) -> bool:
        leader_id = self.history.leader_id
        return self.book.link_urls.get(leader_id) == self.history.current[leader_id]

    def ask_all(self, random: Random, *, seeks_admission: bool) -> None:
        """Ask each linked peer, in a random order."""
        self.book.update({}, seeks_admission=seeks_admission, has_leader=False)
        links = [*self.book.link_urls.items()]
        random.shuffle(links)
        for peer_id, url in links:
            if (report := self.history.report(peer_id, url)) is not None:
                self.book.observe(peer_id, report)
        self.book.update({}, seeks_admission=seeks_admission, has_leader=False)

    def check_trust(self) -> None:
        book = self.book
        trusted = [*book.link_urls.items(), *book.members()]
        # The last configuration is joint, so the key that it replaces is still valid.
        assert self.history.replaced_keys(max(self.raft.commit_index - 1, 0)).isdisjoint(
            key_of(url) for _, url in trusted
        )
        assert SPARE_ID not in dict(book.members())
        if not book.is_new:
            assert SPARE_ID not in book.link_urls
            # Only a later configuration brings a removed peer back.
            later = self.history.members[max(self.raft.commit_index - 1, 0) :]
            assert all(any(peer_id in urls for urls in later) for peer_id in self.raft.removed & book.link_urls.keys())


@pytest.fixture(autouse=True, scope="module")
def _own_keys(tmp_path_factory: pytest.TempPathFactory) -> None:
    Learner.keys = key_of_peer(tmp_path_factory.mktemp("keys") / OWN_ID)


def copy_log(learner: Learner, random: Random, *, may_restart: bool) -> None:
    """Find the leader, and copy its log. The leader must stay reachable throughout."""
    history = learner.history
    seeks_admission = random.random() < 0.5
    for _ in range(history.last_index + 1):
        learner.ask_all(random, seeks_admission=seeks_admission)
        learner.check_trust()
    while learner.raft.commit_index < history.last_index:
        if may_restart and random.random() < 0.3:
            learner.restart(learner.raft.commit_index, has_caught_up=False)
            learner.book.update({}, seeks_admission=seeks_admission, has_leader=False)
            learner.check_trust()
        learner.ask_all(random, seeks_admission=seeks_admission)
        learner.copy_entry()
        learner.book.update({}, seeks_admission=seeks_admission, has_leader=True)
        learner.check_trust()
        assert learner.reaches_leader
        assert dict(learner.book.members()) == history.current
        if seeks_admission:
            assert learner.book.polled_urls[history.leader_id] == history.current[history.leader_id]


SEEDS = range(100)


@pytest.mark.slow
def test_new_peer_with_a_current_file_copies_the_log() -> None:
    for random in map(Random, SEEDS):
        history = History(random)
        copy_log(Learner(history, history.last_index, 0, has_caught_up=False), random, may_restart=True)


@pytest.mark.slow
def test_replica_that_knows_one_member_catches_up() -> None:
    count = 0
    for random in map(Random, SEEDS):
        history = History(random)
        log_index = random.randrange(history.last_index)
        if history.members[log_index].items() & history.current.items():
            count += 1
            learner = Learner(history, random.randint(0, history.last_index), log_index, has_caught_up=True)
            copy_log(learner, random, may_restart=False)
    assert count > len(SEEDS) / 3


@pytest.mark.slow
@pytest.mark.parametrize("has_caught_up", [False, True])
def test_outdated_file_or_report_revives_no_key(has_caught_up: bool) -> None:
    for random in map(Random, SEEDS):
        history = History(random)
        log_index = random.randint(1, history.last_index)
        learner = Learner(history, random.randrange(log_index), log_index, has_caught_up=has_caught_up)
        for _ in range(3):
            learner.ask_all(random, seeks_admission=random.random() < 0.5)
            learner.check_trust()


def test_report_of_a_removed_member_outlasts_the_link_to_it() -> None:
    learner = Learner(History(Random(1)), 0, 0, has_caught_up=True)
    learner.book.update({}, seeks_admission=False, has_leader=False)
    learner.book.observe("a", MemberReport(ClusterConfiguration((("z", "tcp://z:1"),)), 9, 9, 9, False, CLUSTER_ID))
    for _ in range(2):
        learner.book.update({}, seeks_admission=False, has_leader=False)
        assert [*learner.book.link_urls] == ["z"]


def test_own_committed_configuration_outranks_an_earlier_report() -> None:
    history = History(Random(1))
    learner = Learner(history, 0, 0, has_caught_up=True)
    learner.book.update({}, seeks_admission=False, has_leader=False)
    learner.book.observe("a", MemberReport(history.configuration(0), 0, 0, 100, True, CLUSTER_ID))
    learner.copy_entry()
    assert dict(learner.book.members()) == history.configuration(1).urls


@pytest.mark.parametrize(("index", "cluster_id"), [(99, "f" * 16), (None, "")], ids=["other cluster", "zmq-raft"])
def test_leader_that_cannot_be_compared_replaces_no_url(index: int | None, cluster_id: str) -> None:
    history = History(Random(1))
    learner = Learner(history, 0, 0, has_caught_up=True)
    learner.book.update({}, seeks_admission=False, has_leader=False)
    reported = ClusterConfiguration((("a", "tcp://other:1"), ("z", "tcp://other:2")))
    learner.book.observe("a", MemberReport(reported, index, 99, 99, True, cluster_id))
    learner.book.update({}, seeks_admission=False, has_leader=True)
    assert learner.book.link_urls["a"] == history.members[0]["a"]
    assert ("z" in learner.book.link_urls) == (index is None)


def test_leader_that_has_moved_keeps_the_address_at_which_it_was_reached() -> None:
    history = History(Random(1))
    learner = Learner(history, 0, 0, has_caught_up=False)
    learner.book.update({}, seeks_admission=False, has_leader=False)
    url = history.members[0]["a"]
    outdated = ClusterConfiguration((("a", with_key("tcp://old:1", key_of(url))),))
    learner.book.observe("a", MemberReport(outdated, 5, 5, 5, True, CLUSTER_ID))
    learner.book.update({}, seeks_admission=False, has_leader=True)
    assert learner.book.link_urls == {"a": url}


def test_key_that_a_leader_has_contradicted_stays_outdated_after_a_restart() -> None:
    """The log shows no replacement, as after a snapshot."""
    history = History(Random(1))
    learner = Learner(history, 0, 0, has_caught_up=False)
    old_url = history.members[0]["a"]
    current = ClusterConfiguration(tuple((history.members[0] | {"a": with_key(old_url, "f" * 64)}).items()))
    learner.book.update({}, seeks_admission=False, has_leader=False)
    learner.book.observe("b", MemberReport(current, 5, 5, 5, True, CLUSTER_ID))
    learner.raft.configurations = ConfigurationHistory(current, 5)
    keys = learner.book.outdated_keys
    book = AddressBook(learner.raft, learner.settings, learner.identities, has_caught_up=False, outdated_keys=keys)
    book.update({}, seeks_admission=False, has_leader=False)
    assert book.link_urls["a"] == dict(book.members())["a"] == current.urls["a"]


def test_confirmed_move_outlasts_its_translation() -> None:
    history = History(Random(1))
    learner = Learner(history, 0, 0, has_caught_up=True)
    old_url = history.members[0]["a"]
    new_url = with_key("tcp://new:1", key_of(old_url))
    learner.settings = with_facts(learner.settings, moved_urls={old_url: new_url})
    learner.restart(0, has_caught_up=True)
    learner.book.update({}, seeks_admission=False, has_leader=False)
    current = ClusterConfiguration((("a", new_url),))
    learner.book.observe("a", MemberReport(current, 1, 1, 2, True, CLUSTER_ID))
    learner.raft.step_committed_entries(Terms(1, (2,)), [(1, current)], 0.0)
    learner.book.update({}, seeks_admission=False, has_leader=True)
    assert resolve_urls(learner.settings, learner.book.link_urls) == {"a": new_url}
