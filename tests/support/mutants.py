"""All mutants (docs/faults.md, "Mutants").

``python tests/support/mutants.py`` searches for the first seed of the simulator, up to 2,000, that finds each of them.
It leaves out those that the simulator cannot find, unless you name them.
"""

from __future__ import annotations

import argparse
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parent.parent))

from support.mutant import Mutant
from support.mutants_of_admission import ADMISSION
from support.mutants_of_objects import OBJECTS
from support.mutants_of_raft import RAFT
from support.mutants_of_server import SERVER
from support.mutants_of_storage import STORAGE
from zmqraft.testing.simulator import RunResult, Workload, run_seed
from zmqraft.testing.simulator.run import OBJECTS as PROGRAMS

MUTANTS = RAFT + SERVER + ADMISSION + STORAGE + OBJECTS
#: Mutants for which the simulator needs more than 20 seeds, and mostly hundreds.
RARELY_FOUND = frozenset(
    {
        "a refusal moves the next index below the match index",
        "a new leader keeps the match indexes of an older term",
        "an append below the snapshot is refused",
        "conflicting entries stay in the log after a snapshot",
        "a follower installs a snapshot below its commit index",
        "members change without a joint configuration",
        "a configuration still counts after its entry was truncated",
        "peers vote only for members that they know",
        "refusing a vote restarts the election timer",
        "a candidate with an older log wins the pre-vote",
        "a peer that is not a member refuses to vote",
        "a sync from an earlier term counts",
        "a leader with a hanging disk does not step down",
        "updates are appended in a later term than they arrived in",
        "a snapshot is installed without its request ids",
        "a forgotten request id is accepted after the clock was set back",
        "a leader accepts any number of uncommitted updates",
        "a configuration is stored before its entry, which must then exist",
        "a deposed leader answers reads",
        "a new leader answers reads before it has committed an entry",
        "a repeated chunk of a snapshot is written twice",
        "a snapshot is assembled from the chunks of two leaders",
        "a snapshot is installed without its configuration",
        "a snapshot contains the newest configuration, not that of its index",
        "a truncation is not synced",
        "an interrupted installation of a snapshot is not finished",
        # A peer has the only copy of its own removal, and a member asks it for its vote.
        "a peer with a newer log does not stand for election itself",
        # A leader joined with a snapshot from another peer, and a member missed membership changes below that snapshot.
        "after a snapshot without a configuration, a peer trusts its old one",
        # A read reaches an isolated leader, and answers to that read arrive after an election.
        "replies to earlier requests confirm a read",
        # Power fails between the installation of a snapshot and the end of the turn, with a change below the snapshot.
        "a restarted peer ignores the configuration in its snapshot",
        # One of five members is unreachable throughout the recovery of another one.
        "admission: the terms of a majority suffice to recover",
        # Between two polls of one founder, the others commit an entry, and one of them loses its disk.
        "admission: one round of reports suffices to bootstrap",
        # Nearly all programs must have been updated, or restarted, at the right moments.
        "a new command counts before all members know it",
        "a restart from a snapshot forgets what the members know",
        "a state that differs from that of the majority stays",
    }
)
#: Mutants that no seed can find, because the simulator does not have what they break, or does not check it.
NOT_SIMULATED = frozenset(
    {
        # These only disturb or delay, no more than faults do.
        "a removed leader steps down before its removal is committed",
        "elections begin without a pre-vote",
        # These do harm only together with another bug. Other checks in the peers prevent it, and a leader announces no
        # commit beyond what a follower has acknowledged.
        "a commit notice commits entries that were not compared",
        "a follower accepts a second leader in one term",
        "writes continue after a failed one",
        # The simulator sends no malformed messages.
        "a malformed message stops the peer",
        # The simulator rolls back no disks and exchanges no state files.
        "a leader keeps sending to a follower that has lost its data",
        "a follower that has lost its data counts for commits",
        "a follower that has lost its data confirms reads",
        "a leader takes a new peer for a removed one with the same id",
        "a stored vote counts in a later term",
        "a stored term below that of the last entry is not raised",
    }
)


def workload_for(mutant: Mutant) -> Workload:
    """Return what the simulator has to run to find a mutant."""
    return PROGRAMS if mutant in OBJECTS else Workload()


def first_seed(mutant: Mutant, seeds_max: int = 2000) -> RunResult | None:
    """Return the first run of the simulator that finds a mutant, or None."""
    with mutant.patch():
        for seed in range(1, seeds_max + 1):
            result = run_seed(seed, workload=workload_for(mutant))
            if result.violation not in (None, "undelivered"):
                return result
    return None


def _search(name: str, seeds_max: int) -> bool:
    began = time.process_time()
    found = first_seed(next(mutant for mutant in MUTANTS if mutant.name == name), seeds_max)
    what = f"not in {seeds_max:,} seeds" if found is None else f"seed {found.seed}, {found.message:.150}"
    print(f"{name}: {what} ({time.process_time() - began:.1f} s)", flush=True)
    return found is not None


def main() -> None:
    parser = argparse.ArgumentParser(description="Look for the first seed that finds each mutant.")
    parser.add_argument(
        "words", nargs="*", metavar="WORD", help="those with one of these in their names; by default all"
    )
    parser.add_argument("--seeds", type=int, default=2000, metavar="N", help="up to this one (default: 2000)")
    parser.add_argument("--jobs", type=int, default=1, metavar="J", help="number of processes (default: 1)")
    options = parser.parse_args()
    names = [mutant.name for mutant in MUTANTS if mutant.name not in NOT_SIMULATED]
    if options.words:
        names = [mutant.name for mutant in MUTANTS if any(word in mutant.name for word in options.words)]
    with ProcessPoolExecutor(options.jobs) as executor:
        found = sum(executor.map(_search, names, [options.seeds] * len(names)))
    print(f"{found} of {len(names)} found in {options.seeds:,} seeds; {len(NOT_SIMULATED)} are not simulated")


if __name__ == "__main__":
    main()
