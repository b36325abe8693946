"""Mutants of replicated objects. `docs/faults.md` has no rows for them."""

from __future__ import annotations

from support.mutant import Mutant, RareMutant, changed
from zmqraft.replicated.locks import Lease
from zmqraft.replicated.replica import Replica, _Agreement
from zmqraft.server.runtime.local_updates import LocalUpdates

_REPLICA = "unit/replicated/test_replica.py"

OBJECTS = (
    Mutant(
        "a refresh does not wait until the entries are applied",
        "",
        changed(LocalUpdates, "_on_read_index", "self.wait_applied(read_future.result())", "self.wait_applied(0)"),
        "integration/server/test_local_updates.py::test_read_waits_for_missing_entries",
    ),
    # This and the next two need nearly all applications to be upgraded or restarted at the right moments.
    RareMutant(
        "a new command counts before all members know it",
        "",
        changed(_Agreement, "update", "[*self.members.values()]", "[*self.members.values()][:1]"),
        f"{_REPLICA}::test_a_rolling_upgrade",
    ),
    RareMutant(
        "a restart from a snapshot forgets what the members know",
        "",
        changed(_Agreement, "update", "self.commands, self.types = {}, {}", "pass"),
        f"{_REPLICA}::test_members_without_programs_know_nothing",
    ),
    RareMutant(
        "a state that differs from that of the majority stays",
        "",
        changed(Replica, "_report", "if index != self.digests[0] or", "if True or"),
        f"{_REPLICA}::test_a_replica_that_differs_from_the_majority_finds_out",
    ),
    Mutant(
        "a lock holder ignores the expiry of its lease",
        "",
        changed(Lease, "is_held", "self._now() < self.ends_at", "True"),
        "unit/replicated/test_locks.py::test_the_holder_notices_the_end_of_its_lease",
    ),
)
