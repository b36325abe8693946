"""Load a compiled module and its pure-Python fallback into the same process."""

from __future__ import annotations

import importlib
import importlib.util
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Final
from unittest.mock import patch

from zmqraft import _accel

#: For each compiled module, the package of its dispatcher ``name`` and its fallback ``_name``.
_PACKAGES: Final = {
    **dict.fromkeys(("frames", "log_index", "zmq_io"), "zmqraft.protocol"),
    **dict.fromkeys(("request_index", "checksums"), "zmqraft.storage"),
    "router": "zmqraft.server.engine.clients",
    "queues": "zmqraft.server.engine",
    "packing": "zmqraft.replicated.store.codec",
    **dict.fromkeys(("tree", "kernel"), "zmqraft.replicated.store"),
}
#: The names that a dispatcher takes from the fallback in both builds.
_NOT_COMPILED: Final = {"tree": ("EMPTY", "Tree", "build"), "kernel": ("NUMBER_SIZE", "SIZE_MAX", "SPLICE_SIZE_MIN")}
MODULES: Final = tuple(_PACKAGES)
PURE: Final = "pure"
COMPILED: Final = "compiled"
#: The builds to test: only one with ZMQRAFT_NO_EXTENSIONS, or if nothing was compiled.
BUILDS: Final = (PURE, COMPILED) if _accel.EXTENSIONS else (PURE,)


def build_name() -> str:
    """Describe the build that zmqraft itself uses."""
    if not _accel.EXTENSIONS:
        return f"{PURE} ({_accel.PURE_REASON})"
    return f"{COMPILED} (OLDER THAN THE SOURCES: python setup.py build_ext --inplace)" if _is_stale() else COMPILED


def _is_stale() -> bool:
    """Return whether a source in the checkout is newer than its compiled module."""
    compiled = [Path(str(build_module(name, COMPILED).__file__)) for name in MODULES]
    sources = [path.with_name(f"{path.name.partition('.')[0]}.pyx") for path in compiled]
    return any(
        source.exists() and source.stat().st_mtime > path.stat().st_mtime
        for source, path in zip(sources, compiled, strict=True)
    )


def build_module(name: str, build: str) -> ModuleType:
    """Import one build of a module: ``build_module("frames", PURE)``."""
    return importlib.import_module(f"zmqraft._speedups.{name}" if build == COMPILED else f"{_PACKAGES[name]}._{name}")


def public_names(name: str) -> list[str]:
    """Return the names that the dispatcher of a module exports from the selected build."""
    exported = importlib.import_module(f"{_PACKAGES[name]}.{name}").__all__
    return [public for public in exported if public not in _NOT_COMPILED.get(name, ())]


def module_over(module_name: str, names: str | tuple[str, ...], build: str) -> ModuleType:
    """Import a second copy of a module, with the dispatchers ``names`` bound to one build."""
    spec = importlib.util.find_spec(module_name)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    with ExitStack() as patches:
        for name in (names,) if isinstance(names, str) else names:
            dispatcher = importlib.import_module(f"{_PACKAGES[name]}.{name}")
            chosen = build_module(name, build)
            replaced = {public: getattr(chosen, public) for public in public_names(name)}
            patches.enter_context(patch.multiple(dispatcher, **replaced))
        spec.loader.exec_module(module)
    return module
