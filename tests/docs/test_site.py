"""The API reference covers the public names, with cross-references and source links."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.reference import DOCUMENTED, MODULES

ROOT = Path(__file__).parents[2]

pytest.importorskip("sphinx_copybutton", reason="the site needs the `docs` extra")


@pytest.mark.slow
def test_reference(tmp_path: Path) -> None:
    # Sphinx keeps its document trees until the end, so garbage collection would only waste time.
    sphinx = "import gc, runpy; gc.disable(); runpy.run_module('sphinx', run_name='__main__')"
    subprocess.run([sys.executable, "-c", sphinx, "-q", "-W", "-c", ROOT / "docs", ROOT, tmp_path], check=True)
    page = (tmp_path / "docs/reference.html").read_text(encoding="utf-8")
    anchors = set(re.findall(r' id="(zmqraft[\w.]+)"', page))
    assert {name for name in anchors if name.rpartition(".")[0] in MODULES} == DOCUMENTED
    assert {"zmqraft.JobQueue.put", "zmqraft.KeyValue.get"} <= anchors
    refresh = page.partition('id="zmqraft.Peer.refresh"')[2].partition('id="zmqraft.')[0]
    assert 'href="#zmqraft.errors.RequestTimeoutError"' in refresh
    assert 'href="../_modules/zmqraft/replicated/peer.html' in refresh
    assert (tmp_path / "index.html").exists()
    assert "docs/reference.html" in (tmp_path / "llms.txt").read_text(encoding="utf-8")
