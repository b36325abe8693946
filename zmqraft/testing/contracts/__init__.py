"""Contract tests for custom implementations of the log, snapshots and persistent state."""
