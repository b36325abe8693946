"""The API reference covers the public names, with cross-references and source links."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.reference import DOCUMENTED

ROOT = Path(__file__).parents[2]

pytest.importorskip("sphinx_copybutton", reason="the site needs the `docs` extra")


@pytest.mark.slow
def test_reference(tmp_path: Path) -> None:
    # Sphinx keeps its document trees until the end, so garbage collection would only waste time.
    sphinx = "import gc, runpy; gc.disable(); runpy.run_module('sphinx', run_name='__main__')"
    subprocess.run([sys.executable, "-c", sphinx, "-q", "-W", "-c", ROOT / "docs", ROOT, tmp_path], check=True)
    page = (tmp_path / "docs/reference.html").read_text(encoding="utf-8")
    anchors = [f'id="{name}"' for name in DOCUMENTED]
    anchors += ['id="zmqraft.JobQueue.put"', 'id="zmqraft.KeyValue.get"']
    assert [anchor for anchor in anchors if anchor not in page] == []
    refresh = page.partition('id="zmqraft.Peer.refresh"')[2].partition('id="zmqraft.')[0]
    assert 'href="#zmqraft.errors.RequestTimeoutError"' in refresh
    assert 'href="../_modules/zmqraft/replicated/peer.html' in refresh
    assert (tmp_path / "index.html").exists()
    assert "docs/reference.html" in (tmp_path / "llms.txt").read_text(encoding="utf-8")
