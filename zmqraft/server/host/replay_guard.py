"""Stops a peer whose replay rejects an entry that it had accepted, as after a rollback of the application.

If all peers restart with the same old code, they agree on the wrong state, so comparing them finds nothing. Whole
results cannot be compared with the past, because a release may change their format. But a release that rejects an
accepted update nearly always loses data.

A false refusal is an outage. So the file (docs/protocol.md, "Accepted entries") holds only evidence that proves itself,
and needs no sync: what a crash, a bad sector, a full disk or a recovery has invalidated is merely not checked.
"""

from __future__ import annotations

import itertools
import math
import struct
import zlib
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final

from zmqraft._logging import get_logger
from zmqraft.api import LogBase
from zmqraft.errors import CommandError, PeerFailedError, StorageError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.results import VALUE_TYPES
from zmqraft.storage import FileSystem

logger = get_logger(__name__)

#: The checksums cover this, so that the slots of another format are ignored.
_FORMAT: Final = b"accepted 1"
_BITMAP_SIZE: Final = 484
#: The number of entries per block.
_BLOCK_LENGTH: Final = 8 * _BITMAP_SIZE
#: A block's last index, the term of that entry, its refused index, and its bitmap.
_BLOCK: Final = struct.Struct(f"<QQQ{_BITMAP_SIZE}s")
#: A block and its checksum fill one sector, so that a power cut does not tear them.
_SLOT_SIZE: Final = 512
#: Minimum seconds between writes, which compete with the syncs of the log.
_STORE_INTERVAL: Final = 0.5


@dataclass(slots=True)
class _Block:
    """What is known about `_BLOCK_LENGTH` consecutive entries."""

    #: The position in the file.
    slot: int
    #: The last of these entries that was applied.
    last_index: int = 0
    #: Bit ``index % _BLOCK_LENGTH`` is set for each accepted entry.
    accepted: int = 0
    #: The entry at which the latest replay was stopped, or 0.
    refused_index: int = 0


