"""The fields of a peer's status, apart from those of replicated objects."""

from collections.abc import Mapping
from typing import Final

from zmqraft.protocol.status.fields import COUNTER, GAUGE, HISTOGRAM, Metric, Record, field
from zmqraft.protocol.status.objects import ObjectsStatus

#: Bucket upper bounds for duration histograms, in seconds.
SECONDS: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
#: Bucket upper bounds for histograms of entry counts.
ENTRIES: Final = (1, 4, 16, 64, 256, 1024, 4096, 16384)


class Histogram(Record):
    """The values that a peer has measured since its start."""

    counts: list[int] = field("counts", "The number of values in each bucket. The last bucket has no upper bound.")
    sum: float = field("sum", "The sum of all values.")


class Snapshot(Record):
    """The snapshot with which a peer's log begins."""

    log_term: int = field("logTerm", "Term of the last entry in the snapshot.")
    log_index: int = field("logIndex", "Index of the last entry in the snapshot.", Metric(GAUGE, "snapshot_index"))
    data_size: int = field("dataSize", "Size of the snapshot, in bytes.", Metric(GAUGE, "snapshot_bytes"))


class Overload(Record):
    """A limit on pending requests at which a peer has dropped some."""

    seconds: float = field("seconds", "Time since the last dropped request.")
    problem: str = field("problem", "The kind of request, and its limit.")
    remedy: str = field("remedy", "How to stay below the limit.")


class Follower(Record):
    """What the leader knows about one follower."""

    match_index: int = field(
        "matchIndex",
        "Index of the last entry known to be durable on the follower.",
        Metric(GAUGE, "follower_match_index"),
    )
    contact_seconds: float = field(
        "contactSeconds", "Time since the follower's last response.", Metric(GAUGE, "follower_contact_age_seconds")
    )
    round_trip_seconds: float | None = field(
        "roundTripSeconds",
        "Recent round-trip time to the follower, including its sync.",
        Metric(GAUGE, "follower_round_trip_seconds"),
    )
    has_lost_data: bool = field("hasLostData", "Whether the follower lacks entries that it has acknowledged.")


class Admission(Record):
    """What a peer that has started without data is waiting for."""

    state: str = field("state", "`bootstrapping` or `joining`.")
    waiting_for: list[str] = field("waitingFor", "IDs of the peers that this peer is waiting for.")
    message: str = field("message", "Why the peer may not vote yet.")


class ReadReplica(Record):
    """How well a read replica follows its cluster."""

    problem: str | None = field(
        "problem",
        "Why the read replica does not follow the cluster, or is delayed.",
        Metric(
            GAUGE,
            "read_replica_following",
            "Whether the read replica follows its cluster.",
            value=lambda problem: problem is None,
        ),
    )
    is_delayed: bool = field(
        "isDelayed",
        "Whether the problem is only that its link delays entries by over 3 s. The read replica then stays ready.",
        is_optional=True,
    )
    lag_entries: int | None = field(
        "lagEntries",
        "Number of committed entries that the read replica knows of, but has not applied. Unknown during a problem.",
        Metric(GAUGE, "read_replica_lag_entries"),
    )
    last_contact_seconds: float | None = field(
        "lastContactSeconds",
        "Time since a leader last served the read replica.",
        Metric(GAUGE, "read_replica_contact_age_seconds"),
    )

    @property
    def is_cut_off(self) -> bool:
        """Whether the read replica gets no entries."""
        return self.problem is not None and not self.is_delayed


class RejectedRequest(Record):
    """Why an address rejects this peer's requests."""

    reason: str = field("reason", "`wrong peer`, `wrong cluster`, `not admitted` or `wrong state machine`.")
    by: str = field("by", "ID of the peer that has responded at the address.")


class Link(Record):
    """An outgoing connection to another peer."""

    state: str = field("state", "`resolving`, `connecting`, `handshake`, `connected`, or `waiting` to retry.")
    address: str | None = field("address", "The IP address.")
    failure: str | None = field(
        "failure",
        "For a failing link, one of `no_socket`, `unresolved`, `refused`, `timed_out`, `no_handshake`, `hung_up`, "
        "`lost`, `no_response`, `keys_needed`, `no_keys`, `other_key` and `key_refused`.",
    )
    problem: str | None = field("problem", "A description of that failure.")
    problem_seconds: float | None = field("problemSeconds", "Its duration.")


