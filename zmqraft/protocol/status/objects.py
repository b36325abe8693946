"""The fields of the status that concern replicated objects."""

from zmqraft.constants import NO_SPACE
from zmqraft.protocol.status.fields import COUNTER, GAUGE, Metric, Record, field

#: The prefixes of those entries of `ObjectsStatus.orphans` that make a value unreadable.
UNREADABLE_KINDS = ("class ", "enum member ")


class Versions(Record):
    """The versions of one object."""

    code: int = field("code", "The `version` of this peer's code.")
    data: int | None = field("data", "The `version` of the stored data.")


class TableSize(Record):
    """The size of one `Table` or `Queue`."""

    items: int = field("items", "Number of items in a table or queue.", Metric(GAUGE, "table_items"))
    size: int = field(
        "size",
        "Encoded size of the keys and values in a table or queue, in bytes. They take more memory than that.",
        Metric(GAUGE, "table_bytes"),
    )


class Jobs(Record):
    """The jobs of one `JobQueue`."""

    counts: dict[str, int] = field("counts", "Number of jobs, by state.", Metric(GAUGE, "jobs", labels=["state"]))
    oldest_ready_seconds: float = field(
        "oldestReadySeconds",
        "Time for which the oldest ready job has waited.",
        Metric(GAUGE, "jobs_oldest_ready_seconds"),
    )
    oldest_running_seconds: float = field(
        "oldestRunningSeconds",
        "Duration of the oldest attempt that is running.",
        Metric(GAUGE, "jobs_oldest_running_seconds"),
    )
    oldest_without_timeout_seconds: float = field(
        "oldestWithoutTimeoutSeconds", "Duration of the oldest running attempt that has no timeout."
    )


class Calls(Record):
    """The counters of one command or query."""

    calls: int = field("calls", "Number of calls.")
    failed: int = field("failed", "Number of calls that raised an exception.")
    bugs: int = field("bugs", "Number of failed calls whose exception points to a bug.")
    aborted: int = field("aborted", "Number of calls that exceeded their time limit.")
    slow: int = field("slow", "Number of calls that took at least 10 ms.", Metric(COUNTER, "slow_commands"))
    seconds: float = field(
        "seconds",
        "Time spent in a command or query. Commands run one at a time, so their total rate cannot exceed 1.",
        Metric(COUNTER, "command_seconds"),
    )


class Incident(Record):
    """A call that hit a bug, was aborted or was slow."""

    command: str = field("command", "Name of the command or query.")
    kind: str = field("kind", "`bugs`, `aborted` or `slow`.")
    detail: str = field("detail", "The class, file and line of the exception, the time limit, or the duration.")
    age_seconds: float = field("ageSeconds", "Time since the call.")


class TimerError(Record):
    """A timer that has not run successfully."""

    command: str = field("command", "Name of the timer's command.")
    state: str = field("state", "`retrying`, `waiting` or `failed`.")
    attempts: int = field("attempts", "Number of attempts so far.")
    error: str = field("error", f"The class, file and line of the exception, or the fixed value `{NO_SPACE}`.")

    @property
    def waits_for_space(self) -> bool:
        return self.error == NO_SPACE


def _count_outcomes(commands: dict[str, Calls]) -> dict[tuple[str, str], int]:
    """Give each call exactly one outcome. In the status, ``calls`` includes all others, and ``failed`` the bugs."""
    counts = {}
    for name, each in commands.items():
        counts[name, "result"] = each.calls - each.failed - each.aborted
        counts[name, "exception"] = each.failed - each.bugs
        counts[name, "bug"] = each.bugs
        counts[name, "aborted"] = each.aborted
    return counts


