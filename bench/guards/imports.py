"""Guards the rate of a producer whose state machine has a high cost per batch, like a bulk request to a database."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from zmqraft import StateMachineBase
from zmqraft.protocol import EntryBatch
from zmqraft.testing import LocalCluster

_UPDATE_COUNT: Final = 4000
#: Longer than a client waits for a reply.
_BATCH_S: Final = 0.8
_BATCH_COUNT_MAX: Final = 5


class _SlowIndex(StateMachineBase):
    def __init__(self) -> None:
        self.batch_count = 0

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        self.batch_count += 1
        # Once the guard has failed, the import need not take minutes.
        if self.batch_count <= _BATCH_COUNT_MAX:
            time.sleep(_BATCH_S)


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return (name, upper limit, measured) for each guard. Unlike a duration, the count hardly depends on the load."""
    with LocalCluster(_SlowIndex, size=1) as cluster:
        (index,) = cluster.machines.values()
        index.batch_count = 0
        with cluster.producer() as producer:
            for _ in range(_UPDATE_COUNT):
                producer.send(b"event")
        return [(f"slow batches per import of {_UPDATE_COUNT:,} updates", _BATCH_COUNT_MAX, index.batch_count)]
