/* A Spin model of Raft with disk loss, admission and joint consensus. See docs/protocol.md, "Admission".
 *
 * A request reads the current state of its sender. Its reply is recorded at once, but the sender acts on it at any
 * later time. That models every delay, including a vote or an acknowledgment that outlives the disk that stored it.
 * Any admitted peer may campaign at any time, which covers pre-votes, leadership transfers and removed peers.
 *
 * Not modeled: bootstrap, snapshots, unsynced entries, cluster ids, and zmq-raft leaders.
 *
 * test_admission_model.py defines the bounds. A set of peers is a bit mask.
 *
 *   PEERS, TERMS, ENTRIES, WIPES   the number of peers, the last term, the log length, and the number of lost disks
 *   OLD, NEW                       the members before and after a membership change; equal if there is none
 *   VICTIMS, RIVALS                the peers that may lose their disk, and those that may campaign
 *   MARGIN                         1 for the real rule, and 0 for a mutant that needs no new entry
 *   RETURNS                        how often the first victim swaps its disk for the one that it had before
 *   WITNESSES                      1 for the real rule, and 0 for a mutant that is admitted before the others know
 *
 * Five members need narrower bounds:
 *
 *   EARLY                          1 if the first disk is lost before any other step, and returns only after a readmission
 *   LAST_RIVALS                    the peers that may campaign in the last term, in place of RIVALS
 *
 * Each of these is 1 for the real rule, and 0 for a mutant. They matter only with more than three members.
 *
 *   CHECKS_VOTES                   a candidate learns the points of its voters, and checks each vote against them
 *   LEADER_FIRST                   the leader stores a point before any other witness counts
 *   SAME_TERM                      a witness does not count if it is in a later term than the point
 */

#ifndef RETURNS
#define RETURNS 0
#endif
#ifndef EARLY
#define EARLY 0
#endif
#ifndef LAST_RIVALS
#define LAST_RIVALS RIVALS
#endif
#ifndef WITNESSES
#define WITNESSES 1
#endif
#ifndef CHECKS_VOTES
#define CHECKS_VOTES 1
#endif
#ifndef LEADER_FIRST
#define LEADER_FIRST 1
#endif
#ifndef SAME_TERM
#define SAME_TERM 1
#endif

#define BIT(peer)           (1 << (peer))
#define HAS(set, peer)      (((set) >> (peer)) & 1)
#define SIZE(set)           (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3) + HAS(set, 4))
#define MAJORITY(set, all)  (2 * SIZE((set) & (all)) > SIZE(all))

/* The phases of a membership change. Each entry records the phase that is in force from there on. */
#define BEFORE 0
#define JOINT  1
#define AFTER  2
#define QUORUM(set, phase)  ((phase == AFTER || MAJORITY(set, OLD)) && (phase == BEFORE || MAJORITY(set, NEW)))

#define FOLLOWER  0
#define CANDIDATE 1
#define LEADER    2

typedef Peer {
  bool is_admitted;
  byte term;
  bool has_voted;
  byte last_index;
  byte terms[ENTRIES + 1];   /* The log. Index 0 is unused. */
  byte phases[ENTRIES + 1];
  byte role;
  byte votes;                /* For a candidate: who has voted for it. */
  byte owner_recency;        /* For a candidate: the log with which the `shelf_owner` has voted for it, plus 1. */
  byte acks[ENTRIES + 1];    /* For a leader: who has acknowledged each uncommitted entry of its term. */
  byte commit_index;         /* For a leader. */
  byte report_term;          /* Before admission: a leader's first report. */
  byte report_index;
  byte witnesses;            /* Before admission: who has stored its readmission point. */
  byte points[PEERS]         /* The readmission point of each peer, as a RECENCY. */
};
Peer shelf;                  /* The disk that is not mounted. */
byte shelf_owner = PEERS;
byte returns;
hidden Peer swapped;
Peer peers[PEERS];
byte wipes;

/* The history, which only the assertions read. */
byte terms_with_leader;
byte committed_term[ENTRIES + 1];  /* The term of the committed entry, or 0. */
byte committed_in[ENTRIES + 1];    /* The term of the first leader that committed it. */

hidden byte k, position;

/* Each process runs the steps of one peer, `me`, with one `other`. */
#define ME     (_pid / PEERS)
#define OTHER  (_pid % PEERS)
#define me     peers[ME]
#define other  peers[OTHER]

#define LAST_TERM(peer)  peer.terms[peer.last_index]
#define PHASE(peer)      peer.phases[peer.last_index]
#define RECENCY(peer)    (LAST_TERM(peer) * (ENTRIES + 1) + peer.last_index)
#define RAISE(point, to) point = (point < to -> to : point)

/* --- Raft --------------------------------------------------------------------------------------------------------- */

