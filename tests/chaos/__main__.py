"""Run the chaos tests from a checkout: ``python -m tests.chaos --runs 100 --seconds 120 --first-seed S``."""

from __future__ import annotations

import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]

if not any((CHECKOUT / "_speedups").glob("*.so")):
    # Prefer the installed package: the checkout comes first on the path, but has no compiled modules.
    sys.path.sort(key=lambda entry: Path(entry).resolve() == CHECKOUT)
sys.path.insert(0, str(CHECKOUT / "tests"))

from chaos.command import main  # noqa: E402

if __name__ == "__main__":
    sys.exit(main())
