"""A state machine whose results show the order of its updates, and that a test can hold up."""

from __future__ import annotations

import threading
from typing import Any

from support.command import WAIT_TIMEOUT_S
from zmqraft import CommandError, LogEntry, StateMachineBase


class History(StateMachineBase):
    """Returns the position of each update."""

    def __init__(self) -> None:
        self.updates: list[bytes] = []
        self.may_apply = threading.Event()
        self.may_apply.set()
        self.is_applying = False

    def start(self, peer: Any) -> None:
        self.handle = peer

    def apply(self, entry: LogEntry) -> bytes:
        self.is_applying = True
        assert self.may_apply.wait(WAIT_TIMEOUT_S)
        if entry.data == b"invalid":
            raise CommandError(entry.request_id.hex())
        self.updates.append(entry.data)
        return b"%d" % len(self.updates)
