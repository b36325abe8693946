"""All mutants (tests/faults.md, "Mutants").

``python tests/support/mutants/catalog.py`` searches for the first simulator seed, up to 2,000, that catches each
mutant. It skips those that the simulator cannot catch, unless they are selected by name.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2]))

from simulator.run import OBJECTS as OBJECTS_WORKLOAD
from simulator.run import RunResult, Workload, run_seed
from support.mutants.admission import ADMISSION
from support.mutants.objects import OBJECTS
from support.mutants.patches import Mutant, UnsimulatedMutant
from support.mutants.raft import RAFT
from support.mutants.server import SERVER
from support.mutants.storage import STORAGE

MUTANTS = RAFT + SERVER + ADMISSION + STORAGE + OBJECTS


def workload_for(mutant: Mutant) -> Workload:
    """Return the simulator workload that exercises a mutant. The commit loop would bypass the mutated code."""
    return replace(OBJECTS_WORKLOAD if mutant in OBJECTS else Workload(), uses_commit_loop=False)


def first_seed(mutant: Mutant, seeds: Iterable[int]) -> RunResult | None:
    """Return the first simulator run that catches a mutant, or None."""
    with mutant.patch():
        for seed in seeds:
            result = run_seed(seed, workload=workload_for(mutant))
            if result.violation not in (None, "undelivered"):
                return result
    return None


def _search(name: str, seeds_max: int) -> bool:
    began = time.process_time()
    found = first_seed(next(mutant for mutant in MUTANTS if mutant.name == name), range(1, seeds_max + 1))
    outcome = f"not in {seeds_max:,} seeds" if found is None else f"seed {found.seed}, {found.message:.150}"
    print(f"{name}: {outcome} ({time.process_time() - began:.1f} s)", flush=True)
    return found is not None


def main() -> None:
    parser = argparse.ArgumentParser(description="Search for the first seed that catches each mutant.")
    parser.add_argument("words", nargs="*", metavar="WORD", help="select mutants by name (default: all)")
    parser.add_argument("--seeds", type=int, default=2000, metavar="N", help="highest seed to try (default: 2000)")
    parser.add_argument("--jobs", type=int, default=1, metavar="J", help="number of processes (default: 1)")
    options = parser.parse_args()
    names = [mutant.name for mutant in MUTANTS if not isinstance(mutant, UnsimulatedMutant)]
    if options.words:
        names = [mutant.name for mutant in MUTANTS if any(word in mutant.name for word in options.words)]
    with ProcessPoolExecutor(options.jobs) as executor:
        found = sum(executor.map(_search, names, [options.seeds] * len(names)))
    print(f"{found} of {len(names)} found in {options.seeds:,} seeds")


if __name__ == "__main__":
    main()
