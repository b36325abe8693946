"""The API reference covers the public names, with cross-references and source links."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.reference import ENTRIES

ROOT = Path(__file__).parents[2]

pytest.importorskip("sphinx_copybutton", reason="the site needs the `docs` extra")


def test_reference(tmp_path: Path) -> None:
    # Sphinx keeps its document trees until the end, so garbage collection would only waste time.
    sphinx = "import gc, runpy; gc.disable(); runpy.run_module('sphinx', run_name='__main__')"
    subprocess.run([sys.executable, "-c", sphinx, "-q", "-W", "-c", ROOT / "docs", ROOT, tmp_path], check=True)
    html = "".join(path.read_text(encoding="utf-8") for path in (tmp_path / "docs/reference").glob("*.html"))
    anchors = set(re.findall(r' id="(zmqraft[\w.]+)"', html))
    assert anchors == ENTRIES
    assert {"zmqraft.JobQueue.put", "zmqraft.KeyValue.get"} <= anchors
    refresh = html.partition('id="zmqraft.Peer.refresh"')[2].partition('id="zmqraft.')[0]
    assert 'href="exceptions.html#zmqraft.errors.RequestTimeoutError"' in refresh
    assert 'href="../../_modules/zmqraft/replicated/peer.html' in refresh
    defaults = set(re.findall(r'"default_value"><span class="pre">([^<]+)', html))
    assert {default for default in defaults if default.isupper()} == {"OS_FILE_SYSTEM"}
    assert (tmp_path / "index.html").exists()
    assert "docs/reference.html" in (tmp_path / "llms.txt").read_text(encoding="utf-8")
