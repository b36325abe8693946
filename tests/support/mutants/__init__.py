"""Known bugs that the tests must catch (tests/faults.md, "Mutants")."""
