"""The rows, by subject. Importing a module adds its rows to `ROWS`."""

from bench.features.row import ROWS
from bench.features.rows import cache, calls, idle, jobs, local, log, starting, store, upkeep

__all__ = ["ROWS", "cache", "calls", "idle", "jobs", "local", "log", "starting", "store", "upkeep"]
