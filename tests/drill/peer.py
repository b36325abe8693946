"""The program on each host of the drill, in several releases.

It sends the peer's local state to whoever connects to its state port. While the file "full" exists in its working
directory, its disk seems to be nearly full.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any, ClassVar

from zmqraft import Peer, Replicated, StateMachineBase, Table, cli, command, query
from zmqraft.protocol import LogEntry

#: Starts the kind of entry that release 2 adds, and on which release 1 crashes.
NEW_KIND = b"#"
#: Less than a peer's reserve, but enough to keep it running.
_FULL_DISK_FREE_SIZE = 40 << 20

_real_statvfs = os.statvfs


class Machine1(StateMachineBase):
    #: The state machine of this process's peer.
    latest: ClassVar[Machine1]

    def __init__(self) -> None:
        self.numbers: list[int] = []
        Machine1.latest = self

    def apply(self, entry: LogEntry) -> None:
        self.numbers.append(int(entry.data))

    def snapshot(self) -> bytes:
        return json.dumps(self.numbers).encode()

    def restore(self, snapshot: Any) -> None:
        self.numbers = json.loads(b"".join(snapshot.chunks()))


class Machine2(Machine1):
    def apply(self, entry: LogEntry) -> None:
        self.numbers.append(int(entry.data.removeprefix(NEW_KIND)))


class Numbers1(Replicated):
    def __init__(self) -> None:
        self.rows: Table[int, int] = Table()
        self.padding = b""

    @command
    def add(self, data: bytes) -> None:
        self.rows[len(self.rows)] = self.convert(int(data))
        self.padding = data

    @query
    def count(self) -> int:
        return len(self.rows)

    def convert(self, number: int) -> int:
        """Convert between a number and its stored form, in either direction."""
        return number

    @property
    def numbers(self) -> list[int]:
        return [self.convert(number) for _, number in sorted(self.rows.items())]


class Numbers2(Numbers1):
    """A compatible release."""

    @command
    def add_new_kind(self, data: bytes) -> None:
        self.add(data.removeprefix(NEW_KIND))


class Numbers3(Numbers2):
    """A release that stores the numbers differently."""

    version = 2

    def upgrade(self, old_version: int) -> None:
        self.rows.migrate(lambda _, number: -number)

    def convert(self, number: int) -> int:
        return -number


OBJECT_CLASSES = {1: Numbers1, 2: Numbers2, 3: Numbers3}
for _class in OBJECT_CLASSES.values():
    # An object is stored under the name of its class, which all releases must share.
    _class.__name__ = "Numbers"


def _statvfs(path: str) -> os.statvfs_result:
    status = _real_statvfs(path)
    if not Path("full").exists():
        return status
    free_blocks = _FULL_DISK_FREE_SIZE // status.f_frsize
    return os.statvfs_result((*status[:3], free_blocks, free_blocks, *status[5:]))


def _report_state(server: socket.socket, objects: Numbers1 | None) -> None:
    while True:
        connection, _ = server.accept()
        with connection:
            try:
                state = (objects or Machine1.latest).numbers
            except Exception as error:
                state = repr(error)
            connection.sendall(json.dumps(state).encode())


def _embed(objects: Numbers1, arguments: list[str]) -> None:
    """Run the peer inside this application, with the arguments of ``zmqraft run``."""
    parser = argparse.ArgumentParser()
    parser.add_argument("-c", dest="path")
    for name in ("--bind", "--pub", "--www", "id"):
        parser.add_argument(name)
    options = vars(parser.parse_args(arguments))
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Peer.from_config(objects=objects, wait=False, **options):
        print("tcp://", flush=True)  # `zmqraft run` prints its URL at this point.
        while True:
            time.sleep(0.2)


def main(layer: str, release: str, state_port: str, *arguments: str) -> int:
    """Run a peer. ``arguments`` are those of ``zmqraft run``."""
    os.statvfs = _statvfs
    objects = OBJECT_CLASSES[int(release)]() if layer == "objects" else None
    server = socket.create_server(("127.0.0.1", int(state_port)))
    threading.Thread(target=_report_state, args=(server, objects), daemon=True).start()
    if objects is not None:
        _embed(objects, [*arguments])
    machine = ["--state-machine", f"drill.peer:Machine{release}"] if layer == "machine" else []
    sys.argv[1:] = ["run", *machine, *arguments]
    return cli.main()
