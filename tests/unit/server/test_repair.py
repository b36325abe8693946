"""Corrupt logs that cannot be repaired. Successful repairs are in `tests/integration/server/test_repair.py`."""

from __future__ import annotations

import pytest

from support.virtual_cluster import settings_of
from zmqraft.api import LogBase
from zmqraft.errors import ClosedError, ConfigurationError, CorruptionError, StorageError
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime import repair
from zmqraft.storage import MemoryPersistence
from zmqraft.storage.recovery.repair import CorruptEntries

CORRUPTION = CorruptionError("corrupt", path="/log/0.rlog", index=7)


def try_repair(error: Exception, ids: str = "123", state: MemoryPersistence | None = None) -> None:
    """Open a log that fails with ``error``, and cancel the repair at the third check."""

    def open_log(_: Settings) -> LogBase:
        raise error

    stopped = iter([False, False, True])
    repair.open_repaired(settings_of("1", ids), open_log, state or MemoryPersistence(), lambda: next(stopped))


@pytest.fixture
def corrupt_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "find_corrupt_entries", lambda _: CorruptEntries("/log/0.rlog", 7, 8))


@pytest.mark.parametrize("error", [CorruptionError("corrupt", path="/snap"), ConfigurationError("something else")])
def test_propagates_unrepairable_errors(error: Exception) -> None:
    with pytest.raises(type(error)) as caught:
        try_repair(error)
    assert caught.value is error


@pytest.mark.usefixtures("corrupt_entries")
def test_repair_requires_other_members() -> None:
    """The stored configuration takes precedence over the settings."""
    alone = MemoryPersistence()
    alone.update_peers([("1", "tcp://127.0.0.1:8000")], None, None)
    for ids, state in (("1", None), ("123", alone)):
        with pytest.raises(CorruptionError) as caught:
            try_repair(CORRUPTION, ids, state)
        assert caught.value is CORRUPTION


def test_disk_failure_raises_storage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(repair, "find_corrupt_entries", fail)
    with pytest.raises(StorageError, match=r"cannot repair /log/0\.rlog: Input/output error"):
        try_repair(CORRUPTION)


@pytest.mark.usefixtures("corrupt_entries")
def test_repair_can_be_cancelled() -> None:
    with pytest.raises(ClosedError, match="was stopped before its log was repaired"):
        try_repair(CORRUPTION)