class ObjectsStatus(Record):
    """The field ``objects`` of a `PeerStatus`. It contains no application data."""

    # --- The store ---
    revision: int = field("revision", "Revision of the last transaction applied.", Metric(GAUGE, "revision"))
    size: int = field(
        "size", "Size of the stored objects, including timers and leases, in bytes.", Metric(GAUGE, "objects_bytes")
    )
    size_max: int = field(
        "sizeMax", "Quota for the stored objects, `ObjectLimits.state_size`.", Metric(GAUGE, "objects_limit_bytes")
    )
    largest: str = field("largest", "A description of the largest parts of the state.")
    tables: dict[str, TableSize] = field(
        "tables",
        "Each `Table` or `Queue` that `__init__` assigns, named as OBJECT.ATTRIBUTE. The tables of the built-in "
        "object `_locks` hold the lock requests.",
        label="table",
    )
    jobs: dict[str, Jobs] = field("jobs", "Each job queue, by its path.", label="queue")
    failure: str | None = field(
        "failure",
        "Why this peer's replica of the objects does not match the log.",
        Metric(
            GAUGE,
            "replica_healthy",
            "Whether this peer's replica of the objects matches the log.",
            value=lambda failure: failure is None,
        ),
    )
    failures: int = field(
        "failures",
        "Number of times that the replica did not match the log. The peer then copies the leader's state.",
        Metric(COUNTER, "replica_failures"),
    )

    # --- Versions ---
    format: int = field("format", "The data format that this peer writes.")
    format_min: int = field("formatMin", "The oldest format that it supports.")
    format_max: int = field("formatMax", "The newest format that it supports.")
    member_formats: dict[str, tuple[int, int]] = field(
        "memberFormats", "On the leader, the range of formats that each member supports."
    )
    versions: dict[str, Versions] = field("versions", "The versions of each object, by name.")
    failed_migrations: dict[str, str] = field(
        "failedMigrations",
        "On the leader, the error of each object whose upgrade has failed.",
        Metric(GAUGE, "migrations_failed", "Number of objects whose upgrade has failed on this leader.", value=len),
    )
    waiting_migrations: dict[str, list[str]] = field(
        "waitingMigrations",
        "For each object whose upgrade waits, the members that lack the new code.",
        Metric(
            GAUGE,
            "migrations_waiting",
            "Number of objects whose upgrade to this peer's code waits for other members.",
            value=len,
        ),
    )
    outdated: list[str] = field(
        "outdated",
        "The objects whose data is newer than this peer's code.",
        Metric(GAUGE, "objects_outdated", "Number of objects whose data is newer than this peer's code.", value=len),
    )
    orphans: list[str] = field(
        "orphans",
        "The stored objects, attributes, classes and fields that this peer's code lacks.",
        Metric(
            GAUGE,
            "orphans",
            "Number of stored objects, attributes, classes and fields that this peer's code lacks.",
            value=len,
        ),
    )

    # --- Calls ---
    commands: dict[str, Calls] = field(
        "commands",
        "The calls that this peer has run as leader, by command or query.",
        Metric(
            COUNTER,
            "commands",
            "Number of commands and queries run as leader. The outcome is `result`, `exception`, `bug` or `aborted`.",
            value=_count_outcomes,
            labels=["command", "outcome"],
        ),
        label="command",
    )
    query_calls: int | None = field("queryCalls", "How many of those calls were queries.", is_optional=True)
    incidents: list[Incident] = field("incidents", "The latest bug, abort and slow call of each command.")
    slow_commands: dict[str, str] = field("slowCommands", "The cause and remedy for each slow command, if known.")
    abandoned_threads: int = field(
        "abandonedThreads",
        "Number of threads that still run an aborted command or query.",
        Metric(GAUGE, "abandoned_threads"),
    )
    sessions: int = field("sessions", "Number of client sessions.", Metric(GAUGE, "sessions"))
    idempotency_size: int = field(
        "idempotencySize",
        "Size of the stored idempotency keys and their results, in bytes.",
        Metric(GAUGE, "idempotency_bytes"),
    )
    idempotency_size_max: int = field(
        "idempotencySizeMax",
        "Quota for idempotency keys and their results, `ObjectLimits.idempotency_size`.",
        Metric(GAUGE, "idempotency_limit_bytes"),
    )
    idempotency_window_seconds: float = field(
        "idempotencyWindowSeconds",
        "How long idempotency keys are currently kept. A full quota shortens this.",
        Metric(GAUGE, "idempotency_window_seconds"),
    )
    idempotency_window_min_seconds: float = field(
        "idempotencyWindowMinSeconds",
        "How long idempotency keys are guaranteed to be kept, `ObjectLimits.idempotency_ttl_min`.",
        Metric(GAUGE, "idempotency_window_min_seconds"),
    )

    # --- Timers and leases ---
    time_offset_seconds: float | None = field(
        "timeOffsetSeconds", "On the leader, how far the cluster time is ahead of its clock."
    )
    timers: int = field("timers", "Number of pending timers.", Metric(GAUGE, "timers"))
    retrying_timers: int = field(
        "retryingTimers",
        "Number of timers whose last attempt failed, and that will be retried.",
        Metric(GAUGE, "timers_retrying"),
    )
    waiting_timers: int = field(
        "waitingTimers", "Number of due timers that wait for other code or for space.", Metric(GAUGE, "timers_waiting")
    )
    failed_timers: int = field(
        "failedTimers", "Number of timers that have failed, and are no longer retried.", Metric(GAUGE, "timers_failed")
    )
    evicted_timers: int = field(
        "evictedTimers",
        "Number of failed timers that the state records as evicted. This version evicts none.",
        Metric(COUNTER, "timers_evicted"),
    )
    timer_errors: list[TimerError] = field(
        "timerErrors", "Up to five timers each that are retried, wait or have failed."
    )
    leases: int = field("leases", "Number of leases.", Metric(GAUGE, "leases"))
