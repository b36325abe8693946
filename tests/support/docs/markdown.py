"""Finds the Markdown pages, and reads their fenced code blocks."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from markdown_it import MarkdownIt

_ROOT = Path(__file__).parents[3]
#: The pages of the manual that are beside the code, and not in docs/.
READMES = [
    page
    for pattern in ("examples/*/README.md", "bench/README.md", "tests/deploy/README.md")
    for page in sorted(_ROOT.glob(pattern))
]


class Block(NamedTuple):
    """A code block. ``before`` is the text between the previous block and this one."""

    language: str
    code: str
    before: str


def blocks_of(page: str) -> list[Block]:
    """Return all code blocks in the text of a page."""
    return _split(page)[0]


def code_of(page: str, *languages: str) -> list[str]:
    """Return the code of the blocks in these languages."""
    return [block.code for block in blocks_of(page) if block.language in languages]


def prose_of(page: str) -> str:
    """Return the text of a page without its code blocks."""
    blocks, rest = _split(page)
    return "\n".join([*(block.before for block in blocks), rest])


def _split(page: str) -> tuple[list[Block], str]:
    """Return the code blocks, and the text after the last one."""
    lines = page.splitlines(keepends=True)
    blocks = []
    position = 0
    for token in MarkdownIt().disable("inline").parse(page):
        if token.type == "fence" and token.map is not None:
            start, end = token.map
            blocks.append(Block(token.info, token.content, "".join(lines[position:start])))
            position = end
    return blocks, "".join(lines[position:])
