"""The immutable B+tree: selects the compiled module or its pure-Python fallback, ``_tree``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS

# `build` is never compiled, so that the interpreter can switch to other threads while it builds a large tree.
from zmqraft.replicated.store._tree import EMPTY, Tree, build

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.replicated.store._tree import cut, delete, get, items, leaves, put, summarize
else:
    from zmqraft._speedups.tree import cut, delete, get, items, leaves, put, summarize

__all__ = ["EMPTY", "Tree", "build", "cut", "delete", "get", "items", "leaves", "put", "summarize"]