inline follow(new_term) {
  me.has_voted = me.has_voted && me.term == new_term;
  me.term = new_term;
  me.role = FOLLOWER;
  me.votes = 0;
  me.owner_recency = 0;
  me.commit_index = 0;
  for (k : 1 .. ENTRIES) { me.acks[k] = 0 }
  skip
}

/* Make the log a copy of the first `count` entries of the other's. */
inline copy_log(count) {
  me.last_index = count;
  for (k : 1 .. ENTRIES) {
    me.terms[k] = (k <= count -> other.terms[k] : 0);
    me.phases[k] = (k <= count -> other.phases[k] : 0)
  }
  skip
}

inline propose(config) {
  me.phases[me.last_index + 1] = config;
  me.last_index++;
  LAST_TERM(me) = me.term;
  me.acks[me.last_index] = BIT(ME)
}

inline campaign() {
  position = me.term + 1;
  follow(position);
  me.role = CANDIDATE;
  me.has_voted = true;
  me.votes = BIT(ME)
}

/* A reply that is lost, or arrives after the election, tells the candidate no points. Otherwise, it is like a late one. */
#define HAS_NEWS(peer)  (peer < PEERS && me.points[peer] > other.points[peer])
#define VOTE_HAS_NEWS   (HAS_NEWS(0) || HAS_NEWS(1) || HAS_NEWS(2) || HAS_NEWS(3) || HAS_NEWS(4))

inline vote_unheard() {
  follow(other.term);
  me.has_voted = true
}

inline vote() {
  vote_unheard();
  other.votes = other.votes | BIT(ME);
  other.owner_recency = (CHECKS_VOTES && ME == shelf_owner -> RECENCY(me) + 1 : other.owner_recency);
  for (k : 0 .. PEERS - 1) { RAISE(other.points[k], CHECKS_VOTES * me.points[k]) }
  skip
}

inline win() {
  assert(!HAS(terms_with_leader, me.term));  /* Election Safety */
  for (k : 1 .. ENTRIES) {
    assert(committed_in[k] == 0 || committed_in[k] > me.term || me.terms[k] == committed_term[k])  /* Completeness */
  }
  terms_with_leader = terms_with_leader | BIT(me.term);
  me.role = LEADER;
  me.votes = 0;
  me.owner_recency = 0
}

/* Accept the first entry that differs from the leader's, and acknowledge all up to there. */
inline append() {
  follow(other.term);
  position = 1;
  do
  :: position < other.last_index && me.terms[position] == other.terms[position] -> position++
  :: else -> break
  od;
  if
  :: me.terms[position] != other.terms[position] -> copy_log(position)
  :: else
  fi;
  for (k : 1 .. position) { other.acks[k] = (other.acks[k] -> other.acks[k] | BIT(ME) : 0) }
  skip
}

/* Commit the entries up to the first one of this term that a quorum has acknowledged, if there is one. */
inline commit() {
  position = 1;
  do
  :: position <= ENTRIES && !QUORUM(me.acks[position], PHASE(me)) -> position++
  :: else -> break
  od;
  me.commit_index = (position <= ENTRIES -> position : me.commit_index);
  for (k : 1 .. me.commit_index) {
    assert(committed_term[k] == 0 || committed_term[k] == me.terms[k]);  /* State Machine Safety */
    committed_term[k] = me.terms[k];
    committed_in[k] = (committed_in[k] -> committed_in[k] : me.term);
    me.acks[k] = 0
  }
  skip
}

#define MAY_VOTE    (RECENCY(other) >= RECENCY(me) && (other.term > me.term || (other.term == me.term && !me.has_voted)))
#define MAY_APPEND  (other.term >= me.term && other.last_index > 0)
#define MAY_PROPOSE (me.role == LEADER && me.last_index < ENTRIES)
#define MAY_CHANGE  (OLD != NEW && PHASE(me) != AFTER && PHASE(me) == me.phases[me.commit_index])

/* --- disk loss and admission -------------------------------------------------------------------------------------- */

inline copy_disk(to, from) {
  to.is_admitted = from.is_admitted;
  to.term = from.term;
  to.has_voted = from.has_voted;
  to.last_index = from.last_index;
  for (k : 1 .. ENTRIES) { to.terms[k] = from.terms[k]; to.phases[k] = from.phases[k] }
  for (k : 0 .. PEERS - 1) { to.points[k] = from.points[k] }
  skip
}

inline forget_reports() {
  me.report_term = 0;
  me.report_index = 0;
  me.witnesses = 0
}

inline swap_disks() {
  returns++;
  follow(me.term);
  forget_reports();
  copy_disk(swapped, me);
  copy_disk(me, shelf);
  copy_disk(shelf, swapped)
}

/* The votes and acknowledgments that other peers have recorded remain. */
inline wipe() {
  if
  :: RETURNS > 0 && wipes == 0 -> shelf_owner = ME; copy_disk(shelf, me)
  :: else
  fi;
  for (k : 0 .. PEERS - 1) { me.points[k] = 0 }
  wipes++;
  follow(0);
  copy_log(0);
  me.is_admitted = false;
  forget_reports()
}

