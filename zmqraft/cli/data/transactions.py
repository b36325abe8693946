"""Renders the log entries of replicated objects as JSON, without the application's classes."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime, timedelta
from typing import Any

import msgpack

from zmqraft.errors import DecodeError
from zmqraft.replicated.store import codec, entries
from zmqraft.replicated.store.keys import decode_key
from zmqraft.replicated.store.records import MARKERS, Write

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class TransactionDecoder:
    """Decodes consecutive entries. An entry that was split into fragments appears at its last one."""

    def __init__(self) -> None:
        self._fragments: tuple[bytes, ...] = ()

    def decode(self, data: bytes) -> dict[str, Any]:
        """Return the time and the transactions of an entry. Raises ValueError for any other data."""
        try:
            self._fragments, entry = entries.assemble(self._fragments, data)
            # The dump may have started after the first fragment.
            if entry is None or (data.startswith(entries.FRAGMENT_MAGIC) and not entry.startswith(entries.MAGIC)):
                return {"fragment": len(data)}
            if not entry.startswith(entries.MAGIC):
                raise ValueError("not an entry of replicated objects")
            header, committed = entries.decode(entry)
            transactions = [
                {"revision": revision, "caller": str(caller), "command": str(name), "writes": [*map(_write, writes)]}
                for revision, caller, name, writes in committed
            ]
            return {"time": (_EPOCH + timedelta(microseconds=header.time_us)).isoformat(), "transactions": transactions}
        except (TypeError, AttributeError, IndexError, OverflowError, msgpack.UnpackException) as error:
            raise ValueError(f"malformed entry: {error}") from error


def _write(write: Write) -> dict[str, Any]:
    space, key, data = write
    if key is None:
        return {"create" if data else "drop": space}
    is_internal = space.startswith("#")
    if is_internal:
        target: dict[str, Any] = {"key": key.hex()}
    elif (attribute := key.decode(errors="replace")).isidentifier():  # An encoded key starts with a control character.
        space, target = f"{space}.{attribute}", {}
    else:
        item = decode_key(key)
        target = {"key": item if isinstance(item, str | int) else repr(item)}
    if data is None:
        return {"delete": space, **target}
    if not isinstance(data, bytes):
        # A splice, which only makes sense together with the previous record.
        return {"patch": space, **target}
    if data in MARKERS:
        return {"put": space, **target, "type": data[1:].decode()}
    if not is_internal:
        with contextlib.suppress(DecodeError):
            return {"put": space, **target, "value": codec.inspect(data)}
    return {"put": space, **target, "size": len(data)}
