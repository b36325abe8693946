"""The checks that concern replicated objects: replicas, upgrades, commands, timers, quotas and jobs.

`zmqraft.server.monitor.checks` runs these checks, and its module docstring has the rules that every check follows.

This module does not import `zmqraft.replicated`, because that import would slow down ``zmqraft status``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final

from zmqraft.constants import NO_SPACE
from zmqraft.protocol.status.objects import UNREADABLE_KINDS, Calls, Incident, Jobs
from zmqraft.server.monitor.findings import Finding, names, sentence
from zmqraft.server.monitor.probe import Cluster

#: The cluster time is reported if it differs from the median clock by more than this many seconds.
_TIME_OFFSET_MAX_S: Final = 60.0
# The next two thresholds match the alerts in examples/alerts.yaml.
_QUOTA_USAGE_MAX: Final = 0.8
_JOB_AGE_MAX_S: Final = 300.0
#: An *incident* is a call that was slow, was aborted, or hit a bug. It is reported for this many seconds.
_INCIDENT_WINDOW_S: Final = 600.0
#: If a command is slow for an unknown cause, it is reported only if at least this many of its calls were slow, and
#: if most of its calls were slow.
_SLOW_CALLS_MIN: Final = 10


def restore(cluster: Cluster) -> Iterator[Finding]:
    """Report a restored cluster that serves no requests yet."""
    if reason := cluster.restore_wait:
        yield Finding(
            "unfinished restore",
            (),
            sentence(reason),
            "Keep the data directories that you move away: they may have writes that the restored cluster lacks.",
            blocks_writes=True,
            transient=True,
        )


def replicas(cluster: Cluster) -> Iterator[Finding]:
    """Report failed replicas, and threads that still run an aborted call."""
    failed = {peer_id: each.failure for peer_id, each in cluster.objects.items() if each.failure is not None}
    have_all_failed = len(failed) == len(cluster.members)
    for peer_id, failure in failed.items():
        if have_all_failed:
            remedy = (
                "No member has a healthy replica to copy. Check the disks with zmqraft data verify, and restart the "
                "peers. If the failure returns, restore a backup, and keep the old data directories."
            )
        else:
            remedy = f"{peer_id} repairs it with a copy from a healthy leader. Check its log, its memory and its disk."
        yield Finding(
            "failed replica",
            (peer_id,),
            f"The replica of {peer_id} has failed{cluster.quote(failure)}.",
            remedy,
            blocks_writes=have_all_failed,
        )
    for peer_id, objects in cluster.objects.items():
        if count := objects.abandoned_threads:
            threads = "threads" if count > 1 else "thread"
            yield Finding(
                "abandoned threads",
                (peer_id,),
                f"Aborted commands or queries are still running on {peer_id}, in {count} {threads}.",
                f"The log of {peer_id} shows where they block. Remove that call, and restart {peer_id}.",
                transient=True,
            )


def migrations(cluster: Cluster) -> Iterator[Finding]:
    """Report upgrades that have failed or are waiting, and code that is older than its data."""
    # Both dicts map the name of an object to the IDs of the members that lack its new code.
    waiting: dict[str, list[str]] = {}
    outdated: dict[str, list[str]] = defaultdict(list)
    for peer_id, objects in cluster.objects.items():
        for name, error in objects.failed_migrations.items():
            yield Finding(
                "failed migration",
                (peer_id,),
                f"The migration of {name} has failed on {peer_id}{cluster.quote(error)}.",
                f"The log of {peer_id} has the details. Deploy a fix, or roll back to the previous code.",
            )
        waiting |= objects.waiting_migrations
        for name in objects.outdated:
            outdated[name].append(peer_id)
    # Do not report a failed upgrade as waiting, too, even if members that are down still lack the new code.
    failed = {name for objects in cluster.objects.values() for name in objects.failed_migrations}
    for name, ids in waiting.items():
        if name in failed:
            continue
        yield Finding(
            "waiting migration",
            tuple(ids),
            f"The upgrade of {name} waits for the new code on {names(ids)}.",
            f"Finish the deploy on {names(ids)}. Once a majority has the new code, members that are down do not count.",
            transient=True,
        )
    for name, ids in outdated.items():
        yield Finding(
            "outdated code",
            tuple(ids),
            f"The code on {names(ids)} is older than the data of {name}, so it cannot use that object.",
            f"An upgrade cannot be rolled back. Deploy the new code on {names(ids)}.",
        )


def commands(cluster: Cluster) -> Iterator[Finding]:
    """Report the latest bug, abort and slow call of each command."""
    # Each member counts the calls that it ran as leader, so a former leader has incidents too.
    # The keys of both dicts are (command, kind of incident).
    latest: dict[tuple[str, str], Finding] = {}
    ages: dict[tuple[str, str], float] = {}
    for peer_id, objects in cluster.objects.items():
        for incident in objects.incidents:
            key = (incident.command, incident.kind)
            age = incident.age_seconds
            # An incident must be within the window, and newer than the incident that it replaces.
            age_limit = ages.get(key, _INCIDENT_WINDOW_S)
            if age < age_limit:
                finding = _incident(cluster, peer_id, incident)
                if finding is not None:
                    latest[key] = finding
                    ages[key] = age
    for key in sorted(latest):
        yield latest[key]


def _incident(cluster: Cluster, peer_id: str, incident: Incident) -> Finding | None:
    """Return the finding for an incident, or None if the incident is not worth reporting."""
    objects = cluster.objects[peer_id]
    name = incident.command
    kind = incident.kind
    detail = incident.detail
    counters = objects.commands.get(name) or Calls.read({})
    count = {"bugs": counters.bugs, "aborted": counters.aborted, "slow": counters.slow}.get(kind, 0)
    calls = counters.calls
    frequency = f"in {count:,} of {calls:,} calls on {peer_id}, last {incident.age_seconds:.0f} s ago"
    if kind == "bugs":
        remedy = (
            f"Fix the code or its caller. The caller got the full error, and the log of {peer_id} has the first one."
        )
        message = f"{name} hit a bug {frequency}{cluster.quote(detail)}."
        return Finding("failing command", (peer_id,), message, remedy)
    if kind == "aborted":
        remedy = f"The log of {peer_id} shows where it was. Remove the I/O or the endless loop, or split the work."
        message = f"{name} exceeded its time limit of {detail} {frequency}."
        return Finding("aborted command", (peer_id,), message, remedy)
    cause = objects.slow_commands.get(name)
    if cause is not None:
        remedy = sentence(cause)
    elif count < _SLOW_CALLS_MIN or 2 * count <= calls:
        return None  # A busy host makes any call slow now and then.
    else:
        remedy = "Move I/O and long computations out of it."
    message = f"{name} was slow {frequency} ({detail}), and delays other calls."
    return Finding("slow command", (peer_id,), message, remedy)


def timers(cluster: Cluster) -> Iterator[Finding]:
    """Report one example for each command whose timers wait, are retried or have failed."""
    if (objects := cluster.leader_objects) is None:
        return
    # The list is reversed so that the first timer of each state and command overwrites the later ones.
    examples = {(timer.state, timer.command): timer for timer in reversed(objects.timer_errors)}
    counts = {"retrying": objects.retrying_timers, "waiting": objects.waiting_timers, "failed": objects.failed_timers}
    for (state, name), timer in sorted(examples.items()):
        error = cluster.quote(timer.error)
        total = f"{state.capitalize()} timers in total: {counts.get(state, 0):,}"
        if timer.waits_for_space:
            message = f"A timer for {name} waits, because {NO_SPACE}. {total}."
            remedy = "It runs as soon as there is space."
        elif state == "waiting":
            message = f"A timer for {name} waits, because the code of the leader cannot run it{error}. {total}."
            remedy = (
                f"Deploy code in which {name} exists, accepts the stored arguments, and can decode its data. Or "
                "discard the timer with zmqraft timers cancel."
            )
        elif state == "retrying":
            message = f"A timer for {name} has failed in attempt {timer.attempts:,}{error}. {total}."
            remedy = f"Deploy code in which {name} returns. A timer is retried for about three minutes."
        else:
            evicted = f", and {objects.evicted_timers:,} were evicted" if objects.evicted_timers else ""
            message = f"A timer for {name} has failed, and is no longer retried{error}. {total}{evicted}."
            remedy = (
                "Run zmqraft timers list. Fix the cause and use zmqraft timers retry, or use zmqraft timers cancel."
            )
        yield Finding(f"{state} timer", (), message, remedy)


def _usage(size: int, quota: int) -> float:
    """Return the used fraction of a quota, or 0 if the quota is unknown."""
    return size / quota if quota else 0.0


def quotas(cluster: Cluster) -> Iterator[Finding]:
    """Report quotas that are nearly used up."""
    if (objects := cluster.leader_objects) is None:
        return
    state_usage = _usage(objects.size, objects.size_max)
    if state_usage > _QUOTA_USAGE_MAX:
        yield Finding(
            "state quota",
            (),
            f"The state uses {state_usage:.0%} of its quota of {objects.size_max:,} bytes. New jobs are refused "
            f"from 90%, and any growth from 100%. The largest parts are {objects.largest}.",
            "If the hosts have the memory, raise ObjectLimits.state_size (objectLimits.stateSize) on all members. Or "
            "inspect the data with zmqraft state, and delete some: with the application's commands, zmqraft jobs "
            "cancel, or for a part named PATH._items, zmqraft kv delete --object PATH --prefix KEY.",
            blocks_writes=state_usage >= 1,
        )
    key_usage = _usage(objects.idempotency_size, objects.idempotency_size_max)
    window = objects.idempotency_window_seconds
    window_min = objects.idempotency_window_min_seconds
    # A full quota is normal, as long as there are old keys to evict.
    if key_usage > _QUOTA_USAGE_MAX and window < 2 * window_min:
        yield Finding(
            "idempotency quota",
            (),
            f"Idempotency keys use {key_usage:.0%} of their quota, and are kept for {window:,.0f} s. Once the keys of "
            f"the guaranteed {window_min:,.0f} s fill it, calls with a new key are refused.",
            "Raise ObjectLimits.idempotency_size or lower idempotency_ttl_min on all members, or return smaller "
            "results.",
        )


def describe_key_window(cluster: Cluster) -> str | None:
    """Return for how long idempotency keys are kept, if their quota is nearly full."""
    objects = cluster.leader_objects
    if objects is None or _usage(objects.idempotency_size, objects.idempotency_size_max) <= _QUOTA_USAGE_MAX:
        return None
    window = objects.idempotency_window_seconds
    return f"kept for {window:,.0f} s (guaranteed: {objects.idempotency_window_min_seconds:,.0f} s)"


def _job_queues(cluster: Cluster) -> dict[str, Jobs]:
    """Return the leader's status of each job queue, by path. The result is empty if there is no leader."""
    return {} if cluster.leader_objects is None else cluster.leader_objects.jobs


