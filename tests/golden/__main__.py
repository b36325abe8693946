"""Write the golden files again: ``python -m tests.golden``. With an argument, write them to that new directory."""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from golden.record import DATA, record

if __name__ == "__main__":
    if len(sys.argv) > 1:
        record(Path(sys.argv[1]))
    else:
        with tempfile.TemporaryDirectory() as directory:
            record(Path(directory))
            shutil.rmtree(DATA, ignore_errors=True)
            shutil.copytree(directory, DATA)
