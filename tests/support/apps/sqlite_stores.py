"""The stores in examples/, imported as a user's modules."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from unittest import mock

with mock.patch.object(sys, "path", [str(Path(__file__).parents[3] / "examples"), *sys.path]):
    _log = importlib.import_module("sqlite_log")
    _snapshots = importlib.import_module("sqlite_snapshots")

open_log = _log.open_log
SqliteLog = _log.SqliteLog
SqliteSnapshots = _snapshots.SqliteSnapshots
SqliteLogWithSnapshots = _snapshots.SqliteLogWithSnapshots
