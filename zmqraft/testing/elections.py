"""Steady leaders for real peers in one process.

With the default timeouts, a busy machine causes an election whenever it stalls the leader for half a second. Long
timeouts prevent that, but also delay the elections that are needed. A test's process sees all of its peers, so it can
have both: the timeouts are long, and `start_elections` cuts them short whenever nobody leads.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from zmqraft.errors import ClosedError
from zmqraft.server.runtime.peer import RUNNING_PEERS, ZmqRaft

#: The election timeouts of a steady cluster, as keys of the configuration file, in milliseconds.
STEADY_TIMEOUTS: Final = {"electionTimeoutMin": 10_000, "electionTimeoutMax": 12_000}
#: Seconds between two calls of a `repeated` function.
_INTERVAL: Final = 0.025
#: Seconds without a leader before the first election is started.
_FIRST_DELAY: Final = 0.05
#: The least time that an election gets once a peer has incremented its term for it, in seconds.
_VOTING_TIME: Final = 1.0


def start_elections(get_peers: Callable[[], Iterable[ZmqRaft]]) -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which an election starts whenever nobody leads.

    ``get_peers`` is called in other threads, and may also return peers that have stopped.
    """
    return repeated(_Elector(get_peers).check, "zmqraft test elections")


def running_peers(urls: Iterable[str]) -> list[ZmqRaft]:
    """Return the peers in this process whose settings list one of these URLs, no matter who has started them."""
    wanted = set(urls)
    return [peer for peer in RUNNING_PEERS.copy() if any(each.url in wanted for each in peer.settings.peers)]


@contextlib.contextmanager
def repeated(function: Callable[[], None], thread_name: str) -> Iterator[None]:
    """Call a function periodically in another thread."""
    stopped = threading.Event()

    def run() -> None:
        while not stopped.wait(_INTERVAL):
            function()

    thread = threading.Thread(target=run, name=thread_name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


class _Elector:
    """Lets the voters campaign one after another, with exponential backoff, until one of them leads."""

    def __init__(self, get_peers: Callable[[], Iterable[ZmqRaft]]) -> None:
        self._get_peers = get_peers
        # The voters at the last check, or none if there was a leader.
        self._voters: list[ZmqRaft] = []
        self._attempt_count = 0
        self._waiting_since = 0.0

    def check(self) -> None:
        voters = self._leaderless_voters()
        now = time.monotonic()
        if voters != self._voters:
            self._voters = voters
            self._attempt_count = 0
            self._waiting_since = now
        if not voters:
            return
        delay = _FIRST_DELAY * 2**self._attempt_count
        if self._attempt_count == 0 and _is_complete_and_new(voters):
            delay = 0.0  # No transfer can be under way, and no further voter will join.
        if any(map(_awaits_votes, voters)):
            # Another candidate would take the election from this one, which may be the target of a transfer.
            delay = max(delay, _VOTING_TIME)
        if now < self._waiting_since + delay:
            return
        candidate = voters[self._attempt_count % len(voters)]
        self._attempt_count += 1
        self._waiting_since = now
        for peer in voters:
            peer.call_soon(partial(self._time_out, peer, campaigns=peer is candidate))

    def _time_out(self, peer: ZmqRaft, *, campaigns: bool) -> None:
        """Act as if the peer had waited for a leader in vain. This runs in its thread, possibly much later."""
        if peer not in self._leaderless_voters():
            return
        raft = peer.engine.raft
        raft.end_leader_lease()
        if campaigns:
            raft.election_at = time.monotonic()

    def _leaderless_voters(self) -> list[ZmqRaft]:
        """Return the running peers that may vote, or none if there is a leader."""
        running_last = sorted(self._get_peers(), key=lambda peer: peer.state not in ("closed", "failed"))
        peers = {peer.id: peer for peer in running_last}
        voters = [peer for _, peer in sorted(peers.items()) if peer.state in ("follower", "candidate", "leader")]
        if any(_has_leader(peer, peers) for peer in voters):
            return []
        return voters


def _has_leader(peer: ZmqRaft, peers: dict[str, ZmqRaft]) -> bool:
    """Return whether a peer leads, or follows a leader that is not known to be gone."""
    leader_id = peer.leader_id
    if leader_id is None:
        return False
    leader = peers.get(leader_id)
    if leader is None or leader.state == "leader":
        return True
    try:
        # In a later term, the id belongs to a peer in another process.
        return leader.term < peer.term
    except ClosedError:  # It is restarting.
        return False


def _is_complete_and_new(voters: list[ZmqRaft]) -> bool:
    """Return whether these are all the members of a cluster that has committed nothing yet."""
    return all(peer.commit_index == 0 and len(peer.peers) == len(voters) for peer in voters)


def _awaits_votes(peer: ZmqRaft) -> bool:
    if peer.state != "candidate":
        return False
    election = peer.engine.raft.election  # Read it only once, because the peer's thread may end it at any time.
    return election is not None and not election.is_pre_vote
