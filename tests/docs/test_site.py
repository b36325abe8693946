"""The site builds without warnings, and shows the public API, the command's options and the examples."""

from __future__ import annotations

import re
import subprocess
import sys
from html import unescape
from pathlib import Path

import click
import pytest

from support.docs.markdown import READMES
from support.docs.reference import ENTRIES
from zmqraft.cli.commands import zmqraft_group

ROOT = Path(__file__).parents[2]

pytest.importorskip("sphinx_copybutton", reason="the site needs the `docs` extra")


def test_site(tmp_path: Path) -> None:
    """This is a single test because the build is slow, and each xdist worker would repeat a fixture."""
    # Sphinx keeps its document trees until the end, so garbage collection would only waste time.
    sphinx = "import gc, runpy; gc.disable(); runpy.run_module('sphinx', run_name='__main__')"
    subprocess.run([sys.executable, "-c", sphinx, "-q", "-W", "-c", ROOT / "docs", ROOT, tmp_path], check=True)
    check_reference(tmp_path)
    check_command(tmp_path, zmqraft_group, "zmqraft")
    check_guides(tmp_path)
    check_examples(tmp_path)


def visible_text(html: str) -> str:
    return unescape(re.sub(r"<[^>]+>", "", html))


def check_reference(site: Path) -> None:
    html = "".join(path.read_text(encoding="utf-8") for path in (site / "docs/reference").glob("*.html"))
    anchors = set(re.findall(r' id="(zmqraft[\w.]+)"', html))
    assert anchors == ENTRIES
    assert {"zmqraft.JobQueue.put", "zmqraft.KeyValue.get"} <= anchors
    refresh = html.partition('id="zmqraft.Peer.refresh"')[2].partition('id="zmqraft.')[0]
    assert 'href="exceptions.html#zmqraft.errors.RequestTimeoutError"' in refresh
    assert 'href="../../_modules/zmqraft/replicated/peer.html' in refresh
    for module in ("client", "asyncio"):
        forms = html.partition(f'id="zmqraft.{module}.ZmqRaftClient.request_update"')[2].partition("Append an")[0]
        assert re.findall(r"request_update\(\s*(\w+)", visible_text(forms)) == ["data", "request_id"]
    defaults = set(re.findall(r'"default_value"><span class="pre">([^<]+)', html))
    assert {default for default in defaults if default.isupper()} == {"OS_FILE_SYSTEM"}
    assert set(re.findall(r"\b_[A-Za-z]\w*", visible_text(html))) == set()
    assert re.findall(r".* -- .*", visible_text(html)) == []
    assert 'href="tcp:' not in html
    assert (site / "index.html").exists()
    assert "docs/reference.html" in (site / "llms.txt").read_text(encoding="utf-8")


def check_command(site: Path, command: click.Command, anchor: str) -> None:
    """The command and each of its subcommands have a section with all their options."""
    html = (site / "docs/reference/command.html").read_text(encoding="utf-8")
    section = html.partition(f'<section id="{anchor}">')[2].partition("<section")[0]
    assert section, anchor
    shown = set(re.findall(r'descname"><span class="pre">(-[\w-]+)', section))
    options = [option for option in command.params if isinstance(option, click.Option)]
    assert shown == {name for option in options for name in option.opts + option.secondary_opts}, anchor
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            check_command(site, subcommand, f"{anchor}-{name}")


def check_guides(site: Path) -> None:
    """Names link to the reference, and GitHub's warnings are admonitions."""
    html = "".join(path.read_text(encoding="utf-8") for path in (site / "docs").glob("*.html"))
    assert 'href="reference/exceptions.html#zmqraft.errors.CommandError"' in html
    assert 'href="reference/log-clients.html#zmqraft.client.ZmqRaftClient"' in html
    assert 'href="reference/command.html#zmqraft-snapshot"' in html
    assert 'class="admonition warning"' in html
    assert "[!WARNING]" not in html


def check_examples(site: Path) -> None:
    """The pages beside the code are part of the site, and each link to an example opens a page with its code."""
    readmes = {site / page.relative_to(ROOT).with_suffix(".html") for page in READMES}
    targets = {
        (page.parent / link).resolve()
        for page in [*(site / "docs").glob("*.html"), *readmes]
        for link in re.findall(r'href="([^":]+\.html)"', page.read_text(encoding="utf-8"))
    }
    paths = {target.relative_to(site).as_posix() for target in targets - readmes}
    examples = {path.removesuffix(".html") for path in paths if path.startswith("examples/")}
    assert {"examples/ledger/ledger.py", "examples/tickets/kubernetes.yaml"} <= examples
    for example in examples:
        page = (site / f"{example}.html").read_text(encoding="utf-8")
        assert (ROOT / example).read_text(encoding="utf-8") in visible_text(page), example
    assert not (site / "_downloads").exists()
