"""The checks in the demo can fail."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence

import click
import pytest

from zmqraft.cli.demo import SignalGuard, first_mismatch
from zmqraft.protocol import EntryType, LogEntry

LINES = [b"one\n", b"\n", b"\n", b"four"]
INDEXES = [2, 3, 5, 6]
#: The results of a flush after the third line and of one after the fourth.
FLUSHED = {3: 5, 4: 6}


def entries(data: Sequence[bytes] = LINES, indexes: Sequence[int] = INDEXES) -> list[LogEntry]:
    return [LogEntry.checkpoint(1, 1)] + [
        LogEntry(index, 1, EntryType.STATE, bytes(12), item) for index, item in zip(indexes, data, strict=True)
    ]


@pytest.mark.parametrize(
    ("written", "reason"),
    [
        ([], "0 lines instead of 4"),
        (entries()[:-1], "3 lines instead of 4"),
        ([*entries(), entries()[-1]], "5 lines instead of 4"),
        (entries([b"one\n", b"\n", b"four", b"\n"]), "line 3 should be b'\\n', but is b'four'"),
        (entries(indexes=[2, 3, 4, 6]), "line 3 should be at index 5, but is at 4"),
        (entries([b"one", *LINES[1:]]), "line 1 should be b'one\\n', but is b'one'"),
    ],
    ids=["nothing", "one missing", "one twice", "order", "index", "bytes"],
)
def test_difference_reports_first_mismatch(written: list[LogEntry], reason: str) -> None:
    assert first_mismatch(written, LINES, FLUSHED) == reason


def test_signal_interrupts_wait() -> None:
    with SignalGuard() as signals:
        signals.check()
        assert signals.wait_for(lambda: "found", "nothing was found", timeout=0.0) == "found"
        with pytest.raises(click.ClickException, match="nothing was found within 0 s"):
            signals.wait_for(lambda: None, "nothing was found", timeout=0.0)
        os.kill(os.getpid(), signal.SIGTERM)
        with pytest.raises(click.Abort):
            signals.wait_for(lambda: None, "nothing was found", timeout=1e9)


def test_signal_after_the_last_wait_is_not_lost() -> None:
    with pytest.raises(click.Abort), SignalGuard():
        signal.raise_signal(signal.SIGTERM)
