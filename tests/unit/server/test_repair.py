"""Damaged logs that cannot be repaired. For the others, see `test_repair_processes`."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from support.virtual_cluster import settings_of
from zmqraft.api import LogBase
from zmqraft.errors import ClosedError, ConfigurationError, CorruptionError, StorageError
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.repair import open_repaired
from zmqraft.storage import MemoryPersistence
from zmqraft.storage.recovery.repair import CorruptEntries


def refuse(error: Exception) -> Callable[[Settings], LogBase]:
    def open_log(_: Settings) -> LogBase:
        raise error

    return open_log


DAMAGE = CorruptionError("damaged", path="/log/0.rlog", index=7)


def test_damage_that_others_cannot_help_with_is_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other peers can help only with entries, and only if there are other peers."""
    for error in (CorruptionError("damaged", path="/snap"), ConfigurationError("something else")):
        with pytest.raises(type(error)) as caught:
            open_repaired(settings_of("1", "123"), refuse(error), MemoryPersistence(), lambda: False)
        assert caught.value is error
    monkeypatch.setattr(
        "zmqraft.server.runtime.repair.find_corrupt_entries", lambda _: CorruptEntries("/log/0.rlog", 7, 8)
    )
    with pytest.raises(CorruptionError) as alone:
        open_repaired(settings_of("1", "1"), refuse(DAMAGE), MemoryPersistence(), lambda: False)
    assert alone.value is DAMAGE


def test_the_members_are_those_of_the_state_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "zmqraft.server.runtime.repair.find_corrupt_entries", lambda _: CorruptEntries("/log/0.rlog", 7, 8)
    )
    state = MemoryPersistence()
    state.update_peers([("1", "tcp://127.0.0.1:8000")], None, None)
    with pytest.raises(CorruptionError) as caught:
        open_repaired(settings_of("1", "123"), refuse(DAMAGE), state, lambda: False)
    assert caught.value is DAMAGE


def test_a_disk_that_fails_is_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr("zmqraft.server.runtime.repair.find_corrupt_entries", fail)
    with pytest.raises(StorageError, match=r"cannot repair /log/0\.rlog: Input/output error"):
        open_repaired(settings_of("1", "123"), refuse(DAMAGE), MemoryPersistence(), lambda: False)


def test_it_can_be_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "zmqraft.server.runtime.repair.find_corrupt_entries", lambda _: CorruptEntries("/log/0.rlog", 7, 8)
    )
    asked = iter([False, False, True])
    with pytest.raises(ClosedError, match="was stopped before its log was repaired"):
        open_repaired(settings_of("1", "123"), refuse(DAMAGE), MemoryPersistence(), lambda: next(asked))
