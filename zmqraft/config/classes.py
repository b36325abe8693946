"""Loads the application's classes by name."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from pathlib import Path
from types import ModuleType
from typing import TypeVar

from zmqraft._user_files import expand_path
from zmqraft.errors import ConfigurationError

_T = TypeVar("_T")


def load_class(name: str, base: type[_T]) -> type[_T]:
    """Import ``module:Class`` or ``path/to/file.py:Class``.

    Returns:
        The class.

    Raises:
        ConfigurationError: The class cannot be loaded, or is not a subclass of ``base``.
    """
    loaded_class = load_attribute(name)
    if not isinstance(loaded_class, type) or not issubclass(loaded_class, base):
        raise ConfigurationError(f"{name!r} is not a class derived from {base.__name__}")
    return loaded_class


def load_attribute(name: str) -> object:
    """Return ``module:name`` or ``path/to/file.py:name``, or None if the module has no such name.

    Raises:
        ConfigurationError: The module cannot be loaded.
    """
    module_name, _, attribute = name.rpartition(":")
    if not module_name or not attribute:
        raise ConfigurationError(f"a class must be given as module:Class or file.py:Class, not {name!r}")
    try:
        module = _load_file(module_name) if module_name.endswith(".py") else importlib.import_module(module_name)
    except (ImportError, OSError) as error:
        raise ConfigurationError(f"cannot load {name!r}: {error}") from error
    return getattr(module, attribute, None)


def _load_file(path: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(Path(path).stem, expand_path(path))
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is not a Python file")
    module = importlib.util.module_from_spec(spec)
    # Register the module before executing it, as import does, because dataclasses look it up.
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module