class DiskNeeded(Record):
    """The disk space that the retention settings need."""

    total: int = field("total", "The bytes that the settings need.")
    free: int = field("free", "How many of those must still be free.")


class DamagedFile(Record):
    """What a scrub has found in one file."""

    path: str = field("path", "Path of the file.")
    problem: str = field("problem", "What is wrong with it.")
    repairable: bool = field("repairable", "Whether a restart is sure to repair it from the other members.")


class PeerStatus(Record):
    """The status of one peer. All values are empty for a peer that has sent none, such as a Node.js peer."""

    # --- Identity ---
    id: str = field("id", "ID of this peer.")
    url: str = field("url", "Its URL.")
    label: str | None = field("label", "Its setting `label`.")
    version: str = field("version", "The zmqraft version.")
    build: str = field("build", "`compiled`, `pure`, or an unintended `fallback` to pure Python.")
    cluster_id: str | None = field("clusterId", "The cluster ID.")
    clock: float | None = field("clock", "The peer's current Unix time.")
    settings: dict[str, float | None] = field(
        "settings", "Settings that should be equal on all peers, with the names and units of the configuration file."
    )
    repair: str | None = field(
        "repair",
        "Only while the peer repairs corrupt data: what it waits for. Its only other fields are then `id`, "
        "`clusterId` and `clock`.",
        is_optional=True,
    )

    # --- Elections ---
    state: str = field(
        "state",
        "`Leader`, `Candidate` or `Follower`.",
        Metric(GAUGE, "is_leader", "Whether this peer is the leader.", value=lambda state: state == "Leader"),
    )
    current_term: int = field("currentTerm", "Current Raft term.", Metric(GAUGE, "term"))
    voted_for: str | None = field("votedFor", "ID of the peer that has got this peer's vote in that term.")
    leader_id: str | None = field(
        "leaderId",
        "ID of the leader.",
        Metric(GAUGE, "has_leader", "Whether a leader is known.", value=lambda leader_id: leader_id is not None),
    )
    contact_seconds: float | None = field(
        "contactSeconds",
        "Time since the last contact with a quorum (on the leader) or with the leader (on a follower).",
        Metric(GAUGE, "contact_age_seconds"),
    )
    leader_seconds: float = field("leaderSeconds", "Time since the last leader change.")
    leaders: list[tuple[str | None, int, float, str]] = field(
        "leaders",
        "Recent leader changes, oldest first. Each has the leader's ID or null, the term, the Unix time at which this "
        "peer saw the change, and the reason.",
    )
    leader_changes: int = field("leaderChanges", "Number of leader changes seen.", Metric(COUNTER, "leader_changes"))
    failovers: int = field(
        "failovers",
        "Number of unplanned leader changes seen. The first leader after a start does not count.",
        Metric(COUNTER, "failovers"),
    )
    elections: int = field("elections", "Number of elections started.", Metric(COUNTER, "elections"))

    # --- Membership ---
    peers: list[tuple[str, str]] = field(
        "peers",
        "The members, as pairs of ID and URL.",
        Metric(GAUGE, "members", "Number of members in this peer's configuration.", value=len),
    )
    followers: dict[str, Follower] = field("followers", "On the leader, each follower, by ID.", label="follower")
    removed: list[str] = field("removed", "IDs of former members. Only `zmqraft member add` re-adds them.")
    zmq_raft_members: list[str] = field("zmqRaftMembers", "IDs of the members that may be Node.js peers.")
    admission: Admission | None = field(
        "admission",
        "Set while a peer that has started without data may not vote. Null on a read replica that is not being added.",
    )
    replica: ReadReplica | None = field("replica", "Set on a read replica.")
    restore_waits_for: str | None = field(
        "restoreWaitsFor", "Why the leader of a restored cluster serves no requests yet."
    )
    copies: list[str] = field(
        "copies", "IDs of duplicate peers (two processes with one identity) detected since this peer started."
    )

    # --- The log ---
    first_index: int = field(
        "firstIndex", "Index of the oldest entry that is still readable.", Metric(GAUGE, "first_index")
    )
    last_index: int = field("lastIndex", "Index of the last log entry.", Metric(GAUGE, "last_index"))
    commit_index: int = field(
        "commitIndex", "Index of the last entry known to be committed.", Metric(GAUGE, "commit_index")
    )
    last_applied: int = field(
        "lastApplied", "Index of the last entry applied to the state machine.", Metric(GAUGE, "applied_index")
    )
    log_size: int = field(
        "logSize", "Total size of the log entries that are still readable, in bytes.", Metric(GAUGE, "log_bytes")
    )
    snapshot: Snapshot = field("snapshot", "The latest snapshot.")
    request_ids: int = field(
        "requestIds", "Number of request ids retained for deduplication.", Metric(GAUGE, "request_ids")
    )
    keep_bytes: int | None = field("keepBytes", 'The setting `keepBytes`. Null for `"auto"`, and with objects.')
    discard: bool = field("discard", "The setting `discard`.")
    compaction_waits_for: str | None = field(
        "compactionWaitsFor",
        "What blocks log compaction. Waiting for `keepBytes` of entries is normal, and is not reported.",
    )
    compaction_failing: bool = field(
        "compactionFailing",
        "Whether log compaction keeps failing or can never run, as when `snapshot()` raises an exception. That needs "
        "an operator. A wait that ends by itself does not count.",
        Metric(GAUGE, "compaction_failing"),
    )
    lagging_readers: dict[str, str] = field(
        "laggingReaders", "The leader's readers that may never catch up, each with the cause: `slow` or `disk`."
    )

    # --- Requests ---
    updates_pending: int = field(
        "updatesPending", "Number of updates awaiting a response from this leader.", Metric(GAUGE, "updates_pending")
    )
    updates_refused: dict[str, int] = field(
        "updatesRefused",
        "Number of refused updates, by reason. Clients retry most of them on another peer.",
        Metric(COUNTER, "updates_refused", labels=["reason"]),
    )
    reads: int = field("reads", "Number of linearizable reads served as leader.", Metric(COUNTER, "reads"))
    dropped: dict[str, int] = field(
        "dropped",
        "Number of dropped messages, and of connections closed by a limit, by reason.",
        Metric(COUNTER, "messages_dropped", labels=["reason"]),
    )
    log_records_dropped: int = field(
        "logRecordsDropped",
        "Number of log records dropped because a log handler was blocked.",
        Metric(COUNTER, "log_records_dropped"),
    )
    recent_sync_seconds: float | None = field("recentSyncSeconds", "Moving average of the sync latency.")
    sync_seconds: Histogram = field(
        "syncSeconds", "Latency of writing and syncing new entries.", Metric(HISTOGRAM, "sync_seconds", bounds=SECONDS)
    )
    commit_seconds: Histogram = field(
        "commitSeconds",
        "Latency from proposal to commit of a batch, on the leader.",
        Metric(HISTOGRAM, "commit_seconds", bounds=SECONDS),
    )
    batch_entries: Histogram = field(
        "batchEntries",
        "Number of updates per proposed batch. The sum is the total number of updates.",
        Metric(HISTOGRAM, "batch_entries", bounds=ENTRIES),
    )

    # --- The state machine ---
    has_objects: bool | None = field("hasObjects", "Whether the cluster has replicated objects.")
    state_machine: str | None = field(
        "stateMachine", "The class name of the state machine. Absent with replicated objects.", is_optional=True
    )
    state_machine_error: str | None = field(
        "stateMachineError", "Only if the state machine's `status()` has failed: why.", is_optional=True
    )
    apply_seconds: Histogram = field(
        "applySeconds",
        "Latency of applying a batch to the state machine.",
        Metric(HISTOGRAM, "apply_seconds", bounds=SECONDS),
    )
    apply_delay_seconds: float = field(
        "applyDelaySeconds",
        "How long the oldest committed entry has waited for the state machine, or how long its current call has run.",
    )
    apply_stall_seconds: float | None = field(
        "applyStallSeconds",
        "The part of that delay in which the state machine has applied no entry. From 4 seconds, it is stalled.",
        is_optional=True,
    )
    results_compared: int = field(
        "resultsCompared",
        "Number of other peers' `apply()` results that this peer has compared with its own, as leader or read replica.",
        Metric(COUNTER, "results_compared"),
    )
    result_mismatches: int = field(
        "resultMismatches",
        "Number of ranges of entries whose `apply()` results differed from another member's.",
        Metric(COUNTER, "result_mismatches"),
    )
    results_matched: dict[str, tuple[int, int]] = field(
        "resultsMatched",
        "For each follower, the latest contiguous range of entries whose results matched the leader's. A follower "
        "that is not listed was not compared. A read replica lists the leaders that it has matched.",
    )
    diverged: dict[str, tuple[int, int]] = field(
        "diverged",
        "For each diverged member, the first range of entries whose results differed.",
        Metric(
            GAUGE,
            "diverged_members",
            "Number of members whose results have differed from this peer's, until the alarm is cleared.",
            value=len,
        ),
    )

    # --- Disks ---
    disk_free: int | None = field(
        "diskFree", "Free bytes on the fullest disk that the peer writes to.", Metric(GAUGE, "disk_free_bytes")
    )
    disk_path: str | None = field("diskPath", "A directory on that disk.")
    log_disk_free: int | None = field(
        "logDiskFree", "Free bytes on the disk that holds the log.", Metric(GAUGE, "log_disk_free_bytes")
    )
    log_disk_size: int | None = field("logDiskSize", "Size of that disk, in bytes.")
    disk_needed: DiskNeeded | None = field("diskNeeded", "The disk space for `keepBytes`, if that is a number.")
    disk_shortage: str | None = field("diskShortage", "The lack of disk space that makes the peer reject updates.")
    scrubbed_at: float | None = field(
        "scrubbedAt", "Unix time at which the last scrub finished.", Metric(GAUGE, "last_scrub_timestamp_seconds")
    )
    damaged_files: int = field(
        "damagedFiles", "Number of files in which a scrub has found damage.", Metric(GAUGE, "damaged_files")
    )
    damage: list[DamagedFile] = field("damage", "Up to ten of those files.")

    # --- Connections and security ---
    links: dict[str, Link] = field("links", "The outgoing connection to each other peer, by ID.")
    connections: dict[str, int] = field(
        "connections", "Number of incoming connections by address, including those of other peers."
    )
    rejections: dict[str, RejectedRequest] = field(
        "rejections", "The peers whose address currently rejects requests, by ID."
    )
    overloads: dict[str, Overload] = field(
        "overloads", "The limits on pending requests that were reached, by kind. Absent if none was.", is_optional=True
    )
    wrong_secrets: dict[str, float] = field(
        "wrongSecrets",
        'Seconds since the last message with a wrong secret, by peer ID. The key `""` stands for all clients.',
    )
    authorized_keys: str | None = field(
        "authorizedKeys", "Fingerprint of the authorized keys, for comparison between peers. Null without keys."
    )
    authorized_keys_problem: str | None = field(
        "authorizedKeysProblem", "Why the peer cannot load `authorized_keys`.", is_optional=True
    )
    exposed: dict[str, str] = field(
        "exposed", "Data and key paths that other users can access, each with the `chmod` argument that fixes it."
    )

    objects: ObjectsStatus | None = field("objects", "Only with replicated objects.", is_optional=True)

    @property
    def is_plain_log(self) -> bool:
        """Whether the peer has neither a state machine nor replicated objects."""
        return self.has_objects is False and self.state_machine is None


def read_status(status: object) -> PeerStatus:
    """Validate the status of a peer of any version. Anything but a mapping counts as an empty status."""
    values = dict(status) if isinstance(status, Mapping) else {}
    # A state machine adds its own fields to the status, under any name that its peer does not use at the time.
    if "stateMachine" in values:
        values.pop("repair", None)
        values.pop("objects", None)
    return PeerStatus.read(values)
