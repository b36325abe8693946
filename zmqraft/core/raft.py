"""The Raft algorithm as a state machine: elections, replication and commitment.

The paper is "In Search of an Understandable Consensus Algorithm (extended version)" by Ongaro and Ousterhout. Section
and figure numbers refer to it; "thesis" is Ongaro's dissertation. The host program passes in the time as ``now``
(monotonic, in seconds) and a source of random numbers, so the same inputs always give the same outputs.

After any number of inputs (`step_*`, `propose`, `tick`), the host must do the following, in this order:

1. Store `current_term` and `voted_for` durably, if they changed.
2. Apply `take_log_effects` to the log, in order.
3. Sync the log, then call `log_synced`.
4. Send replies and vote requests. They state terms, votes and matches, which must be on disk first.
5. Apply the entries up to `commit_index` to the state machine.

A leader may send the messages from `message_to` as soon as its term is durable (step 1), so that entries travel while
it writes them. Steps 1 to 3 may be skipped if there is nothing to store. A crash between any two steps is safe, because
no message has left that states more than what is on disk. If one of the steps 1 to 3 fails, the host must stop without
sending anything.

`become_*` changes the role. `step_*` handles a message and returns the reply. `maybe_*` returns whether it did
anything.

Elections begin with a pre-vote (thesis 9.6): a peer that hears no leader asks the others whether they would vote for
it, and starts a new term only if a majority would. Two more rules make sure that a leader is elected whenever a
majority of the newest configuration is up:

- Only the log decides who gets a vote. The voter's configuration may be outdated, so the candidate need not be in it.
- A peer that refuses a pre-vote because its own log is newer stands for election itself, at once.

So the peer with the newest log becomes a candidate, and every peer may vote for it. No other peer can disturb it with a
higher term, because none would win a pre-vote. Safety does not depend on any of this. A pre-vote promises nothing and
changes nothing on disk. A leader still needs the votes of a majority of its own configuration in a single term. Each
voter votes once per term, and only for a log that is at least as new as its own (sections 5.2 and 5.4.1).
"""

from __future__ import annotations

import enum
import logging
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from zmqraft.core.configuration import ClusterConfiguration, ConfigurationHistory
from zmqraft.core.log_terms import LogTerms
from zmqraft.core.messages import (
    AppendEntries,
    AppendReply,
    AppendToLog,
    CheckpointToLog,
    CommitNotice,
    Entries,
    LogEffect,
    RequestVote,
    SendAppend,
    SendSnapshot,
    SnapshotReply,
    ToPeer,
    TruncateLog,
    VoteReply,
)
from zmqraft.core.progress import Progress, ProgressState
from zmqraft.core.quorum import committed_index, is_quorum
from zmqraft.errors import InvariantError

__all__ = ["Raft", "Role", "Timing"]

logger = logging.getLogger(__name__)

#: A leader keeps sending the log to a removed peer for this many maximum election timeouts, or until the peer knows
#: that it was removed.
_LEAVING_TIMEOUTS = 10

#: A peer gives the others more time for this many seconds after it has noticed that they need it, and at most this many
#: maximum election timeouts more.
_ALLOWANCE_TTL = 30.0
_ALLOWANCE_TIMEOUTS = 10

#: Heartbeats are due at multiples of their interval divided by this number, so that one wake-up serves all peers.
_HEARTBEAT_GRID = 8


class Role(enum.Enum):
    """The role of a peer (section 5.1).

    A learner is not a member of its own configuration, or is not admitted yet. zmq-raft calls this role "client".
    """

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "client"