def describe_queues(cluster: Cluster, known_paths: Iterable[str] = ()) -> dict[str, str]:
    """Return a text with the numbers of jobs in each job queue, by the path of the queue.

    Only the leader's numbers are current. Without them, list ``known_paths`` and the queues that other peers have.
    """
    if cluster.leader_objects is None:
        paths = set(known_paths)
        for peer in cluster.zmqraft_copies.values():
            if peer.report.objects is not None:
                paths.update(peer.report.objects.jobs)
        return dict.fromkeys(sorted(paths), "the counts are unknown, because no leader has responded")
    descriptions = {}
    for path, queue in _job_queues(cluster).items():
        ages = {"ready": queue.oldest_ready_seconds, "running": queue.oldest_running_seconds}
        parts = []
        for state, count in queue.counts.items():
            if not count:
                continue
            part = f"{count:,} {state}"
            if state in ages:
                part += f" (the oldest for {ages[state]:,.0f} s)"
            parts.append(part)
        descriptions[path] = ", ".join(parts) or "none"
    return descriptions


def jobs(cluster: Cluster) -> Iterator[Finding]:
    """Report jobs that are stuck, wait too long for a worker, or need an operator."""
    for path, queue in _job_queues(cluster).items():
        counts = Counter(queue.counts)
        listing = f"zmqraft jobs list {cluster.option} --queue {path} --state"
        if (age := queue.oldest_without_timeout_seconds) > _JOB_AGE_MAX_S:
            yield Finding(
                "long job",
                (),
                f"A job of {path} has been running for {age:,.0f} s, and has no timeout.",
                f"If it is stuck, restart its worker, or use zmqraft jobs cancel --force. See: {listing} running",
            )
        if (age := queue.oldest_ready_seconds) > _JOB_AGE_MAX_S:
            yield Finding(
                "job backlog",
                (),
                f"{path} has {counts['ready']:,} ready job(s), and the oldest has waited {age:,.0f} s for a worker.",
                "Start more workers, or restart those that are stuck. A job's timeout does not free its worker.",
            )
        if counts["dead"]:
            yield Finding(
                "dead letters",
                (),
                f"{path} has {counts['dead']:,} dead letter(s): jobs that have failed in all their attempts.",
                f"Fix the cause and use zmqraft jobs retry, or use zmqraft jobs cancel. See: {listing} dead",
            )
        if counts["undecodable"]:
            yield Finding(
                "undecodable jobs",
                (),
                f"{path} has set aside {counts['undecodable']:,} job(s) that a worker could not decode.",
                f"Deploy the classes of the payloads to all workers and members. See: {listing} undecodable",
            )


