"""The simulator notices if a wiped peer does not get all request ids back."""

from __future__ import annotations

import pytest

from simulator.fault_plan import Fault
from simulator.run import Workload, run_seed
from support.mutants.patches import Patch, changed
from zmqraft.protocol.snapshot_requests import RequestIdPages
from zmqraft.server.engine.clients.requests import ClientRequests

SEEDS = range(10)
FAULTS = [Fault("compaction", 2.0, 0.0, 1.0, 1), Fault("disk wipe", 2.5, 0.1, 0.5, 1)]
SMALL_PAGES = Workload(thresholds={("server.engine.clients.requests", "_SENT_IDS_SIZE_MAX"): 60})


@pytest.mark.quick("a cutoff replaces the ids")
@pytest.mark.parametrize(
    ("violation", "defect"),
    [
        (
            "young id",
            changed(
                ClientRequests,
                "_snapshot_requests",
                "log.requests_expired_until, page",
                "log.request_index.newest_seconds or 0, b''",
            ),
        ),
        ("forgotten id", changed(RequestIdPages, "add", "if is_complete else None", "")),
    ],
    ids=["a cutoff replaces the ids", "only the first page is fetched"],
)
def test_finds_missing_request_ids(violation: str, defect: Patch) -> None:
    with defect():
        results = (run_seed(seed, FAULTS, workload=SMALL_PAGES) for seed in SEEDS)
        found = next((result for result in results if result.violation == violation), None)
    assert found is not None
    assert run_seed(found.seed, FAULTS, workload=SMALL_PAGES).violation is None
