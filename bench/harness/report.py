"""Output: progress messages, Markdown tables and SVG charts."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePath
from statistics import median

from bench import CHECKOUT
from bench.harness.processes import BenchError

DOCS = CHECKOUT / "docs"
#: Begins the line that describes the machine.
MACHINE_PREFIX = "Measured on "
_MACHINE_LINE = re.compile(rf"^{MACHINE_PREFIX}.*\n", re.MULTILINE)


def progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def spread(values: Sequence[float], digits: int = 2) -> str:
    """Format the median and the range of values."""
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def ratio(dividends: Sequence[float], divisors: Sequence[float], digits: int = 2) -> str:
    """Format the ratio of two medians, which readers can verify, and the range of the ratios within each round."""
    ratios = [dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True)]
    return f"{median(dividends) / median(divisors):.{digits}f} ({min(ratios):.{digits}f} to {max(ratios):.{digits}f})"


def short_path(file: str) -> str:
    """Shorten a path, for example to ``server/engine/engine.py`` or ``zmq/sugar/socket.py``."""
    if "/zmq/" in file:
        return "zmq/" + file.rpartition("/zmq/")[2]
    if "/zmqraft/" in file:
        return file.rpartition("/zmqraft/")[2]
    return "built-in" if file == "~" else PurePath(file).name


def markdown_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a padded Markdown table. The first column is left-aligned, and the others are right-aligned."""
    lines = [header, *rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]

    def line(cells: Sequence[str]) -> str:
        padded = [cells[0].ljust(widths[0]), *map(str.rjust, cells[1:], widths[1:])]
        return f"| {' | '.join(padded)} |"

    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    return "\n".join(map(line, [header, rule, *lines[1:]]))


def replace_table(page: Path, new: str) -> None:
    """Replace a table, and the paragraph after it if ``new`` has one. Its first two column names identify the table.

    A page describes the machine once, so that line of ``new`` replaces the page's own.
    """
    text = page.read_text()
    if machine := _MACHINE_LINE.search(new):
        line = machine[0]
        if line not in text:
            progress(f"warning: {page.name} described another machine; measure its other tables again, too")
        text = _MACHINE_LINE.sub(lambda _: line, text)
        new = new.replace(line, "")
    first, second = (name.strip() for name in new.split("|")[1:3])
    caption = r"\n\n.*?" if "\n\n" in new else ""
    old = rf"^\| {first} +\| +{second} +\|.*?{caption}(?=\n\n)"
    text, count = re.subn(old, lambda _: new, text, flags=re.DOTALL | re.MULTILINE)
    if count != 1:
        raise BenchError(f"{page}: expected 1 table that starts with columns {first!r} and {second!r}, found {count}")
    page.write_text(text)


def svg(width: float, height: float, parts: Iterable[str]) -> str:
    """Return an SVG document with a white background."""
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif"'
    background = f'<rect width="{width}" height="{height}" fill="white"/>'
    return "\n".join([f'{head} font-size="12">', background, *parts, "</svg>\n"])


def svg_text(x: float, y: float, content: str, anchor: str = "middle", color: str = "black") -> str:
    """Return an SVG text element. ``anchor`` is "start", "middle" or "end"."""
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{color}">{content}</text>'
