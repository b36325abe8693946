"""Mutants of the compiled commit loop.

`build` compiles one copy of the module that contains all of them, each behind a switch. Run this module with the path
of that copy to search for the first seed that catches each mutant: with a violation, or with a trace that differs from
that of the engine alone.
"""

from __future__ import annotations

import functools
import importlib.util
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any, NamedTuple

from simulator.run import Workload, run_seed
from support.mutants.patches import TESTS, MutantError

_MODULE = "zmqraft._speedups.commit_loop"
_SOURCES = TESTS.parent / "_speedups"
_SEEDS = range(1, 41)
_SWITCH = """
cdef int selected_mutant = 0

def select_mutant(int number):
    global selected_mutant
    selected_mutant = number
"""


class LoopMutant(NamedTuple):
    """Replaces ``old`` with ``new``, in which ``MUTATED`` stands for whether this mutant is selected."""

    name: str
    old: str
    new: str
    has_applications: bool = False


MUTANTS = (
    LoopMutant(
        "a follower acknowledges entries without a sync",
        "self._io.sync()",
        "if self._is_leader or not MUTATED: self._io.sync()",
    ),
    LoopMutant(
        "an entry is committed without a majority",
        "matches[position] = self._followers[position].match",
        "matches[position] = self._synced_index if MUTATED else self._followers[position].match",
    ),
    LoopMutant(
        "the previous index of an append is not checked",
        "decode(frames[PREV_INDEX]) != self._last_index",
        "(decode(frames[PREV_INDEX]) != self._last_index and not MUTATED)",
    ),
    LoopMutant(
        "a reply is released before the commit",
        "release_command(self.commit_index,",
        "release_command(INTEGER_MAX if MUTATED else self.commit_index,",
        has_applications=True,
    ),
    LoopMutant(
        "a read is released without a quorum",
        "release_reads(self._confirmed_read(),",
        "release_reads(INTEGER_MAX if MUTATED else self._confirmed_read(),",
        has_applications=True,
    ),
    LoopMutant(
        "an acknowledgment of an earlier append confirms a read",
        "self._newest_read += self._has_sent_append",
        "self._newest_read += self._has_sent_append and not MUTATED",
        has_applications=True,
    ),
    LoopMutant("a checksum covers the wrong end offset", "end += entry.size", "end += entry.size + MUTATED"),
)


def build(directory: Path) -> Path:
    """Compile the module with all mutants, and return its path."""
    text = (_SOURCES / "commit_loop.pyx").read_text(encoding="utf-8")
    for number, mutant in enumerate(MUTANTS, 1):
        if text.count(mutant.old) != 1:
            raise MutantError(f"commit_loop.pyx contains {mutant.old!r} {text.count(mutant.old)} times")
        text = text.replace(mutant.old, mutant.new.replace("MUTATED", f"(selected_mutant == {number})"))
    source, generated, library = (directory / f"commit_loop.{suffix}" for suffix in ("pyx", "c", "so"))
    source.write_text(text + _SWITCH, encoding="utf-8")
    cython = [sys.executable, "-m", "cython", "-X", "freethreading_compatible=True", "--module-name", _MODULE]
    include = str(_SOURCES / "include")
    subprocess.run([*cython, "-I", include, str(source), "-o", str(generated)], check=True)
    gcc = ["gcc", "-shared", "-fPIC", "-O0", "-fwrapv", "-I", sysconfig.get_paths()["include"], "-I", include]
    if sys.platform == "darwin":
        gcc += ["-undefined", "dynamic_lookup"]
    subprocess.run([*gcc, str(generated), "-o", str(library)], check=True)
    return library


def _load(path: str) -> Any:
    spec = importlib.util.spec_from_file_location(_MODULE, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[_MODULE] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def main(path: str) -> int:
    module = _load(path)

    @functools.cache
    def outcome(seed: int, has_applications: bool, number: int | None) -> tuple[str | None, str]:
        """Run a seed with a mutant, with the unchanged loop (0), or without the loop (None)."""
        module.select_mutant(number or 0)
        result = run_seed(seed, workload=Workload(has_applications, uses_commit_loop=number is not None))
        return result.violation, result.trace_hash

    survivors = 0
    for number, (name, _, _, has_applications) in enumerate(MUTANTS, 1):
        for seed in _SEEDS:
            expected = outcome(seed, has_applications, None)
            if (found := outcome(seed, has_applications, number)) != expected:
                assert outcome(seed, has_applications, 0) == expected, f"seed {seed} differs without a mutant"
                print(f"{name}: seed {seed}, {found[0] or 'another trace'}", flush=True)
                break
        else:
            survivors += 1
            print(f"{name}: not in {len(_SEEDS)} seeds", flush=True)
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
