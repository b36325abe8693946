"""Contract tests for `zmqraft.api.PersistenceBase`: stored values survive a restart, and a vote never changes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from random import Random
from typing import Any, ClassVar, NamedTuple

from zmqraft.api.persistence import PeersValue, PersistenceBase
from zmqraft.constants import INTEGER_MAX
from zmqraft.testing.contracts.base import check, check_raises

_PEERS: Sequence[tuple[str, str]] = [("1", "tcp://127.0.0.1:8047"), ("2", "tcp://127.0.0.1:8147")]
#: A joint configuration, which a cluster has during a membership change.
_JOINT: dict[str, Sequence[tuple[str, str]]] = {"old": _PEERS, "new": [*_PEERS, ("3", "tcp://127.0.0.1:8247")]}
_REQUEST_ID = bytes.fromhex("65956dd526f27e10dc00000d")


class _Values(NamedTuple):
    """The values that a state store has, or is expected to have."""

    term: int = 0
    voted_for: str | None = None
    peers: PeersValue | None = None
    request_id: bytes | None = None
    peers_index: int | None = None


def _check_values(state: PersistenceBase, expected: _Values, what: str) -> None:
    check(tuple(_values(state)), tuple(expected), what)


def _values(state: PersistenceBase) -> _Values:
    return _Values(state.current_term, state.voted_for, state.peers, state.peers_update_request, state.peers_index)


def _term_and_vote(state: PersistenceBase) -> tuple[int, str | None]:
    values = _values(state)
    return values.term, values.voted_for


class PersistenceContract(ABC):
    """Contract tests for a peer's persistent state. Subclass it and implement `open_state`.

    Attributes:
        seeds: The seeds for the randomized test.
    """

    seeds: ClassVar[Sequence[int]] = range(5)

    @abstractmethod
    def open_state(self, name: str) -> PersistenceBase:
        """Open a state store, or close and reopen it as a restarted process would.

        Args:
            name: Identifies the store. The first call with a given name must return an empty store.

        Returns:
            The state under test.
        """

    def test_empty_state(self) -> None:
        """An empty state has term 0 and nothing else."""
        for _ in ("when new", "after reopening"):
            state = self.open_state("empty")
            _check_values(state, _Values(term=0), "the values")
        state.close()
        state.close()  # Closing twice must be harmless.

    def test_values_survive_restart(self) -> None:
        """All kinds of values are restored, including the maximum integer."""
        configurations: list[PeersValue] = [_PEERS, _JOINT, [], [("ü", "tcp://[::1]:1")]]
        number = 0
        for peers in configurations:
            for request_id in (_REQUEST_ID, None):
                for index in (None, 0, 12, 2**31, INTEGER_MAX):
                    number += 1
                    name = f"values-{number}"
                    state = self.open_state(name)
                    state.update_vote(INTEGER_MAX, "1")
                    state.update_peers(peers, request_id, index)
                    expected = _Values(INTEGER_MAX, "1", peers, request_id, index)
                    _check_values(state, expected, "the values")
                    state = self.open_state(name)
                    _check_values(state, expected, "the values after reopening")
                    state.close()

    def test_vote_cannot_change(self) -> None:
        """A vote is final within its term, and the term cannot decrease, even after reopening."""
        state = self.open_state("vote")
        state.update_vote(3, None)
        state.update_vote(3, "2")
        state.update_vote(3, "2")  # Repeating the same vote is allowed.
        for _ in ("before reopening", "after reopening"):
            for term, voted_for in ((3, None), (3, "1"), (2, "2"), (2, None)):
                check_raises(ValueError, f"term {term} with the vote {voted_for}", state.update_vote, term, voted_for)
                check(_term_and_vote(state), (3, "2"), "term and vote")
            state = self.open_state("vote")
        state.update_vote(4, "1")
        check(_term_and_vote(state), (4, "1"), "term and vote")
        state.close()

    def test_peers_are_copied(self) -> None:
        """Mutating a configuration that was passed in or returned does not affect the state."""
        state = self.open_state("copy")
        passed: dict[str, Any] = {"old": list(_PEERS), "new": list(_PEERS)}
        state.update_peers(passed, _REQUEST_ID, 5)
        passed["old"].clear()
        returned = state.peers
        if isinstance(returned, dict):
            returned["new"] = []
        check(state.peers, {"old": _PEERS, "new": _PEERS}, "the peers")
        state.close()

    def test_cluster_id_and_admission(self) -> None:
        """The cluster id and the `PersistenceBase.admission` record survive other updates and a restart."""
        state = self.open_state("cluster")
        check(state.cluster_id, None, "the initial cluster id")
        check(state.admission, None, "the initial admission")
        state.update_admission("first")
        state.update_vote(1, "1")
        state.update_cluster_id("0123456789abcdef")
        state.update_admission("second")
        state.update_vote(2, "1")
        for _ in ("before reopening", "after reopening"):
            check(state.cluster_id, "0123456789abcdef", "the id")
            check(state.admission, "second", "the admission")
            check(_term_and_vote(state), (2, "1"), "term and vote")
            state = self.open_state("cluster")
        state.close()

    def test_random_updates(self) -> None:
        """The state matches a model after every update and restart."""
        for seed in self.seeds:
            random = Random(seed)
            state = self.open_state(f"random-{seed}")
            expected = _values(state)
            for _ in range(60):
                if random.random() < 0.6:
                    term = expected.term + random.randint(1, 3)
                    voted_for = random.choice([None, "1", "2"])
                    state.update_vote(term, voted_for)
                    expected = expected._replace(term=term, voted_for=voted_for)
                else:
                    peers: PeersValue = _PEERS if random.random() < 0.5 else _JOINT
                    request_id = random.choice([None, _REQUEST_ID])
                    peers_index = random.randint(1, 99)
                    state.update_peers(peers, request_id, peers_index)
                    expected = expected._replace(peers=peers, request_id=request_id, peers_index=peers_index)
                if random.random() < 0.3:
                    state = self.open_state(f"random-{seed}")
                _check_values(state, expected, f"the values (seed {seed})")
            state.close()
