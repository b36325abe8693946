"""Translates the status of a peer into metrics for Prometheus. docs/monitoring.md, "Metrics", lists them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

import zmqraft
from zmqraft.errors import ZmqRaftError
from zmqraft.monitor.source import AnyPeer, Source
from zmqraft.server.engine.status import ENTRIES, SECONDS

__all__ = ["PeerCollector"]

#: Name, description, and where the value is in the status.
_GAUGES: Final = (
    ("term", "The current term.", "currentTerm"),
    ("commit_index", "The last entry that the peer knows to be committed.", "commitIndex"),
    ("applied_index", "The last entry that the state machine has applied.", "lastApplied"),
    ("last_index", "The last entry in the log.", "lastIndex"),
    ("contact_age_seconds", "Time since a leader heard a majority, or a follower its leader.", "contactSeconds"),
    ("updates_pending", "Updates whose clients wait for this leader.", "updatesPending"),
    ("request_ids", "Request ids that are remembered, to apply repeated updates only once.", "requestIds"),
    ("log_bytes", "The size of the entries in the log.", "logSize"),
    ("disk_free_bytes", "Free room on the disk with the log.", "diskFree"),
)
_COUNTERS: Final = (
    ("leader_changes", "How often the peer has heard of a new leader.", "leaderChanges"),
    ("elections", "How often the peer has asked for votes.", "elections"),
    ("reads", "Linearizable reads that this leader has confirmed.", "reads"),
)
_COUNTERS_BY_REASON: Final = (
    ("updates_refused", "Updates that the peer has refused. Clients repeat most of them elsewhere.", "updatesRefused"),
    ("messages_dropped", "Messages that the peer has ignored.", "dropped"),
)
_HISTOGRAMS: Final = (
    ("sync_seconds", "Time to write new entries to the disk and sync them.", "syncSeconds", SECONDS),
    ("commit_seconds", "Time from a leader's proposal of a batch until it is committed.", "commitSeconds", SECONDS),
    ("apply_seconds", "Time that the state machine takes for a batch.", "applySeconds", SECONDS),
    ("batch_entries", "Updates in each batch that a leader proposes.", "batchEntries", ENTRIES),
)
_FOLLOWER_GAUGES: Final = (
    ("follower_match_index", "The last entry that the follower is known to have on disk.", "matchIndex"),
    ("follower_contact_age_seconds", "Time since the follower has last answered.", "contactSeconds"),
    ("follower_round_trip_seconds", "Duration of a recent answer, including the follower's sync.", "roundTripSeconds"),
)


class PeerCollector(Collector):
    """Adds the metrics of a peer to those of a program: ``REGISTRY.register(PeerCollector(peer))``."""

    def __init__(self, peer: AnyPeer | Source) -> None:
        self._source = peer if isinstance(peer, Source) else Source(lambda: peer)

    def describe(self) -> list[Metric]:
        """Return nothing, so that registration does not collect anything."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics. While the peer does not answer, the only one is ``zmqraft_up``, which is 0."""
        try:
            status = self._source.status()
        except ZmqRaftError:
            family = GaugeMetricFamily("zmqraft_up", "Whether the peer answers.", labels=["peer"])
            family.add_metric([self._source.peer_id], 0)
            yield family
        else:
            yield from _Families(status).all()


class _Families:
    def __init__(self, status: Mapping[str, Any]) -> None:
        self._status = status
        self._peer = str(status["id"])

    def all(self) -> Iterator[Metric]:
        status = self._status
        yield self._gauge("up", "Whether the peer answers.", 1)
        info = GaugeMetricFamily("zmqraft_info", "The version of zmqraft.", labels=["peer", "version"])
        info.add_metric([self._peer, zmqraft.__version__], 1)
        yield info
        yield self._gauge("has_leader", "Whether the peer knows a leader.", status["leaderId"] is not None)
        yield self._gauge("is_leader", "Whether the peer leads.", status["state"] == "Leader")
        for name, text, key in _GAUGES:
            if (value := status.get(key)) is not None:
                yield self._gauge(name, text, value)
        if (snapshot := status.get("snapshot")) is not None:
            yield self._gauge("snapshot_index", "The last entry in the snapshot.", snapshot["logIndex"])
            yield self._gauge("snapshot_bytes", "The size of the snapshot.", snapshot["dataSize"])
        if (peers := status.get("peers")) is not None:
            yield self._gauge("members", "The members of the cluster, as far as the peer knows.", len(peers))
        for name, text, key in _COUNTERS:
            if key in status:
                yield self._counter(name, text, [], [((), status[key])])
        for name, text, key in _COUNTERS_BY_REASON:
            if key in status:
                yield self._counter(name, text, ["reason"], [((reason,), n) for reason, n in status[key].items()])
        for name, text, key, ends in _HISTOGRAMS:
            if key in status:
                yield self._histogram(name, text, status[key], ends)
        yield from self._followers(status.get("followers", {}))
        if (objects := status.get("objects")) is not None:
            yield from self._objects(objects)

    def _gauge(self, name: str, text: str, value: float) -> Metric:
        family = GaugeMetricFamily(f"zmqraft_{name}", text, labels=["peer"])
        family.add_metric([self._peer], value)
        return family

    def _counter(self, name: str, text: str, labels: Sequence[str], values: Sequence[tuple[Any, float]]) -> Metric:
        family = CounterMetricFamily(f"zmqraft_{name}", text, labels=["peer", *labels])
        for own, value in values:
            family.add_metric([self._peer, *own], value)
        return family

    def _histogram(self, name: str, text: str, value: Mapping[str, Any], ends: Sequence[float]) -> Metric:
        family = HistogramMetricFamily(f"zmqraft_{name}", text, labels=["peer"])
        buckets = zip([*map(str, ends), "+Inf"], accumulate(value["counts"]), strict=True)
        family.add_metric([self._peer], [*buckets], value["sum"])
        return family

    def _followers(self, followers: Mapping[str, Mapping[str, Any]]) -> Iterator[Metric]:
        for name, text, key in _FOLLOWER_GAUGES:
            family = GaugeMetricFamily(f"zmqraft_{name}", text, labels=["peer", "follower"])
            for follower, values in followers.items():
                if values[key] is not None:
                    family.add_metric([self._peer, follower], values[key])
            yield family

    def _objects(self, objects: Mapping[str, Any]) -> Iterator[Metric]:
        yield self._gauge("objects_usable", "Whether the replicated objects can be used.", objects["failure"] is None)
        text = "How often the replicated objects have become unusable."
        yield self._counter("objects_failures", text, [], [((), objects["failures"])])
        failed = objects["failedCommands"]
        values = []
        for command, count in objects["commands"].items():
            errors = failed.get(command, 0)
            values += [((command, "result"), count - errors), ((command, "exception"), errors)]
        text = "Commands of replicated objects, by name and outcome."
        yield self._counter("commands", text, ["command", "outcome"], values)