#: Looked up on every message, and Python 3.11 is slow to find a member of an enumeration.
_LEADER: Final = Role.LEADER


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Timing of the protocol, in seconds.

    Each election timeout is random, from ``election_min`` to ``election_max``.
    """

    election_min: float = 0.2
    election_max: float = 0.3
    election_start_extra: float = 0.3
    heartbeat: float = 0.07
    commit_notice: float = 0.002
    vote_retry: float = 0.05


class Raft:
    """One peer's view of the cluster.

    These always hold: ``synced_index <= log.last_index`` and ``commit_index <= log.last_index``. The term and the
    commit index never go back, and neither does a match index within a term. `leader_id` is the leader of the current
    term, or None.
    """

    def __init__(
        self,
        peer_id: str,
        *,
        configurations: ConfigurationHistory,
        log: LogTerms,
        current_term: int,
        voted_for: str | None,
        commit_index: int,
        now: float,
        random: Random,
        timing: Timing | None = None,
        prevent_spiral_elections: bool = True,
        is_configuration_known: bool = True,
        is_admitted: bool = True,
    ) -> None:
        if not log.snapshot_index <= commit_index <= log.last_index:
            raise InvariantError(
                f"the commit index {commit_index} is outside of the log, {log.snapshot_index} to {log.last_index}"
            )
        if current_term < log.last_term:
            raise InvariantError(f"current term {current_term} is below the log's last term {log.last_term}")
        self.id = peer_id
        self.log = log
        self.configurations = configurations
        self.current_term = current_term
        self.voted_for = voted_for
        self.commit_index = commit_index
        #: The last index that is on disk.
        self.synced_index = log.last_index
        self.role = Role.FOLLOWER
        self.leader_id: str | None = None
        #: The leader according to other peers, for a peer that is not a member and so hears from no leader. Only
        #: clients are told.
        self.leader_hint: str | None = None
        #: Why there is this leader, or none, in words for operators. A candidate's reason becomes that of the leader.
        self.reason = self._unknown_reason
        # The last vote request of each member: its term and reason.
        self._requests: dict[str, tuple[int, str]] = {}
        #: False after a snapshot that came without its configuration (see `snapshot_installed`). Such a peer does not
        #: stand for election.
        self.is_configuration_known = is_configuration_known
        #: False while this peer may have forgotten votes and acknowledgments; see `admit`. Until then, the host must
        #: not pass in the requests of leaders and candidates.
        self.is_admitted = is_admitted
        #: The ids of the peers that any change, committed or not, has ever removed. The host stores and extends this.
        self.removed: set[str] = set()
        self._note_removals(configurations)
        #: What a leader knows about each follower. That includes removed peers that do not know of their removal yet.
        #: A new role, term or member gets new objects, so nothing old is ever left in them.
        self.progress: dict[str, Progress] = {}
        # The number of the newest read, and whether an append was sent since it arrived; see `begin_read`.
        self._newest_read = 0
        self._is_read_sent = True
        self._timing = timing or Timing()
        self._random = random
        self._prevent_spiral_elections = prevent_spiral_elections
        self._effects: list[LogEffect] = []
        # The last index up to which the log is known to match the current leader's.
        self._verified_index = 0
        #: When this peer last heard from a leader.
        self.leader_contact_at = -math.inf
        self._voted_at = -math.inf
        # A leader has a majority at least until this time, so it need not check earlier.
        self._quorum_until = now
        #: How much longer than usual to wait for other peers, in seconds, because disks are slow.
        self.disk_allowance = 0.0
        self._allowance_expires_at = math.inf
        #: Whether the last write took so long that the next one may cost a leader its followers.
        self.has_slow_disk = False
        # When `note_stall` last gave the others more time.
        self._stalled_at = -math.inf
        #: Whether this candidate is still in the pre-vote, before it starts a new term.
        self.in_pre_vote = False
        # The current election of a candidate: the peers that vote for it, and when to ask each of the others (again).
        self._votes: set[str] = set()
        self._ask_at: dict[str, float] = {}
        # The peers that have refused to vote in the current election, and have not agreed since.
        self._rejected_by: set[str] = set()
        # When the current election began, or each peer was last asked in it, and how long the last vote took.
        self._asked_at: dict[str, float] = {}
        self._vote_latency = 0.0
        # The highest term in a reply to a pre-vote.
        self._highest_term = 0
        self._draw_timeout()
        self._restart_election_timer(now)
        self._election_at += self._timing.election_start_extra
        if self._passive_role is Role.LEARNER:
            self.role = Role.LEARNER
        elif set(self.configuration.urls) == {peer_id} and is_configuration_known:
            self.become_candidate(now, f"{peer_id} is the only member")

    # --- state ------------------------------------------------------------------------------------------------------

    @property
    def configuration(self) -> ClusterConfiguration:
        """The configuration in use: the last one in the log, committed or not (section 6)."""
        return self.configurations.current

    @property
    def is_leader(self) -> bool:
        """Whether this peer leads in the current term."""
        return self.role is _LEADER

    @property
    def has_committed_in_term(self) -> bool:
        """Whether an entry of the current term is committed.

        Only then does a leader know which entries are committed (sections 5.4.2 and 8).
        """
        return self.log.term_at(self.commit_index) == self.current_term

    @property
    def known_leader_id(self) -> str | None:
        """The leader that clients are referred to."""
        return self.leader_hint if self.leader_id is None and self.role is Role.LEARNER else self.leader_id

    @property
    def leaving(self) -> dict[str, str]:
        """The urls of the removed peers that do not know of their removal yet, by id."""
        return {peer_id: each.url for peer_id, each in self.progress.items() if each.leaves_at < math.inf}

    @property
    def peer_urls(self) -> dict[str, str]:
        """The url of every other peer that this one may have to send to, by id."""
        urls = self.leaving | self.configuration.urls
        urls.pop(self.id, None)
        return urls

    @property
    def is_changing(self) -> bool:
        """Whether a membership change is in progress. The next one has to wait for it (section 6)."""
        return self.configuration.is_joint or self.configurations.current_index > self.commit_index

    @property
    def needs_final_configuration(self) -> bool:
        """Whether this leader must now propose the final configuration, because the joint one is committed.

        This is also true if a previous leader began the change.
        """
        return self.is_leader and self.configuration.is_joint and self.configurations.current_index <= self.commit_index

    @property
    def is_removed(self) -> bool:
        """Whether this leader must step down, because a committed configuration does not contain it (section 6)."""
        return self.is_leader and self.id not in self.configuration and not self.is_changing

    @property
    def _passive_role(self) -> Role:
        return Role.FOLLOWER if self.is_admitted and self.id in self.configuration else Role.LEARNER

    @property
    def _unknown_reason(self) -> str:
        return f"the reason is not known to {self.id}"

    @property
    def _can_campaign(self) -> bool:
        """Whether this peer may stand for election.

        Members may. So may a peer whose removal may not be committed yet: it may have the only copy of that entry, and
        then it cannot vote for the other peers, because their logs are older (thesis 4.2.2).
        """
        if not self.is_configuration_known:
            return False
        if self.id in self.configuration:
            return True
        previous = self.configurations.previous
        return previous is not None and self.id in previous and self.configurations.current_index > self.commit_index

    def _draw_timeout(self) -> None:
        """Draw another election timeout. It stays the same until it runs out, or there is another leader."""
        self._timeout = self._random.uniform(self._timing.election_min, self._timing.election_max)
        if self.role is Role.CANDIDATE and not self.in_pre_vote and self._vote_latency > self._timing.vote_retry:
            # Votes need a round trip, and split again unless timeouts differ by more than that (thesis 9.2).
            self._timeout += self._vote_latency * self._random.uniform(1, 4)

    def _restart_election_timer(self, now: float) -> None:
        self._election_at = now + self._timeout + self.disk_allowance

    def _in_leader_lease(self, now: float) -> bool:
        """Whether this peer heard a leader within the minimum election timeout (end of section 6; thesis 4.2.3).

        A leader counts as heard while a majority answers it.
        """
        if self.is_leader:
            since = now - self._timing.election_min - self.disk_allowance
            answering = {peer_id for peer_id, each in self.progress.items() if each.last_contact >= since}
            return is_quorum(answering | {self.id}, self.configuration.voters)
        return self.leader_id is not None and now - self.leader_contact_at < self._timing.election_min

    # --- roles ------------------------------------------------------------------------------------------------------

    def admit(self, term: int, configuration: ClusterConfiguration, now: float) -> None:
        """Let a peer that has started without data take part, but vote only in terms after ``term``.

        ``configuration`` counts unless the log has one: the first members of a cluster are in no entry.
        """
        self.is_admitted = True
        if self.configurations.current_index == 0:
            self.configurations = ConfigurationHistory(configuration)
        self.become_follower(max(term, self.current_term), now, self.reason)
        if self.current_term:
            self.voted_for = self.id
        self._restart_election_timer(now)

    def become_follower(self, term: int, now: float, reason: str) -> None:
        """Become a follower, without a leader, in ``term``. It must not be below the current term.

        A new term starts without a vote. Within the same term, the vote stays.
        """
        if term < self.current_term:
            raise InvariantError(f"term {term} is below the current term {self.current_term}")
        if term > self.current_term:
            self.current_term = term
            self.voted_for = None
            self._verified_index = 0
        if self.is_leader:
            self._restart_election_timer(now)
        self.role = self._passive_role
        self.in_pre_vote = False
        self.leader_id = None
        self.reason = reason
        self.progress = {}

    def become_pre_candidate(self, now: float, reason: str) -> None:
        """Ask the other peers whether they would vote for this one, in the highest known term (thesis 9.6)."""
        if self._highest_term > self.current_term:
            self.become_follower(self._highest_term, now, reason)
        # Requests of the previous attempt that are still unanswered count for this one. The host repeats them by
        # itself.
        is_repeated = self.role is Role.CANDIDATE and self.in_pre_vote
        asked = {peer_id: at for peer_id, at in self._ask_at.items() if is_repeated and at == math.inf}
        self.in_pre_vote = True
        self._begin_election(now, asked, reason)

    def become_candidate(self, now: float, reason: str) -> None:
        """Start an election in the next term: vote for itself and ask the others for their votes (section 5.2)."""
        self.in_pre_vote = False
        self.current_term = max(self.current_term, self._highest_term) + 1
        self.voted_for = self.id
        self._voted_at = now
        self._verified_index = 0
        self._begin_election(now, {}, reason)

    def _begin_election(self, now: float, asked: dict[str, float], reason: str) -> None:
        self.role = Role.CANDIDATE
        self.leader_id = None
        self.reason = reason
        self.progress = {}
        self._votes = {self.id}
        self._rejected_by = set()
        self._ask_at = asked
        self._asked_at = dict.fromkeys(asked, now)
        self._draw_timeout()
        self._restart_election_timer(now)
        self._count_votes(now)

    def _count_votes(self, now: float) -> None:
        """Go on to the next stage if a majority votes for this candidate."""
        if not is_quorum(self._votes, self.configuration.voters):
            return
        if not self.in_pre_vote:
            self.become_leader(now)
        else:
            self.become_candidate(now, self.reason)

    def become_leader(self, now: float) -> None:
        """Become the leader of the current term, and append a CHECKPOINT entry.

        Once that entry is committed, so are all entries of older terms (section 5.4.2), and reads can be answered
        (section 8).
        """
        if self.role is not Role.CANDIDATE:
            raise InvariantError(f"a {self.role.value} cannot become leader")
        self.role = Role.LEADER
        self.leader_id = self.id
        if self._vote_latency > self._timing.election_min / 2:
            self._extend_timeouts(2 * self._vote_latency, now)
        self._add_progress(now)
        index = self.log.last_index + 1
        self._effects.append(CheckpointToLog(index, self.current_term))
        self.log.append(index, [(index, self.current_term)])

    def _add_progress(self, now: float) -> None:
        """Start to replicate to the members that are not in `progress` yet."""
        for peer_id, url in self.configuration.urls.items():
            if peer_id != self.id and peer_id not in self.progress:
                self.progress[peer_id] = Progress(url, self.log.last_index + 1, now)
        self._quorum_until = max(self._renew_quorum(now), now + self._timing.vote_retry)

    def _update_progress(self, now: float) -> None:
        """Follow a leader's new configuration.

        Removed peers keep getting the log until they have the entry that removed them. Otherwise they would keep
        standing for election. They count for no majority.
        """
        for peer_id in self.leaving:
            if peer_id in self.configuration:
                # This peer is a member again, perhaps with an empty disk, so what was known of its log no longer
                # counts.
                del self.progress[peer_id]
        self._add_progress(now)
        for peer_id, progress in self.progress.items():
            progress.url = self.configuration.urls.get(peer_id, progress.url)
            if peer_id not in self.configuration:
                progress.leaves_at = now + _LEAVING_TIMEOUTS * self._timing.election_max

    # --- time -------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Do what is due: start an election, or step down if no majority answers this leader (check quorum)."""
        if now >= self._allowance_expires_at:
            self.disk_allowance, self._allowance_expires_at = 0.0, math.inf
        if self.is_leader:
            if now >= self.tick_at and now >= self._renew_quorum(now):
                logger.warning("%s: no majority answers; stepping down in term %d", self.id, self.current_term)
                silence_ms = (now - self._quorum_contact_at(now)) * 1000
                self.step_down(now, f"no majority has answered {self.id} for {silence_ms:.0f} ms")
            for peer_id in [peer_id for peer_id, each in self.progress.items() if now >= each.leaves_at]:
                del self.progress[peer_id]
        elif self.role is not Role.LEARNER and now >= self._election_at:
            if self.role is Role.CANDIDATE and not self.in_pre_vote and not self._rejected_by:
                # The others may be storing their votes.
                self._extend_timeouts(2 * self.disk_allowance or self._timing.election_max, now)
            self._draw_timeout()
            self._restart_election_timer(now)
            if self.id not in self.configuration:
                self.become_follower(self.current_term, now, f"{self.id} is not a member any more")
            elif not self._can_campaign:
                return
            elif self._prevent_spiral_elections:
                self.become_pre_candidate(now, self._campaign_reason(now))
            else:
                self.become_candidate(now, self._campaign_reason(now))

    @property
    def tick_at(self) -> float:
        """When `tick` is due, except to forget removed peers."""
        if self.is_leader:
            # Check a little early, when a heartbeat is due anyway. That saves a wake-up between two heartbeats.
            return min(self._quorum_until - 2 * self._timing.heartbeat, self._allowance_expires_at)
        return min(math.inf if self.role is Role.LEARNER else self._election_at, self._allowance_expires_at)

    def _campaign_reason(self, now: float) -> str:
        if self.role is Role.CANDIDATE:
            return self.reason  # nobody has won yet
        if self.leader_id is None or self.leader_contact_at == -math.inf:
            return "there was no leader"
        return f"no heartbeat from {self.leader_id} for {(now - self.leader_contact_at) * 1000:.0f} ms"

    def note_stall(self, now: float) -> None:
        """Note that this peer could not act in time, perhaps because the whole machine was busy.

        The others may have spoken without being heard yet, or had nothing to answer. So they get another election
        timeout, but only one until this peer hears from them.
        """
        if self.last_contact(now) > self._stalled_at:
            self._stalled_at = now
            if not self.is_leader:
                self._restart_election_timer(now)

    def note_write(self, seconds: float, now: float) -> None:
        """Note that this peer has just taken ``seconds`` to write something to its disk.

        If that is long, the others are probably as slow, so they get that much more time. Without this, a cluster whose
        disks need more than 0.2 s for a sync could never agree on a leader.
        """
        self.has_slow_disk = seconds > self._timing.election_min / 2
        if self.has_slow_disk:
            self._extend_timeouts(seconds, now)
            if not self.is_leader:
                self._restart_election_timer(now)

    def _extend_timeouts(self, seconds: float, now: float) -> None:
        if seconds >= self.disk_allowance / 2:
            self._allowance_expires_at = now + _ALLOWANCE_TTL
        self.disk_allowance = min(max(seconds, self.disk_allowance), _ALLOWANCE_TIMEOUTS * self._timing.election_max)

    def last_contact(self, now: float) -> float:
        """Return when a leader last heard from a majority, or any other peer from a leader. -inf if it never has."""
        return self._quorum_contact_at(now) if self.is_leader else self.leader_contact_at

    def _quorum_contact_at(self, now: float) -> float:
        """Return the last moment at which this leader had heard from a majority."""
        contacts = {peer_id: progress.last_contact for peer_id, progress in self.progress.items()}
        contacts[self.id] = now
        return min(
            sorted((contacts.get(voter, -math.inf) for voter in group), reverse=True)[len(group) // 2]
            for group in self.configuration.voters
        )

    def _renew_quorum(self, now: float) -> float:
        """Return the time at which this leader must step down unless it hears from more peers.

        That is the maximum election timeout after it last heard from a majority. Later replies only postpone it, so it
        is enough to compute it anew when the time has come.
        """
        heard_at = max(self._quorum_contact_at(now), self._stalled_at)
        self._quorum_until = heard_at + self._timing.election_max + self.disk_allowance
        return self._quorum_until

    def next_deadline(self, now: float) -> float:
        """Return when to call `tick` and `message_to` again if no message arrives before."""
        if self.is_leader:
            deadline = self._quorum_until
            for progress in self.progress.values():
                deadline = min(deadline, progress.leaves_at)
                # The host repeats unanswered requests by itself.
                if not progress.pending and progress.state is not ProgressState.SNAPSHOT:
                    deadline = min(deadline, progress.heartbeat_at, progress.notice_at)
            return deadline
        if self.role is Role.LEARNER:
            return math.inf
        retries = list(self._ask_at.values()) if self.role is Role.CANDIDATE else []
        return min([self._election_at, *retries])

    # --- elections --------------------------------------------------------------------------------------------------

    def step_request_vote(self, request: RequestVote, now: float) -> VoteReply | None:
        """Handle a vote request (figure 2, RequestVote): grant the vote, or say whether a pre-vote would get it.

        Returns None if the request is this peer's own.
        """
        if request.candidate_id == self.id:
            return None
        is_behind = (request.last_term, request.last_index) < (self.log.last_term, self.log.last_index)
        if request.is_pre_vote:
            return VoteReply(self.current_term, self._step_pre_vote(request, is_behind, now))
        if request.candidate_id in self.configuration:
            self._requests[request.candidate_id] = (request.term, request.reason)
        if request.term > self.current_term:
            if self._in_leader_lease(now):
                return VoteReply(self.current_term, False)
            self._follow_term(request.term, request.candidate_id, now)
        granted = request.term == self.current_term and self.voted_for in (None, request.candidate_id) and not is_behind
        if granted:
            if self.role is Role.CANDIDATE:
                self.become_follower(self.current_term, now, self.reason)
            self.voted_for = request.candidate_id
            self._voted_at = now
            self._restart_election_timer(now)
        return VoteReply(self.current_term, granted)

    def _step_pre_vote(self, request: RequestVote, is_behind: bool, now: float) -> bool:
        """Return whether the candidate would get this peer's vote. If this peer has the newer log, it stands itself.

        The candidate would not get the vote while this peer hears a leader. It would not either if this peer has just
        voted for another candidate, since that one may become the leader at any moment.
        """
        has_voted = self.voted_for not in (None, request.candidate_id)
        if self._in_leader_lease(now) or (has_voted and now - self._voted_at < self._timing.election_min):
            return False
        # A peer that is not a member waits for its election timer. Until then it tries to read the log, in case there
        # is a leader after all.
        is_free = self.role is Role.FOLLOWER or (self.role is Role.LEARNER and now >= self._election_at)
        if is_behind and is_free and self._can_campaign:
            self.become_pre_candidate(now, request.reason or self._campaign_reason(now))
        return not is_behind

    def step_vote_reply(self, peer_id: str, reply: VoteReply, now: float) -> None:
        """Handle the reply to the last vote request, or pre-vote, that was sent to this peer in the current term."""
        if self.role is not Role.CANDIDATE or peer_id not in self.configuration:
            return
        if self.in_pre_vote:
            self._highest_term = max(self._highest_term, reply.term)
        elif reply.term > self.current_term:
            self._follow_term(reply.term, peer_id, now)
            return
        if reply.granted and (self.in_pre_vote or reply.term == self.current_term):
            self._vote_latency = min(now - self._asked_at.get(peer_id, now), self._timing.election_max)
            self._votes.add(peer_id)
            self._rejected_by.discard(peer_id)
            self._ask_at.pop(peer_id, None)
            self._count_votes(now)
        else:
            self._rejected_by.add(peer_id)
            if self.in_pre_vote or reply.term < self.current_term:
                # The peer still hears a leader (see _in_leader_lease). It may soon answer differently.
                self._ask_at[peer_id] = now + self._timing.vote_retry

    # --- replication: follower --------------------------------------------------------------------------------------

    def step_append_entries(self, request: AppendEntries, now: float) -> AppendReply | None:
        """Handle entries or a heartbeat from a leader (figure 2, AppendEntries).

        Returns None, for no reply, if this peer does not accept the sender as a leader. Raises InvariantError if the
        message proves that a term has two leaders or that committed entries differ. Then the host must stop.
        """
        if not self._accepts_leader(request.leader_id, request.term, now):
            return None
        if request.term < self.current_term:
            return AppendReply(self.current_term, False)
        if request.leader_id not in self.configuration and self._contradicts_commit(request):
            return None
        self._follow(request.term, request.leader_id, now)
        if request.prev_index > self.log.last_index:
            return AppendReply(self.current_term, False, self.log.last_index + 1)
        if request.prev_index >= self.log.snapshot_index:
            if self.log.term_at(request.prev_index) != request.prev_term:
                return self._reject_append(request)
        elif request.prev_index + len(request.entries) < self.log.snapshot_index:
            # All these entries are in the snapshot, so they are committed and equal.
            return AppendReply(self.current_term, True)
        self._append_missing(request)
        verified = request.prev_index + len(request.entries)
        self._verified_index = max(self._verified_index, verified)
        self._commit_to(min(request.commit_index, verified))
        return AppendReply(self.current_term, True)

    def step_next_entries(self, entries: Entries | None, commit_index: int, now: float) -> None:
        """Handle an append of the known leader that succeeds because it begins where the log ends.

        It has only entries of the current term, without configurations, or none.
        """
        self.leader_contact_at = now
        self._restart_election_timer(now)
        if entries is not None:
            self.log.last_index = entries.last_index
            self._effects.append(AppendToLog(entries))
        self._verified_index = self.log.last_index
        if commit_index > self.commit_index:
            self._commit_to(min(commit_index, self._verified_index))

    def _accepts_leader(self, leader_id: str, term: int, now: float) -> bool:
        """Return whether this peer accepts messages from a leader.

        An unknown leader may be a member by a configuration that has not arrived here. It is accepted if this peer
        hears no other leader, but it can never overwrite committed entries.
        """
        if leader_id == self.id or leader_id in self.configuration:
            return leader_id != self.id
        if self.is_leader or (term == self.current_term and self.leader_id not in (None, leader_id)):
            return False
        return leader_id == self.leader_id or not self._in_leader_lease(now)

    def _contradicts_commit(self, request: AppendEntries) -> bool:
        """Return whether the leader's log differs from this one at a committed index."""
        log = self.log
        before = log.snapshot_index <= request.prev_index <= self.commit_index
        conflict = log.find_conflict(request.entries.term_runs(), request.entries.last_index)
        return (before and log.term_at(request.prev_index) != request.prev_term) or (
            conflict is not None and conflict <= self.commit_index
        )

    def step_install_snapshot(self, leader_id: str, term: int, index: int, now: float) -> SnapshotReply | None:
        """Handle a chunk of the snapshot at ``index`` (figure 13, InstallSnapshot).

        Returns None, for no reply, if this peer does not accept the sender as a leader. If the reply is WANTED, the
        host collects the chunks, puts the complete snapshot into place on disk, and then calls `snapshot_installed`.
        Raises InvariantError if the message proves that a term has two leaders. Then the host must stop.
        """
        if not self._accepts_leader(leader_id, term, now):
            return None
        if term < self.current_term:
            return SnapshotReply.STALE
        self._follow(term, leader_id, now)
        return SnapshotReply.NOT_NEEDED if index <= self.commit_index else SnapshotReply.NEEDED

    def snapshot_installed(self, index: int, term: int, configuration: tuple[int, ClusterConfiguration] | None) -> None:
        """Replace the log up to ``index`` with a snapshot from the leader, which the host has put into place.

        If the log has the snapshot's last entry, the entries after it stay. Otherwise the whole log is replaced.

        ``configuration`` is the last configuration in the snapshot, with its index. It is None if the leader did not
        send it. Then this peer does not stand for election until it knows the members (section 7).
        """
        if self._effects or index <= self.commit_index:
            raise InvariantError(
                f"cannot install a snapshot up to entry {index}: the commit index is {self.commit_index}, and "
                f"{len(self._effects)} changes of the log are not written yet"
            )
        if self.log.term_at(index) == term:
            self.log.compact(index)
            self.commit_index = index
            self.configurations.compact(index)
        else:
            self.log.reset(index, term)
            self.commit_index = index
            if configuration is None:
                self.is_configuration_known = False
                configuration = (min(self.configurations.current_index, index), self.configuration)
            else:
                self.is_configuration_known = True
            self.configurations = ConfigurationHistory(configuration[1], configuration[0])
            self.synced_index = index
        self.synced_index = max(self.synced_index, index)
        self._verified_index = max(self._verified_index, index)
        self._follow_configuration()

    def step_committed_entries(
        self, entries: Entries, configurations: Sequence[tuple[int, ClusterConfiguration]], now: float
    ) -> None:
        """Append entries that a peer outside the cluster has read from a leader. They are all committed.

        Does nothing if this peer is a member, or if the entries do not continue the committed part of its log.
        """
        first, last = entries.first_index, entries.last_index
        if self.role is not Role.LEARNER or first > self.commit_index + 1 or last <= self.commit_index:
            return
        self.step_committed_snapshot(entries.term_runs()[-1][1], now)
        prev_index = first - 1
        if first <= self.log.snapshot_index:
            entries, prev_index = entries.slice(self.log.first_index, last), self.log.snapshot_index
        self._append_missing(AppendEntries("", self.current_term, prev_index, 0, last, entries, configurations))
        self._commit_to(last)

    def step_committed_snapshot(self, term: int, now: float) -> None:
        """Raise the term of a peer outside the cluster that has read something committed in ``term``."""
        if self.role is Role.LEARNER and term > self.current_term:
            self.become_follower(term, now, self._unknown_reason)

    def configuration_confirmed(self, leader_id: str, peer_urls: dict[str, str]) -> None:
        """Compare the members with those that the leader names.

        If they are equal and no change is in progress, a peer that was unsure about the members may stand for election
        again.
        """
        if leader_id == self.leader_id and not self.configuration.is_joint and peer_urls == self.configuration.urls:
            self.is_configuration_known = True

    def step_transfer_notice(self, leader_id: str, term: int, target_id: str, reason: str, now: float) -> None:
        """Handle a leader's notice that it hands over to ``target_id``, which has all its entries (thesis 3.10).

        That peer starts an election at once. The others vote for it although they have just heard the leader. Ignored
        unless the sender is the leader.
        """
        if self.role is not Role.FOLLOWER or (leader_id, term) != (self.leader_id, self.current_term):
            return
        self.leader_contact_at = -math.inf
        if target_id == self.id and self.is_configuration_known:
            self.become_candidate(now, reason)

    def step_higher_term(self, peer_id: str, term: int, now: float, *, leads: bool) -> None:
        """Move up to ``term``, which another peer's request has stated.

        ``leads`` says whether the sender is a leader or a candidate. While this peer hears a leader, it ignores
        candidates, and leaders that are not members.
        """
        counts = self._accepts_leader(peer_id, term, now) if leads else not self._in_leader_lease(now)
        if counts and term > self.current_term:
            self._follow_term(term, peer_id, now)

    def step_heartbeat(self, leader_id: str, term: int, now: float) -> bool:
        """Handle a leader's message that says nothing about the log. Return whether this peer follows the sender."""
        if term < self.current_term or not self._accepts_leader(leader_id, term, now):
            return False
        self._follow(term, leader_id, now)
        return True

    def step_commit_notice(self, notice: CommitNotice, now: float) -> None:
        """Handle a commit index that the leader sent without entries.

        This peer commits only entries that it has compared with the leader's in this term. Ignored unless the sender is
        the leader of the current term. Raises InvariantError if the message proves that a term has two leaders. Then
        the host must stop.
        """
        if notice.term == self.current_term and self._accepts_leader(notice.leader_id, notice.term, now):
            self._follow(notice.term, notice.leader_id, now)
            self._commit_to(min(notice.commit_index, self._verified_index))

    def _follow_term(self, term: int, peer_id: str, now: float) -> None:
        """Move up to the higher term of another peer."""
        self.become_follower(term, now, f"{peer_id} is in term {term}")

    def _follow(self, term: int, leader_id: str, now: float) -> None:
        if term == self.current_term:
            if self.is_leader or self.leader_id not in (None, leader_id):
                raise InvariantError(f"two leaders in term {term}: {self.leader_id!r} and {leader_id!r}")
            if self.role is Role.CANDIDATE:
                self._follow_term(term, leader_id, now)
        else:
            self._follow_term(term, leader_id, now)
        if self.leader_id is None:
            asked_term, reason = self._requests.get(leader_id, (0, ""))
            self.reason = reason if reason and asked_term == term else self._unknown_reason
            # The leader had the shortest timeout. With the longer ones, the next election would begin later than usual.
            self._draw_timeout()
        self.leader_id = leader_id
        self.leader_contact_at = now
        self._restart_election_timer(now)

    def _reject_append(self, request: AppendEntries) -> AppendReply:
        if request.prev_index <= self.commit_index:
            raise InvariantError(
                f"leader {request.leader_id!r} has term {request.prev_term} at index {request.prev_index}, but the "
                f"committed entry has term {self.log.term_at(request.prev_index)} (commit index {self.commit_index})"
            )
        # All entries of that term may conflict, but committed ones never do.
        start = self.log.first_index_of_term_at(request.prev_index)
        return AppendReply(self.current_term, False, max(start, self.commit_index + 1))

    def _append_missing(self, request: AppendEntries) -> None:
        """Skip the entries that are in the log, truncate at the first conflict, and append the rest.

        These are steps 3 and 4 of AppendEntries in figure 2.
        """
        entries = request.entries
        if not len(entries):
            return
        if entries.first_index != request.prev_index + 1:
            raise InvariantError(f"entries start at {entries.first_index}, not at {request.prev_index + 1}")
        conflict = self.log.find_conflict(entries.term_runs(), entries.last_index)
        if conflict is not None:
            if conflict <= self.commit_index:
                raise InvariantError(
                    f"leader {request.leader_id!r} sends another entry at index {conflict}, which is committed here "
                    f"(commit index {self.commit_index})"
                )
            self._truncate(conflict - 1)
        if entries.last_index <= self.log.last_index:
            return
        missing = entries.slice(self.log.last_index + 1, entries.last_index)
        self.log.append(missing.last_index, missing.term_runs())
        self._effects.append(AppendToLog(missing))
        later = [
            (index, configuration) for index, configuration in request.configurations if index >= missing.first_index
        ]
        if self.configurations.append(later):
            self._note_removals(later)
            self.is_configuration_known = True
            self._follow_configuration()

    def _note_removals(self, configurations: Iterable[tuple[int, ClusterConfiguration]]) -> None:
        for _, configuration in configurations:
            self.removed |= configuration.removed

    def _truncate(self, index: int) -> None:
        self.log.truncate_after(index)
        self.synced_index = min(self.synced_index, index)
        self._verified_index = min(self._verified_index, index)
        self._effects.append(TruncateLog(index))
        if self.configurations.truncate_after(index):
            self._follow_configuration()

    def _follow_configuration(self) -> None:
        """Adjust the role after the log brought another configuration."""
        if self.role in (Role.FOLLOWER, Role.LEARNER):
            self.role = self._passive_role

    # --- replication: leader ----------------------------------------------------------------------------------------

    def propose(self, entries: Entries, configurations: Sequence[tuple[int, ClusterConfiguration]], now: float) -> None:
        """Append a leader's own entries, which must all have the current term."""
        if not self.is_leader:
            raise InvariantError(f"a {self.role.value} cannot propose entries")
        if entries.first_index != self.log.last_index + 1:
            raise InvariantError(f"entries from {entries.first_index} cannot follow the last, {self.log.last_index}")
        runs = entries.term_runs()
        if [term for _, term in runs] != [self.current_term]:
            raise InvariantError(f"proposed entries have terms {runs}, the current term is {self.current_term}")
        self.log.append(entries.last_index, runs)
        self._effects.append(AppendToLog(entries))
        if self.configurations.append(configurations):
            self._note_removals(configurations)
            self._update_progress(now)

    def message_to(self, peer_id: str, now: float, *, supports_notices: bool = False) -> ToPeer | None:
        """Return what to send to a peer now, or None.

        The host calls this when the connection has room for another message. For peers of zmq-raft, that is when no
        request is in flight. Vote requests and notices count as sent at once. An append counts when the host calls
        `append_sent`. ``supports_notices`` says whether the peer understands commit notices.
        """
        if self.role is Role.CANDIDATE:
            is_wanted = peer_id in self.configuration and peer_id not in self._votes
            if is_wanted and self._ask_at.get(peer_id, now) <= now:
                if not self._ask_at:
                    # Storing its own vote may have taken long. The others need as much time for theirs.
                    self._restart_election_timer(now)
                self._ask_at[peer_id] = math.inf
                self._asked_at[peer_id] = now
                log = self.log
                return RequestVote(
                    self.id, self.current_term, log.last_index, log.last_term, self.in_pre_vote, self.reason
                )
            return None
        progress = self.progress.get(peer_id)
        if progress is None:
            return None
        reads_wait = progress.read_sent < self._newest_read
        if progress.pending and (
            progress.state is ProgressState.PROBE or (progress.next > self.log.last_index and not reads_wait)
        ):
            return None
        has_entries = progress.next <= self.log.last_index or progress.state is ProgressState.SNAPSHOT
        if not has_entries and now < progress.heartbeat_at and not reads_wait:
            if supports_notices:
                commit_index = progress.maybe_notify_commit(self.commit_index, now, self._timing.commit_notice)
                if commit_index is None:
                    return None
                return CommitNotice(self.id, self.current_term, commit_index)
            if progress.commit_told >= self.commit_index:
                return None
        prev_term = self.log.term_at(progress.next - 1)
        if progress.state is ProgressState.SNAPSHOT or prev_term is None:
            if progress.pending:
                return None
            progress.state = ProgressState.SNAPSHOT
            return SendSnapshot(self.current_term)
        return SendAppend(
            term=self.current_term,
            prev_index=progress.next - 1,
            prev_term=prev_term,
            # When a peer of zmq-raft has lost its connection, it handles a repeated message as a new one. It stops if
            # the previous index is below its commit index. So it learns of a commit only with the next message.
            commit_index=self.commit_index if supports_notices else min(self.commit_index, progress.next - 1),
            last_index=self.log.last_index,
            count_max=1 if progress.state is ProgressState.PROBE else None,
        )

    def await_commit(self, peer_id: str, index: int) -> None:
        """Tell a follower at once when the entry at ``index`` is committed, because its program waits for that."""
        if (progress := self.progress.get(peer_id)) is not None:
            progress.awaited_index = max(progress.awaited_index, index)

    def heartbeat_after(self, now: float) -> float:
        """Return when the next heartbeat to a peer is due at the latest, if it answers now."""
        grid = self._timing.heartbeat / _HEARTBEAT_GRID
        return math.ceil((now + self._timing.heartbeat) / grid) * grid

    def _next_heartbeat(self, now: float) -> float:
        """Return when the next heartbeat to a peer that has just answered is due. Heartbeats to all peers coincide."""
        due, earliest = self.heartbeat_after(now), now + self._timing.heartbeat / 2
        # Without this, heartbeats that begin at different times would never meet.
        for progress in self.progress.values():
            if earliest < progress.heartbeat_at < due:
                due = progress.heartbeat_at
        return due

    def is_heartbeat(self, progress: Progress | None) -> bool:
        """Return whether a follower has everything, and the only request in flight to it says nothing new."""
        last = self.log.last_index
        newest = (last, last, self.commit_index, self._newest_read)
        return progress is not None and progress.match == last and [*progress.pending] == [newest]

    def append_sent(self, peer_id: str, message: SendAppend, last_index: int) -> None:
        """Note that the host has sent the entries of ``message`` up to ``last_index``.

        ``last_index`` is the message's ``prev_index`` if it had no entries.
        """
        self.progress[peer_id].sent(message.prev_index, last_index, message.commit_index, self._newest_read)
        self._is_read_sent = True

    def appends_lost(self, peer_id: str) -> None:
        """Give up the requests in flight to a peer, so that their entries are sent again."""
        progress = self.progress.get(peer_id)
        if progress is not None:
            progress.lost()

    def probe_at_end(self, peer_id: str) -> None:
        """Give up the requests in flight to a peer that copies the log by itself, and send it only new entries."""
        progress = self.progress.get(peer_id)
        if progress is not None:
            progress.lost()
            progress.next = self.log.last_index + 1

    def step_heartbeat_reply(self, peer_id: str, term: int, now: float) -> None:
        """Handle a follower's response that says nothing about its log."""
        if term > self.current_term:
            self._follow_term(term, peer_id, now)
        elif term == self.current_term and peer_id in self.progress:
            self.progress[peer_id].last_contact = now

    def step_append_reply(
        self, peer_id: str, reply: AppendReply, now: float, *, count: int = 1, supports_notices: bool = False
    ) -> bool:
        """Handle the reply to an append that was sent in the current term (section 5.3).

        The reply answers the ``count`` oldest appends in flight to this peer. Returns whether there may be something to
        do or to send before `next_deadline`. Nothing is if the reply to a heartbeat says nothing new.
        """
        if reply.term > self.current_term:
            self._follow_term(reply.term, peer_id, now)
            return True
        progress = self.progress.get(peer_id)
        if not self.is_leader or progress is None or len(progress.pending) < count:
            return True
        if reply.term < self.current_term:
            # The request had the current term, and no peer's term goes back. So this reply belongs to another request.
            progress.lost()
            return True
        if now - progress.last_contact > self._timing.election_min:
            silence = now - self._quorum_contact_at(now)
            if silence > self._timing.election_min:
                self._extend_timeouts(silence, now)
        progress.last_contact = now
        progress.heartbeat_at = self._next_heartbeat(now)
        if not reply.success:
            if not progress.maybe_decrease(reply.conflict_index, count):
                self._mark_data_lost(peer_id, progress)
            return True
        has_committed = progress.maybe_update(count) and progress.match > self.commit_index and self._maybe_commit()
        if progress.leaves_at < math.inf and progress.commit_told >= self.configurations.current_index:
            del self.progress[peer_id]
            return True
        if has_committed or progress.next <= self.log.last_index or progress.read_sent < self._newest_read:
            return True
        if progress.pending or progress.commit_told >= self.commit_index:
            return False
        return not supports_notices or progress.plan_notice(self.commit_index, now, self._timing.commit_notice)

    def step_snapshot_reply(self, peer_id: str, term: int, index: int | None, now: float) -> None:
        """Handle the reply to a snapshot chunk that was sent in the current term.

        ``index`` is the snapshot's index if the peer now has all of it, otherwise None.
        """
        if term > self.current_term:
            self._follow_term(term, peer_id, now)
            return
        progress = self.progress.get(peer_id)
        if not self.is_leader or progress is None or term < self.current_term:
            return
        progress.last_contact = now
        progress.heartbeat_at = self._next_heartbeat(now)
        if index is not None and progress.installed(index):
            self._maybe_commit()

    def _mark_data_lost(self, peer_id: str, progress: Progress) -> None:
        """Send only heartbeats to a follower that has lost its data, since it would refuse every append.

        It no longer counts for commits, and its replies confirm no reads.
        """
        progress.next = self.log.last_index + 1
        progress.commit_told = self.commit_index
        if not progress.has_lost_data:
            progress.has_lost_data = True
            logger.critical(
                "%s: peer %r has lost entries that it had acknowledged, up to entry %d. Stop it, delete its data "
                "directory, and start it again",
                self.id,
                peer_id,
                progress.match,
            )

    # --- linearizable reads -----------------------------------------------------------------------------------------

    # A read is confirmed once a majority has answered, in the leader's term, appends that were *sent* after the read
    # arrived (thesis 6.4, section 8 of the paper). An answer to an older append proves nothing, however late it comes.
    # This is safe because a leader of a later term needs the vote of a peer in that majority, and that peer voted after
    # its answer. So whatever the read does not see was written after the read arrived.

    def begin_read(self) -> int:
        """Return the number of a read that has just arrived. It is confirmed when `confirmed_read` reaches the number.

        All reads that arrive before the next append share a number, so any number of reads cost one round trip, and
        under load they need no messages of their own.
        """
        if self._is_read_sent:
            self._newest_read += 1
            self._is_read_sent = False
        return self._newest_read

    def confirmed_read(self) -> int:
        """Return the number up to which reads are confirmed, or 0."""
        answered = {peer_id: progress.read_acknowledged for peer_id, progress in self.progress.items()}
        return committed_index(answered | {self.id: self._newest_read}, self.configuration.voters)

    # --- commitment -------------------------------------------------------------------------------------------------

    def log_synced(self, index: int | None = None) -> None:
        """Note that the log is on disk, up to ``index`` or up to its last entry.

        Only a leader may pass an ``index``: the last index at the moment when a sync began in the current term.
        """
        if index is None:
            if self._effects:
                raise InvariantError("call take_log_effects() before log_synced()")
            index = self.log.last_index
        elif not self.is_leader or index > self.log.last_index:
            raise InvariantError(
                f"a {self.role.value} whose log ends at {self.log.last_index} cannot report entry {index} as synced"
            )
        if index > self.synced_index:
            self.synced_index = index
            if self.role is _LEADER:
                self._maybe_commit()

    def step_down(self, now: float, reason: str) -> None:
        """Stop leading, without starting a new term."""
        if self.is_leader:
            self.become_follower(self.current_term, now, reason)

    def _maybe_commit(self) -> bool:
        """Move a leader's commit index to the last entry that a majority has on disk.

        That entry must have the current term (sections 5.3 and 5.4.2).
        """
        if not self.is_leader:
            return False
        match = {peer_id: each.match for peer_id, each in self.progress.items() if not each.has_lost_data}
        match[self.id] = self.synced_index
        index = committed_index(match, self.configuration.voters)
        if self.log.term_at(index) != self.current_term:
            return False
        return self._commit_to(index)

    def _commit_to(self, index: int) -> bool:
        if index <= self.commit_index:
            return False
        if index > self.log.last_index:
            raise InvariantError(f"the commit index {index} is above the last index {self.log.last_index}")
        self.commit_index = index
        self.configurations.compact(index)
        return True

    def take_log_effects(self) -> list[LogEffect]:
        """Return the changes to make to the log, in order. Each is returned once."""
        effects, self._effects = self._effects, []
        return effects