inline poll() {
  me.report_term = other.term;
  me.report_index = other.last_index;
  me.witnesses = 0
}

/* The rule: the leader has committed an entry beyond its first report, and this peer copies the log up to there. */
#define MAY_BE_ADMITTED (other.term == me.report_term && other.commit_index >= me.report_index + MARGIN)

/* Against the return of its older disk, a member first has a quorum of the others store the position of that entry. */
#define POINT            (me.report_term * (ENTRIES + 1) + me.report_index + MARGIN)
#define HAS_NEW_ENTRY    (committed_term[me.report_index + MARGIN] == me.report_term)
#define MAY_ANNOUNCE     (RETURNS > 0 && me.report_term > 0 && me.report_index < ENTRIES && HAS_NEW_ENTRY)
#define HAS_WITNESSES    (RETURNS == 0 || !WITNESSES || (QUORUM(me.witnesses, PHASE(other)) && HAS_LEADER))
#define HAS_LEADER       (!LEADER_FIRST || HAS(me.witnesses, OTHER))
#define IS_OUTDATED      (RECENCY(me) < other.points[ME])
#define IS_POINT_LEADER  (other.role == LEADER && other.term == me.report_term)
#define IS_IN_TURN       (!LEADER_FIRST || PEERS <= 3 || me.witnesses || IS_POINT_LEADER)
#define MAY_WITNESS      (other.is_admitted && IS_IN_TURN && (!SAME_TERM || other.term <= me.report_term))

/* A candidate counts no vote of older data, and stops if it learns that its own data is older. */
#define HAS_OLDER_VOTE   (me.owner_recency > 0 && me.owner_recency <= me.points[shelf_owner])
#define CHECKED_VOTES    (HAS_OLDER_VOTE -> me.votes & ~BIT(shelf_owner) : me.votes)
#define MAY_WIN          (QUORUM(CHECKED_VOTES, PHASE(me)) && (!CHECKS_VOTES || RECENCY(me) >= me.points[ME]))

inline announce() {
  RAISE(other.points[ME], POINT);
  for (k : 0 .. PEERS - 1) { RAISE(me.points[k], other.points[k]) }
  me.witnesses = me.witnesses | BIT(OTHER)
}

inline admit() {
  position = me.report_index + MARGIN;
  copy_log(position);
  me.term = me.report_term;
  me.has_voted = true;
  me.is_admitted = true;
  forget_reports()
}

/* --- the steps ---------------------------------------------------------------------------------------------------- */

bool has_started;

#define IS_RUNNING    (!EARLY || wipes > 0)
#define MAY_CAMPAIGN  (IS_RUNNING && me.term < TERMS && HAS((me.term + 1 == TERMS -> LAST_RIVALS : RIVALS), ME))

active [PEERS * PEERS] proctype step() {
end:
  do
  /* At first, the old members have elected peer 0 in term 1. */
  :: d_step { _pid == 0 && !has_started ->
       for (k : 0 .. PEERS - 1) {
         peers[k].is_admitted = HAS(OLD, k);
         peers[k].has_voted = HAS(OLD, k);
         peers[k].term = HAS(OLD, k)
       }
       win();
       has_started = true
     }

  /* On its own. */
  :: d_step { ME == OTHER && me.is_admitted && MAY_CAMPAIGN -> campaign() }
  :: d_step { ME == OTHER && me.role == CANDIDATE && MAY_WIN -> win() }
  :: d_step { ME == OTHER && MAY_PROPOSE && IS_RUNNING -> propose(PHASE(me)) }
  :: d_step { ME == OTHER && MAY_PROPOSE && MAY_CHANGE -> propose(PHASE(me) + 1) }
  :: d_step { ME == OTHER && me.role == LEADER -> commit() }
  :: d_step { ME == OTHER && has_started && HAS(VICTIMS, ME) && wipes < WIPES -> wipe() }
  :: d_step { ME == OTHER && ME == shelf_owner && returns < RETURNS && (!EARLY || me.is_admitted) -> swap_disks() }

  /* With another peer. */
  :: d_step { ME != OTHER && me.is_admitted && other.role == CANDIDATE && MAY_VOTE && !IS_OUTDATED -> vote() }
  :: d_step { ME != OTHER && me.is_admitted && other.role == CANDIDATE && MAY_VOTE && VOTE_HAS_NEWS -> vote_unheard() }
  :: d_step { ME != OTHER && me.is_admitted && other.role == LEADER && MAY_APPEND && !IS_OUTDATED -> append() }
  :: d_step { !me.is_admitted && other.role == LEADER && other.term != me.report_term -> poll() }
  :: d_step { !me.is_admitted && MAY_ANNOUNCE && MAY_WITNESS -> announce() }
  :: d_step { !me.is_admitted && other.role == LEADER && MAY_BE_ADMITTED && HAS_WITNESSES -> admit() }
  od
}
