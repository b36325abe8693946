"""Run the drill from a checkout: ``python -m tests.drill --steps 600 --first-seed S``."""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.checkout import prefer_compiled_package

prefer_compiled_package()
# Child processes must not import the checkout's package from the working directory either.
os.environ["PYTHONSAFEPATH"] = "1"

from drill.command import main  # noqa: E402

if __name__ == "__main__":
    sys.exit(main())