class ReplayGuard:
    """Records which entries after the snapshot a peer has accepted, and checks its replay against that.

    The thread that applies entries calls `check` and `check_rejection`, and the peer's thread calls `store`.

    Args:
        fs: The file system.
        directory: The data directory.
        log: The open log.
        incarnation: `AdmissionRecord.incarnation`, which invalidates a file that has outlived the peer's other data.
    """

    def __init__(self, fs: FileSystem, directory: PurePath, log: LogBase, incarnation: str) -> None:
        self._fs = fs
        self._path = f"{directory}/log.accepted"
        self._log = log
        self._salt = _FORMAT + incarnation.encode()
        self._has_warned = False
        self._store_at = -math.inf
        # The blocks by their number, and the numbers of those that differ from the file.
        self._blocks = self._load()
        self._dirty: set[int] = set()
        used_slots = {block.slot for block in self._blocks.values()}
        self._free_slots = (slot for slot in itertools.count() if slot not in used_slots)
        # The last index and the new bits of each batch, by block, until `store` takes them.
        self._applied: deque[tuple[int, int]] = deque()
        self._replay_end = max((block.last_index for block in self._blocks.values()), default=0)
        #: Whether the state machine has yet to apply an entry that the file describes.
        self.is_replaying = False

    def resume_after(self, last_applied: int) -> None:
        """Begin the replay after the index that the state machine has stored.

        Raises:
            PeerFailedError: The state machine has stored the outcome of a refused replay.
        """
        self.is_replaying = last_applied < self._replay_end
        for block in self._blocks.values():
            if 0 < block.refused_index <= last_applied:
                raise self._refusal(
                    f"entry {block.refused_index}, but the state machine may have stored a replay that rejected it",
                    "start the code that accepts it. First move the state machine's files away, or, if that replay "
                    f"has not written to them, delete {self._path}",
                )
        for number, block in self._blocks.items():
            if block.refused_index:
                block.refused_index = 0
                self._dirty.add(number)

    def check(self, batch: EntryBatch, values: Sequence[object] | None) -> None:
        """Record what the state machine has returned. Raise PeerFailedError if it has rejected an accepted entry."""
        has_errors = values is not None and not VALUE_TYPES.issuperset(map(type, values))
        start = batch.first_index
        while start <= batch.last_index:
            base = start - start % _BLOCK_LENGTH
            stop = min(batch.last_index + 1, base + _BLOCK_LENGTH)
            accepted = (1 << (stop - base)) - (1 << (start - base))
            if values and has_errors:
                for index in range(start, stop):
                    if isinstance(error := values[index - batch.first_index], CommandError):
                        self.check_rejection(index, error)
                        accepted -= 1 << (index - base)
            self._applied.append((stop - 1, accepted))
            start = stop
        self.is_replaying = batch.last_index < self._replay_end

    def check_rejection(self, index: int, error: CommandError) -> None:
        """Raise PeerFailedError if a rejected entry had been accepted.

        `check` does that too, but only after the batch. A state machine on disk may store the next entry before that,
        and then crash, so that it resumes past the rejection.
        """
        number, bit = divmod(index, _BLOCK_LENGTH)
        block = self._blocks.get(number)
        if block is None or not block.accepted & (1 << bit):
            return
        if self._fs.kind(self._path) is None:
            # The operator has given up such updates while this peer was waiting for a quorum.
            for each in self._blocks.values():
                each.accepted = 0
            return
        # A state machine on disk may have stored this batch already, so that the next start would not replay it.
        block.refused_index = index
        self._dirty.add(number)
        raise self._refusal(
            f"entry {index} before its restart, but the state machine now rejects it: {error!r:.500}",
            "start the code that accepts it: undo the rollback, make apply() deterministic, or make restore() rebuild "
            "exactly the state that snapshot() saw (for example, JSON turns integer keys into strings)",
        )

    def _refusal(self, problem: str, remedy: str) -> PeerFailedError:
        return PeerFailedError(
            f"this peer had accepted {problem}. To keep that update, {remedy}. To give up all such updates, delete "
            f"{self._path} and keep this code; that is right if the other members have replayed the entry with it"
        )

    def store(self, now: float = math.inf) -> None:
        """Write what has changed, if that is due at the monotonic time ``now``. The next call retries a failure."""
        if now < self._store_at:
            return
        self._store_at = now + _STORE_INTERVAL
        # A replay that may still be refused adds nothing. Otherwise, the right code could then be refused too.
        while self._applied and not self.is_replaying:
            self._add(*self._applied.popleft())
        try:
            for number in self._dirty.copy():
                self._write(number)
        except (OSError, StorageError) as error:
            self._warn(error)

    def _add(self, last_index: int, accepted: int) -> None:
        number = last_index // _BLOCK_LENGTH
        block = self._blocks.get(number) or self._new_block(number)
        if accepted & ~block.accepted:
            self._dirty.add(number)
        block.accepted |= accepted
        block.last_index = max(block.last_index, last_index)

    def _new_block(self, number: int) -> _Block:
        """Add a block. It takes the slot of the oldest one, if the snapshot covers that."""
        oldest = next(iter(self._blocks), None)
        if oldest is not None and self._blocks[oldest].last_index <= self._log.snapshot.index:
            slot = self._blocks.pop(oldest).slot
            self._dirty.discard(oldest)
        else:
            slot = next(self._free_slots)
        self._blocks[number] = _Block(slot)
        return self._blocks[number]

    def _write(self, number: int) -> None:
        block = self._blocks[number]
        term = self._log.term_at(block.last_index) or 0
        data = _BLOCK.pack(block.last_index, term, block.refused_index, block.accepted.to_bytes(_BITMAP_SIZE, "little"))
        is_new = self._fs.kind(self._path) is None
        if is_new and self.is_replaying:
            return  # The operator has deleted the file since the start. `check_rejection` must still find it missing.
        with self._fs.open_scoped(self._path, write=True, truncate=is_new) as handle:
            self._fs.pwrite(handle, data + self._checksum(data), block.slot * _SLOT_SIZE)
        if not block.refused_index:  # The other thread may have set it during the write.
            self._dirty.discard(number)

    def _load(self) -> dict[int, _Block]:
        """Return the blocks that are intact and describe this log, oldest first."""
        content = b""
        try:
            with self._fs.open_scoped(self._path) as handle:
                content = self._fs.pread(handle, self._fs.size(handle), 0)
        except OSError as error:
            self._warn(error)
        blocks = []
        for slot in range(len(content) // _SLOT_SIZE):
            data, checksum = struct.unpack_from(f"{_BLOCK.size}s4s", content, slot * _SLOT_SIZE)
            last_index, term, refused_index, bitmap = _BLOCK.unpack(data)
            # A recovery reuses indexes. But if the term matches, so do all earlier entries (Log Matching Property).
            if checksum == self._checksum(data) and self._log.term_at(last_index) == term:
                blocks.append(_Block(slot, last_index, int.from_bytes(bitmap, "little"), refused_index))
        blocks.sort(key=lambda block: block.last_index)
        return {block.last_index // _BLOCK_LENGTH: block for block in blocks}

    def _checksum(self, data: bytes) -> bytes:
        return zlib.crc32(self._salt + data).to_bytes(4, "little")

    def _warn(self, error: Exception) -> None:
        # A new peer has no file, and one that runs in memory has no directory.
        if not self._has_warned and not isinstance(error, FileNotFoundError):
            self._has_warned = True
            logger.warning("cannot use %s, so a rollback could undo updates unnoticed: %s", self._path, error)
