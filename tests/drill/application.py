"""The application of the drill: a writer that never stops for long, and a long-lived reader."""

from __future__ import annotations

import contextlib
import itertools
import json
import threading
from pathlib import Path
from typing import Any

from drill.peer import NEW_KIND, OBJECT_CLASSES
from support.command import WAIT_TIMEOUT_S
from zmqraft import Client, Observer, SnapshotChunk
from zmqraft.client import ZmqRaftClient, ZmqRaftSubscriber

_WRITE_INTERVAL_S = 0.1
#: A write outlasts any outage that a procedure causes.
_WRITE_TIMEOUT_S = 3 * WAIT_TIMEOUT_S


class LogReader:
    """Follows a plain log or a state machine's log. ``numbers`` becomes the error if the subscriber fails."""

    def __init__(self, subscriber: ZmqRaftSubscriber) -> None:
        self.numbers: Any = []
        threading.Thread(target=self._read, args=(subscriber,), daemon=True).start()

    def _read(self, subscriber: ZmqRaftSubscriber) -> None:
        snapshot = bytearray()
        try:
            for item in subscriber:
                if isinstance(item, SnapshotChunk):
                    snapshot[item.offset :] = item.data
                    if item.is_last:
                        self.numbers = json.loads(snapshot)
                elif item.is_state:
                    self.numbers.append(int(item.data.removeprefix(NEW_KIND)))
        except Exception as error:
            self.numbers = repr(error)


class Application:
    """Writes consecutive numbers, and reads them back.

    Attributes:
        acknowledged: The numbers that the cluster must have.
        pause: Hold this lock to stop the background writes.
        release: The release of this code. From release 2 on, it sends a new kind of write.
    """

    def __init__(self, layer: str) -> None:
        self.acknowledged: list[int] = []
        self.pause = threading.RLock()
        self.release = 1
        self._layer = layer
        self._numbers = itertools.count(1)
        self._connections = contextlib.ExitStack()
        self._closed = threading.Event()
        self._error: Exception | None = None

    def connect(self, config: Path, writer_key: Path | None, reader_key: Path | None) -> None:
        """Start or restart the writer and the reader."""
        with self.pause:
            self._connections.close()
            client_class = Client if self._layer == "objects" else ZmqRaftClient
            self._client = client_class.from_config(config, keys=writer_key, timeout=_WRITE_TIMEOUT_S)
            self._connections.callback(self._client.close)
            if self._layer == "objects":
                self.reader = OBJECT_CLASSES[self.release]()
                observer = Observer.from_config(config, self.reader, keys=reader_key, wait=False)
                self._connections.enter_context(observer)
            else:
                subscriber = ZmqRaftSubscriber.from_config(config, keys=reader_key, snapshots=self._layer == "machine")
                self._connections.callback(subscriber.close)
                self.reader = LogReader(subscriber)

    def wait_for_new_cluster(self) -> None:
        """Wait until the writer of objects has switched. A command in flight would have an unknown outcome."""
        assert self._client.query(OBJECT_CLASSES[self.release].count) == len(self.acknowledged)

    def start_writing(self) -> None:
        threading.Thread(target=self._keep_writing, name="drill writer", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._connections.close()

    def write(self, size: int = 0) -> None:
        """Write the next number, padded to ``size`` bytes. Also raise the error of a background write."""
        with self.pause:
            if self._error is not None:
                raise self._error
            number = next(self._numbers)
            data = (b"" if self.release == 1 else NEW_KIND) + (b"%d" % number).ljust(size)
            if self._layer == "objects":
                numbers = OBJECT_CLASSES[self.release]
                self._client.apply(numbers.add if self.release == 1 else numbers.add_new_kind, data)
            elif self._layer == "machine":
                self._client.apply(data)
            else:
                self._client.request_update(data)
            self.acknowledged.append(number)

    def _keep_writing(self) -> None:
        try:
            while not self._closed.wait(_WRITE_INTERVAL_S):
                self.write()
        except Exception as error:
            self._error = error
