"""The workload of a plain log, whose peers have no state machine."""

from __future__ import annotations

from typing import Any

from simulator.calls import CallingClient
from simulator.clients import SimulatedClient

#: The choices for retention.
RETENTIONS: tuple[dict[str, Any], ...] = (
    {},
    {"discard": True, "keep_bytes": 500},
    {"discard": True, "keep_bytes": 3000},
)
#: The probability that a call starts a producer, which sends many updates.
_PRODUCER_PROBABILITY = 0.3


class ProducingClient(CallingClient):
    """A client whose only calls are those of producers, because a plain log has no results and no queries."""

    def _request(self) -> None:
        if self._random.random() < self._calls * _PRODUCER_PROBABILITY and self._call_count < self._in_flight:
            self._random_producer()
        else:
            SimulatedClient._request(self)
