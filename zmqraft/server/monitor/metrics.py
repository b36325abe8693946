"""Prometheus metrics, derived from the status of a peer. See docs/monitoring.md, "Metrics"."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from zmqraft.constants import VERSION
from zmqraft.errors import ZmqRaftError
from zmqraft.server.engine.status import ENTRIES, SECONDS
from zmqraft.server.monitor.source import Monitored, PeerHealth, source_of
from zmqraft.utils.monitor import STATUS_ERRORS

__all__ = ["PeerCollector"]

#: A context manager that skips a metric if its status field is missing, is null, or has an unexpected type.
_if_present: Final = suppress(*STATUS_ERRORS)

# In the following tables, each row has the name of a metric, its help text, and the status field with its value.
_GAUGES: Final = (
    ("term", "Current Raft term.", "currentTerm"),
    ("commit_index", "Index of the last entry known to be committed.", "commitIndex"),
    ("applied_index", "Index of the last entry applied to the state machine.", "lastApplied"),
    ("first_index", "Index of the oldest entry that is still readable.", "firstIndex"),
    ("last_index", "Index of the last log entry.", "lastIndex"),
    ("contact_age_seconds", "Time since the last contact with a quorum (leader) or the leader.", "contactSeconds"),
    ("updates_pending", "Number of updates awaiting a response from this leader.", "updatesPending"),
    ("request_ids", "Number of request ids retained for deduplication.", "requestIds"),
    ("log_bytes", "Total size of the log entries that are still readable.", "logSize"),
    ("compaction_failing", "Whether log compaction keeps failing, or can never run.", "compactionFailing"),
    ("disk_free_bytes", "Free space on the fullest disk that the peer writes to.", "diskFree"),
    ("log_disk_free_bytes", "Free space on the disk that holds the log.", "logDiskFree"),
    ("last_scrub_timestamp_seconds", "Unix time at which the last scrub finished.", "scrubbedAt"),
    ("damaged_files", "Number of files in which a scrub has found damage.", "damagedFiles"),
)
_COUNTERS: Final = (
    ("leader_changes", "Number of leader changes seen.", "leaderChanges"),
    ("failovers", "Number of unplanned leader changes seen.", "failovers"),
    ("elections", "Number of elections started.", "elections"),
    ("reads", "Number of linearizable reads served as leader.", "reads"),
    ("results_compared", "Number of followers' results compared as leader.", "resultsCompared"),
    ("result_mismatches", "Number of ranges of results that differed from another member's.", "resultMismatches"),
    ("log_records_dropped", "Number of log records dropped because a log handler was blocked.", "logRecordsDropped"),
)
_COUNTERS_BY_REASON: Final = (
    ("updates_refused", "Number of refused updates. Clients retry most of them on another peer.", "updatesRefused"),
    ("messages_dropped", "Number of dropped messages, and of connections closed by a limit.", "dropped"),
)
#: These rows end with the upper bounds of the buckets.
_HISTOGRAMS: Final = (
    ("sync_seconds", "Latency of writing and syncing new entries.", "syncSeconds", SECONDS),
    ("commit_seconds", "Latency from proposal to commit of a batch, on the leader.", "commitSeconds", SECONDS),
    ("apply_seconds", "Latency of applying a batch to the state machine.", "applySeconds", SECONDS),
    ("batch_entries", "Number of updates per proposed batch.", "batchEntries", ENTRIES),
)
_FOLLOWER_GAUGES: Final = (
    ("follower_match_index", "Index of the last entry known to be durable on the follower.", "matchIndex"),
    ("follower_contact_age_seconds", "Time since the follower's last response.", "contactSeconds"),
    ("follower_round_trip_seconds", "Recent round-trip time, including the follower's sync.", "roundTripSeconds"),
)
_READ_REPLICA_GAUGES: Final = (
    ("read_replica_lag_entries", "Number of committed entries that the read replica has not applied.", "lagEntries"),
    ("read_replica_contact_age_seconds", "Time since a leader last served the read replica.", "lastContactSeconds"),
)
_OBJECT_COUNTERS: Final = (
    ("replica_failures", "Number of times that the replica has failed.", "failures"),
    ("timers_evicted", "Number of failed timers that zmqraft 0.2.0 has deleted.", "evictedTimers"),
)
#: If the status field is a list or a dict, the value of the gauge is its length.
_OBJECT_GAUGES: Final = (
    ("revision", "Revision of the last transaction applied.", "revision"),
    ("objects_bytes", "Size of the stored objects.", "size"),
    ("objects_limit_bytes", "Quota for the stored objects.", "sizeMax"),
    ("objects_outdated", "Number of objects whose data is newer than this code.", "outdated"),
    ("orphans", "Number of stored objects, attributes, classes and fields that this code lacks.", "orphans"),
    ("migrations_failed", "Number of objects whose migration has failed on this leader.", "failedMigrations"),
    ("migrations_waiting", "Number of objects whose upgrade waits for other members.", "waitingMigrations"),
    ("timers", "Number of pending timers.", "timers"),
    ("timers_retrying", "Number of timers whose last attempt failed, and that will be retried.", "retryingTimers"),
    ("timers_waiting", "Number of due timers that wait for other code or for space.", "waitingTimers"),
    ("timers_failed", "Number of timers that have failed, and are no longer retried.", "failedTimers"),
    ("leases", "Number of leases.", "leases"),
    ("sessions", "Number of client sessions.", "sessions"),
    ("idempotency_bytes", "Size of the stored idempotency keys and their results.", "idempotencySize"),
    ("idempotency_limit_bytes", "Quota for idempotency keys and their results.", "idempotencySizeMax"),
    ("idempotency_window_seconds", "Time for which idempotency keys are kept.", "idempotencyWindowSeconds"),
    ("idempotency_window_min_seconds", "The guaranteed minimum of that time.", "idempotencyWindowMinSeconds"),
    ("abandoned_threads", "Number of threads that still run an aborted command or query.", "abandonedThreads"),
)
_TABLE_GAUGES: Final = (
    ("table_items", "Number of items in a table or queue.", "items"),
    ("table_bytes", "Encoded size of the keys and values in a table or queue.", "size"),
)
_QUEUE_GAUGES: Final = (
    ("jobs_oldest_ready_seconds", "Time for which the oldest ready job has waited.", "oldestReadySeconds"),
    ("jobs_oldest_running_seconds", "Duration of the oldest attempt that is running.", "oldestRunningSeconds"),
)
_COMMAND_COUNTERS: Final = (
    ("command_seconds", "Time spent in commands and queries as leader.", "seconds"),
    ("slow_commands", "Number of slow commands and queries run as leader.", "slow"),
)


class PeerCollector(Collector):
    """A Prometheus collector for the metrics of a peer.

    Use it if the application already exports metrics::

        REGISTRY.register(PeerCollector(peer))

    Args:
        peer: A blocking or asyncio ``Peer``, ``Observer`` or ``ZmqRaft``. It need not be running yet.
    """

    def __init__(self, peer: Monitored | PeerHealth) -> None:
        self._source = peer if isinstance(peer, PeerHealth) else source_of(peer)

    def describe(self) -> list[Metric]:
        """Return no metrics, so that registration does not trigger a collection."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Collect the metrics. Blocks for up to a second.

        Yields:
            The metric families, labeled with the peer's ID. If the peer does not respond, only ``zmqraft_up``, with
            the value 0.
        """
        try:
            status = self._source.status()
        except ZmqRaftError:
            status = None
        families = _Families(self._source.peer_id if status is None else str(status["id"]))
        yield families.gauge("up", "Whether the peer is responsive.", status is not None)
        if status is not None:
            yield from families.from_status(status)


class _Families:
    """Builds metric families with the ``peer`` label."""

    def __init__(self, peer_id: str) -> None:
        self._peer_id = peer_id

    def from_status(self, status: Mapping[str, Any]) -> Iterator[Metric]:
        """Yield the metrics for a status, skipping those whose fields the status lacks.

        Any field can be missing: a standby worker reports the status of a peer in another process, which may run
        another version of zmqraft.
        """
        # By the convention of Prometheus, an info metric has the value 1, and its data is in the labels.
        yield self._family(GaugeMetricFamily, "info", "The zmqraft version.", {(VERSION,): 1}, "version")
        with _if_present:
            yield self.gauge("has_leader", "Whether a leader is known.", status["leaderId"] is not None)
        with _if_present:
            yield self.gauge("is_leader", "Whether this peer is the leader.", status["state"] == "Leader")
        for name, text, key in _GAUGES:
            with _if_present:
                yield self.gauge(name, text, status[key])
        with _if_present:
            snapshot = status["snapshot"]
            yield self.gauge("snapshot_index", "Index of the last entry in the snapshot.", snapshot["logIndex"])
            yield self.gauge("snapshot_bytes", "Size of the snapshot.", snapshot["dataSize"])
        with _if_present:
            yield self.gauge("members", "Number of members in this peer's configuration.", len(status["peers"]))
        with _if_present:
            text = "Number of members whose results have differed from this peer's, until the alarm is cleared."
            yield self.gauge("diverged_members", text, len(status["diverged"]))
        for name, text, key in _COUNTERS:
            with _if_present:
                yield self._counter(name, text, status[key])
        for name, text, key in _COUNTERS_BY_REASON:
            with _if_present:
                samples = {(reason,): count for reason, count in status[key].items()}
                yield self._family(CounterMetricFamily, name, text, samples, "reason")
        for name, text, key, bounds in _HISTOGRAMS:
            with _if_present:
                histogram = HistogramMetricFamily(f"zmqraft_{name}", text, labels=["peer"])
                # The status has a separate count for each bucket, but Prometheus expects cumulative counts.
                counts = accumulate(map(float, status[key]["counts"]))
                upper_bounds = [*map(str, bounds), "+Inf"]
                buckets = list(zip(upper_bounds, counts, strict=True))
                histogram.add_metric([self._peer_id], buckets, float(status[key]["sum"]))
                yield histogram
        for name, text, key in _FOLLOWER_GAUGES:
            with _if_present:
                followers = status.get("followers", {}).items()
                samples = {(peer_id,): values[key] for peer_id, values in followers if values[key] is not None}
                yield self._family(GaugeMetricFamily, name, text, samples, "follower")
        with _if_present:
            text = "Whether the read replica follows its cluster."
            yield self.gauge("read_replica_following", text, status["replica"]["problem"] is None)
        for name, text, key in _READ_REPLICA_GAUGES:
            with _if_present:
                yield self.gauge(name, text, status["replica"][key])
        if (objects := status.get("objects")) is not None:
            yield from self._from_objects(objects)

    def _from_objects(self, objects: Mapping[str, Any]) -> Iterator[Metric]:
        with _if_present:
            text = "Whether the replica of the objects is healthy."
            yield self.gauge("replica_healthy", text, objects["failure"] is None)
        for name, text, key in _OBJECT_COUNTERS:
            with _if_present:
                yield self._counter(name, text, objects[key])
        for name, text, key in _OBJECT_GAUGES:
            with _if_present:
                value = objects[key]
                yield self.gauge(name, text, len(value) if isinstance(value, list | dict) else value)
        for name, text, key in _TABLE_GAUGES:
            with _if_present:
                sizes = {(path,): table[key] for path, table in objects["tables"].items()}
                yield self._family(GaugeMetricFamily, name, text, sizes, "table")
        with _if_present:
            jobs = {}
            for path, queue in objects["jobs"].items():
                for state, count in queue["counts"].items():
                    jobs[path, state] = count
            yield self._family(GaugeMetricFamily, "jobs", "Number of jobs.", jobs, "queue", "state")
        for name, text, key in _QUEUE_GAUGES:
            with _if_present:
                ages = {(path,): queue[key] for path, queue in objects["jobs"].items()}
                yield self._family(GaugeMetricFamily, name, text, ages, "queue")
        with _if_present:
            # Each call must have exactly one outcome, but ``calls`` includes all others, and ``failed`` the bugs.
            samples: dict[tuple[str, str], int] = {}
            for command, counts in objects["commands"].items():
                samples[command, "result"] = counts["calls"] - counts["failed"] - counts["aborted"]
                samples[command, "exception"] = counts["failed"] - counts["bugs"]
                samples[command, "bug"] = counts["bugs"]
                samples[command, "aborted"] = counts["aborted"]
            text = "Number of commands and queries run as leader."
            yield self._family(CounterMetricFamily, "commands", text, samples, "command", "outcome")
        for name, text, key in _COMMAND_COUNTERS:
            with _if_present:
                totals = {(command,): counts[key] for command, counts in objects["commands"].items()}
                yield self._family(CounterMetricFamily, name, text, totals, "command")

    def gauge(self, name: str, text: str, value: float) -> Metric:
        """Return a gauge with a single sample, which has no label besides ``peer``."""
        return self._family(GaugeMetricFamily, name, text, {(): value})

    def _counter(self, name: str, text: str, value: float) -> Metric:
        """Return a counter with a single sample, which has no label besides ``peer``."""
        return self._family(CounterMetricFamily, name, text, {(): value})

    def _family(
        self,
        kind: type[GaugeMetricFamily | CounterMetricFamily],
        name: str,
        text: str,
        samples: Mapping[Any, float],
        *labels: str,
    ) -> Metric:
        """Return a metric family. The keys of ``samples`` are tuples with the values of ``labels``."""
        family = kind(f"zmqraft_{name}", text, labels=["peer", *labels])
        for label_values, value in samples.items():
            family.add_metric([self._peer_id, *label_values], float(value))
        return family