def orphans(cluster: Cluster) -> Iterator[Finding]:
    """Report the objects that no code has, and the classes and enum members whose absence makes values unreadable."""
    for orphan in _common_orphans(cluster):
        if orphan.startswith(UNREADABLE_KINDS):
            yield Finding(
                "orphaned data",
                (),
                f"No member's code has the stored {orphan}, so the values that use it cannot be read, unless it is "
                "only in fields that the code lacks.",
                "Run zmqraft check. If that reports no error, leave the data for the newer code. Otherwise, deploy "
                "code that defines it, or replace the values that it names, and restart a member to search again.",
            )
        elif orphan.startswith("object "):
            yield Finding(
                "orphaned data",
                (),
                f"No member's code has the stored {orphan}. Its data is kept, but unused.",
                "After a rollback, leave it for the newer code. Otherwise, take a backup, and delete it with "
                "peer.drop(name).",
            )


def describe_unused(cluster: Cluster) -> str | None:
    """Return a note about the stored attributes and fields that no code has, which are normal after a rollback."""
    unused = [orphan for orphan in _common_orphans(cluster) if orphan.startswith(("attribute ", "field "))]
    if not unused:
        return None
    return f"Note: no member's code has the stored {names(unused)}. That data is kept, but unused."


def _common_orphans(cluster: Cluster) -> list[str]:
    """Return what the code of every member lacks. During a deploy, only some members lack what others have added."""
    if not cluster.objects or cluster.objects.keys() != cluster.members.keys():
        return []
    orphans_by_member = [set(objects.orphans) for objects in cluster.objects.values()]
    return sorted(set.intersection(*orphans_by_member))


def cluster_time(cluster: Cluster, typical_ahead_s: float) -> Iterator[Finding]:
    """Report a cluster time, which commands see as ``self.now``, that differs from the median clock of the hosts.

    Args:
        cluster: The result of the probe.
        typical_ahead_s: The seconds by which the median clock is ahead of this host's clock.

    Yields:
        At most one finding.
    """
    if cluster.leader is None or cluster.leader_objects is None:
        return
    offset_from_leader = cluster.leader_objects.time_offset_seconds
    if offset_from_leader is None:
        return
    # The leader reports the offset from its own clock. Convert that to an offset from the median clock.
    offset = offset_from_leader + cluster.leader.peer.ahead_s - typical_ahead_s
    if abs(offset) > _TIME_OFFSET_MAX_S:
        if offset > 0:
            direction = "ahead"
            next_step = f"run: zmqraft timers reset-time {cluster.option}"
        else:
            direction = "behind"
            next_step = "the cluster time catches up within minutes, and the timers that are due by then fire."
        yield Finding(
            "cluster time",
            (),
            f"The cluster time (self.now) is {timedelta(seconds=round(abs(offset)))} {direction}.",
            f"Check the clocks of the members and of this host. Once they are right, {next_step}",
            transient=True,
        )
