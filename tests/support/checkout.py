"""Selects the copy of zmqraft for commands that run from a checkout, such as ``python -m bench``."""

from __future__ import annotations

import sys
from pathlib import Path

_CHECKOUT = Path(__file__).resolve().parents[2]


def prefer_compiled_package() -> None:
    """Move the checkout to the end of `sys.path`, unless it has compiled modules. Call this before importing zmqraft.

    ``python -m`` puts the checkout first, where it hides the installed package.
    """
    if not any((_CHECKOUT / "_speedups").glob("*.so")):
        sys.path.sort(key=lambda entry: Path(entry).resolve() == _CHECKOUT)
