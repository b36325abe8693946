"""Run the chaos tests from a checkout: ``python -m tests.chaos --runs 100 --seconds 120 --first-seed S``."""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.checkout import prefer_compiled_package

prefer_compiled_package()

from chaos.command import main  # noqa: E402

if __name__ == "__main__":
    sys.exit(main())
