"""The documentation refers only to links, headings, files, names and settings that exist."""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest

from support.docs import generate
from support.docs.markdown import READMES, prose_of
from zmqraft.protocol import FramesProtocol, Protocols

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
PAGES = [page for directory in (".", "tests", "docs") for page in sorted((ROOT / directory).glob("*.md"))] + READMES
#: Base directories for the paths in a page. One beside the code may also name the files of its own directory.
SOURCES = [ROOT, ROOT / "zmqraft", ROOT / "tests", ROOT / "examples/tickets"]


@functools.cache
def prose(page: Path) -> str:
    """Return the text of a page without its code blocks."""
    return prose_of(page.read_text(encoding="utf-8"))


def headings(page: Path) -> list[str]:
    return re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)


def section(name: str, heading: str) -> str:
    """Return the text from a heading to the next second-level heading."""
    return prose(ROOT / f"docs/{name}.md").partition(f"\n{heading}\n")[2].partition("\n## ")[0]


@functools.cache
def defined_names() -> tuple[set[str], set[str]]:
    """Return the names of all classes in the package, and those of their members."""
    source = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "zmqraft").rglob("*.py"))
    members = re.findall(r"(?:\bdef |^ +(?!def )|self\.)(\w+)", source, re.MULTILINE)
    return set(re.findall(r"\bclass (\w+)", source)), set(members)


def anchor(heading: str) -> str:
    """Return GitHub's anchor for a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    for link in re.findall(r"\]\(([^)]+)\)", prose(page)):
        if re.match(r"https?:", link):
            continue
        path, _, heading = link.partition("#")
        target = page.parent / path if path else page
        assert target.exists(), link
        assert not heading or heading in map(anchor, headings(target)), link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_headings_are_unique(page: Path) -> None:
    """The code refers to headings by their text. Each version in the changelog has the same ones."""
    for part in prose(page).split("\n## ") if page.name == "CHANGELOG.md" else [prose(page)]:
        found = re.findall(r"^#+ (.+)$", part, re.MULTILINE)
        assert len(set(found)) == len(found)


def test_source_references_resolve() -> None:
    """A reference looks like ``docs/protocol.md, "Updates"``, and may name several headings."""
    directories = ("zmqraft", "_speedups", "tests", "bench", "examples")
    paths = (path for directory in directories for path in (ROOT / directory).rglob("*"))
    sources = [path for path in paths if path.suffix in (".py", ".pyx", ".txt") and path != Path(__file__)]
    for source in sources:
        text = re.sub(r"\s*\n[\s#:]*", " ", source.read_text(encoding="utf-8"))
        for name, quoted in re.findall(
            r'\b((?:docs|tests|bench|examples)/[\w/-]+\.md)((?:,? (?:and )?"[^"]+")*)', text
        ):
            assert (ROOT / name).exists(), f"{source}: {name}"
            missing = set(re.findall(r'"([^"]+)"', quoted)) - set(headings(ROOT / name))
            assert not missing, f"{source}: {name} has no heading {missing}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_files_and_names_exist(page: Path) -> None:
    """A path such as ``server/engine/engine.py``, or a method such as ``Engine.begin_iteration``."""
    code = re.findall(r"`([^`\n]+)`", prose(page))
    directories = [*SOURCES, page.parent] if page in READMES else SOURCES
    for path in filter(re.compile(r"[\w./]+\.(py|pyx|pxd|md|cpp|sh)").fullmatch, code):
        assert any((directory / path).exists() for directory in directories), path
    classes, members = defined_names()
    for owner, name in re.findall(r"^([A-Z]\w+)\.(\w+)$", "\n".join(code), re.MULTILINE):
        assert owner in classes
        assert name in members


def test_all_messages_are_documented() -> None:
    text = (ROOT / "docs/protocol.md").read_text(encoding="utf-8")
    messages = [value for value in vars(Protocols).values() if isinstance(value, FramesProtocol)]
    types = {message.message_type.decode() for message in messages if message.message_type}
    assert [message_type for message_type in sorted(types) if f"| `{message_type}` |" not in text] == []


def test_limits_table_is_complete() -> None:
    documented = set(re.findall(r"\| `([a-z ]+)` \|$", section("protocol", "### Limits"), re.MULTILINE))
    source = "".join(path.read_text() for path in (ROOT / "zmqraft").rglob("*.py"))
    assert documented == set(re.findall(r'"(flood|(?:oversized|refused|too many) [a-z ]+)"', source))


@pytest.mark.parametrize("page", generate.PAGES)
def test_generated_tables_are_current(page: str) -> None:
    committed = (ROOT / "docs" / page).read_text(encoding="utf-8")
    assert committed == generate.generated(page), f"docs/{page} is out of date; run {generate.COMMAND}"
