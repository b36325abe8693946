"""Prometheus metrics, derived from the status of a peer and its declaration in `zmqraft.protocol.status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final, TypeAlias

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from zmqraft.constants import VERSION
from zmqraft.errors import ZmqRaftError
from zmqraft.protocol.status import PeerStatus, fields, read_status
from zmqraft.server.monitor.source import Monitored, PeerHealth, source_of

__all__ = ["PeerCollector"]

#: The metrics that stand for no field of the status.
UP: Final = fields.Metric(fields.GAUGE, "up", "Whether the peer is responsive.")
INFO: Final = fields.Metric(fields.GAUGE, "info", "Always 1. The label has the zmqraft version.", labels=["version"])

#: Values, each after the values of its labels.
_Samples: TypeAlias = Sequence[tuple[tuple[str, ...], Any]]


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
            status = read_status(self._source.status())
        except ZmqRaftError:
            yield _family(UP, UP.description, ["peer"], [((self._source.peer_id,), False)])
            return
        peer = (status.id,)
        yield _family(UP, UP.description, ["peer"], [(peer, True)])
        yield _family(INFO, INFO.description, ["peer"], [(peer, {VERSION: 1})])
        yield from _families(PeerStatus, ["peer"], [(peer, status)])


def _families(kind: type[fields.Record], labels: Sequence[str], records: _Samples) -> Iterator[Metric]:
    """Yield the metrics of some records of one type, and of the records in them.

    Any field can be absent: a standby worker reports the status of a peer in another process, which may run another
    version of zmqraft.
    """
    for name, field in kind.fields.items():
        values = [(key, getattr(record, name)) for key, record in records if name not in record.absent]
        if (metric := field.metric) is not None:
            samples = [(key, sample) for key, value in values if (sample := metric.value(value)) is not None]
            # A metric for each item of a dict exists even while the dict is empty.
            if samples or len(labels) > 1:
                yield _family(metric, metric.description or field.description, labels, samples)
        if field.record_type is None or not values:
            continue
        if field.label:
            items = [((*key, label), item) for key, value in values for label, item in value.items()]
            yield from _families(field.record_type, [*labels, field.label], items)
        elif nested := [(key, value) for key, value in values if isinstance(value, fields.Record)]:
            yield from _families(field.record_type, labels, nested)


def _family(metric: fields.Metric, text: str, labels: Sequence[str], samples: _Samples) -> Metric:
    name = f"zmqraft_{metric.name}"
    if metric.type == fields.HISTOGRAM:
        histogram = HistogramMetricFamily(name, text, labels=labels)
        bounds = [*map(str, metric.bounds), "+Inf"]
        for key, value in samples:
            if len(value.counts) == len(bounds):
                # The status has a separate count for each bucket, but Prometheus expects cumulative counts.
                buckets = zip(bounds, accumulate(map(float, value.counts)), strict=True)
                histogram.add_metric(key, [*buckets], float(value.sum))
        return histogram
    kind = CounterMetricFamily if metric.type == fields.COUNTER else GaugeMetricFamily
    family = kind(name, text, labels=[*labels, *metric.labels])
    for key, value in samples:
        numbers = value if metric.labels else {(): value}
        for own_key, number in numbers.items():
            own_labels = (own_key,) if isinstance(own_key, str) else own_key
            family.add_metric([*key, *own_labels], float(number))
    return family
