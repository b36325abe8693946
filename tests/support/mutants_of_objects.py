"""Mutants of replicated objects. `docs/faults.md` has no rows for them."""

from __future__ import annotations

from support.mutant import Mutant

OBJECTS: tuple[Mutant, ...] = ()
