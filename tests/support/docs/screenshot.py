"""Take the picture of the dashboard for the documentation, from ``zmqraft demo --dashboard``.

Run ``PYTHONPATH=tests python -m support.docs.screenshot docs/dashboard.png``.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

from support.docs.browser import open_page
from support.process import ZMQRAFT, Process


def main(path: Path) -> None:
    with tempfile.TemporaryDirectory() as profile, Process(*ZMQRAFT, "demo", "--dashboard") as demo:
        try:
            with open_page(demo.readline().split()[4].rstrip(";"), Path(profile)) as page:
                page.wait_for("Throughput")
                page.resize(1280, 700, dark=True)
                # The demo kills the leader after 20 s, and restarts it 20 s later.
                time.sleep(32)
                page.wait_for("2 of 3 members are up")
                page.screenshot(path)
        finally:
            demo.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
