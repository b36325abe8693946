"""The API reference defines what is public. It agrees with ``__all__``, and has all that users are told to import."""

from __future__ import annotations

import inspect
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.docs.markdown import READMES
from support.docs.reference import DOCUMENTED, MEMBERS, MODULES, exports, is_public

ROOT = Path(__file__).parents[2]
#: These pages are for contributors.
INTERNAL_PAGES = {"decisions.md", "design.md", "protocol.md"}
GUIDES = [page for page in sorted((ROOT / "docs").glob("*.md")) if page.name not in INTERNAL_PAGES]
SOURCES = [ROOT / "README.md", *GUIDES, *READMES, *sorted((ROOT / "examples").rglob("*.py"))]


def used_names(text: str) -> Iterator[str]:
    """Yield the names of zmqraft that a text imports or spells out, as in a setting, without members of classes."""
    for module, names in re.findall(r"\bfrom (zmqraft[\w.]*) import (\([^)]*\)|[\w, ]+)", text):
        names = re.sub(r"#.*| as \w+", "", names)
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", names))
    for dotted in re.findall(r"\bzmqraft(?:\.\w+)+", text):
        name = "zmqraft"
        for part in dotted.split(".")[1:]:
            if not inspect.ismodule(pkgutil.resolve_name(name)):
                break
            try:
                pkgutil.resolve_name(f"{name}.{part}")
            except AttributeError:
                # The name of a file or a message type, such as zmqraft.json.
                break
            name = f"{name}.{part}"
        yield name


def internal_names(text: str) -> set[str]:
    # The package `contrib` only groups public modules.
    return {name for name in used_names(text) if not is_public(name)} - {"zmqraft.contrib"}


@pytest.mark.parametrize("module", sorted(MODULES))
def test_reference_agrees_with_all(module: str) -> None:
    exported = {f"{module}.{name}" for name in exports(module)}
    assert {name for name in exported if not is_public(name)} == set()
    if exported:
        assert {name for name in DOCUMENTED if name.rpartition(".")[0] == module} <= exported


@pytest.mark.parametrize("module", ["zmqraft", "zmqraft.server"])
def test_dir_lists_lazy_exports(module: str) -> None:
    assert set(exports(module)) <= set(dir(pkgutil.resolve_name(module)))


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: str(path.relative_to(ROOT)))
def test_guides_and_examples_use_only_public_names(path: Path) -> None:
    """The guides include docs/zmq-raft-names.md, which has the counterpart of each of zmq-raft's names."""
    assert internal_names(path.read_text(encoding="utf-8")) == set()


def test_asyncio_classes_list_the_members_of_their_counterparts() -> None:
    missing = set()
    for name, members in MEMBERS.items():
        twin = f"zmqraft.asyncio.{name.rpartition('.')[2]}"
        if twin in MEMBERS:
            shared = set(members) & set(dir(pkgutil.resolve_name(twin)))
            missing |= {f"{twin}.{member}" for member in shared - set(MEMBERS[twin])}
    assert missing == set()


def test_public_api_is_as_recorded() -> None:
    module = "tests.support.docs.public_api"
    path = "tests/docs/public_api.txt"
    actual = subprocess.check_output([sys.executable, "-m", module], cwd=ROOT, text=True)
    recorded = (ROOT / path).read_text(encoding="utf-8")
    assert actual == recorded, f"The public API changed. If that is intended, run: python -m {module} > {path}"


def test_only_submit_methods_return_futures() -> None:
    """A caller who takes any other method for a blocking one would continue too early, without an error."""
    recorded = (ROOT / "tests/docs/public_api.txt").read_text(encoding="utf-8")
    names = re.findall(r"^([\w.]+)\(.* -> .*Future", recorded, re.MULTILINE)
    assert "zmqraft.server.ZmqRaft.submit" in names
    assert [name for name in names if ".submit" not in name] == []


def test_detects_internal_names() -> None:
    text = """
from zmqraft import Peer as Member, SchemaError
from zmqraft.errors import (
    ClosedError,  # public
    shown,
)
from zmqraft.common import EntryBatch, LogEntry
BACKEND = "zmqraft.core.raft.Raft.become_candidate"
`zmqraft.server.ZmqRaft.error` in zmqraft.json
"""
    assert internal_names(text) == {"zmqraft.errors.shown", "zmqraft.common.EntryBatch", "zmqraft.core.raft.Raft"}
