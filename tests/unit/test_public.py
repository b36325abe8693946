"""Every public name exists and has a docstring, including inherited methods, which ruff does not check."""

from __future__ import annotations

import importlib
import importlib.metadata
import inspect
import pkgutil
import subprocess
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import get_origin

import pytest

import zmqraft

#: Importing these modules runs the command.
SCRIPTS = {"zmqraft.__main__", "zmqraft.cli.__main__"}
MODULES = ["zmqraft"] + [
    module.name
    for module in pkgutil.walk_packages(zmqraft.__path__, "zmqraft.")
    if module.name not in SCRIPTS and not module.name.startswith("zmqraft._speedups")
]


def members(cls: type) -> Iterator[tuple[str, object]]:
    """Yield the public methods and properties of a class, including those that it inherits from zmqraft classes."""
    own = [base for base in cls.__mro__ if base.__module__.startswith("zmqraft")]
    for name, value in {name: value for base in reversed(own) for name, value in vars(base).items()}.items():
        if not name.startswith("_") and (inspect.isroutine(value) or isinstance(value, (property, classmethod))):
            yield name, value


@pytest.mark.parametrize("name", MODULES)
def test_public_names_have_docstrings(name: str) -> None:
    module = importlib.import_module(name)
    own = [each for each, value in vars(module).items() if each[0] != "_" and getattr(value, "__module__", "") == name]
    assert without_docstrings(module, getattr(module, "__all__", own)) == []


def without_docstrings(module: ModuleType, names: list[str]) -> list[str]:
    missing = []
    for name in names:
        value = getattr(module, name)
        # Constants and type aliases have comments instead of docstrings.
        if not callable(value) or get_origin(value) is not None:
            continue
        if not inspect.getdoc(value):
            missing.append(name)
        # Packages export classes for users, so their methods need docstrings too.
        if inspect.isclass(value) and hasattr(module, "__path__"):
            missing += [f"{name}.{member}" for member, part in members(value) if not inspect.getdoc(part)]
    return missing


@pytest.mark.parametrize("module", ["zmqraft", "zmqraft.asyncio"])
@pytest.mark.parametrize("name", ["Peer", "Observer", "Client", "ZmqRaft"])
def test_unknown_keyword_blames_the_public_class(module: str, name: str) -> None:
    cls = getattr(importlib.import_module(module), name)
    for constructor in (cls, cls.from_config, cls.from_env):
        with pytest.raises(TypeError, match=rf"^{name}\.\w+\(\) got an unexpected keyword argument 'typo'"):
            constructor(typo=1)


@pytest.mark.parametrize("name", ["ZmqRaftClient", "ZmqRaftProducer", "ZmqRaftSubscriber"])
def test_missing_argument_blames_no_base_class(name: str) -> None:
    cls = getattr(zmqraft, name)
    for constructor in (cls, cls.from_config):
        with pytest.raises(TypeError, match=rf"^({name}\.)?\w+\(\) missing 1 required"):
            constructor()


def test_version_matches_distribution() -> None:
    """Only an installed zmqraft has metadata to compare with. A checkout has none."""
    try:
        installed = importlib.metadata.version("zmqraft")
    except importlib.metadata.PackageNotFoundError:
        return
    assert zmqraft.__version__ == installed


@pytest.mark.quick("common.LogEntry")
@pytest.mark.parametrize(
    "name",
    ["api.LogBase", "client.ZmqRaftClient", "common.LogEntry", "protocol.Protocols", "server.builder", "utils.id"],
)
def test_zmq_raft_namespace_loads_on_first_use(name: str) -> None:
    source = f"import sys, zmqraft as raft; assert 'zmq' not in sys.modules; raft.{name}"
    subprocess.run([sys.executable, "-P", "-c", source], check=True)
