"""Copies selected records from the leader's state, so that a command's cost does not grow with unrelated data.

The leader keeps one version of its state for a caller that is copying it, and sends the records after any *cursor*
(`ReadState`). An observer continues each request where the last has ended. An `Excerpt` skips ahead instead.

A snapshot consists of *trees*, in the order of their names: one with the records of each space, and one with the
insertion order of each space that keeps it. A tree is sent in *parts*.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from zmqraft.backup.download import Report, Source, confirmed_read
from zmqraft.client.io.waiting import run
from zmqraft.errors import RequestError, RequestTimeoutError, ZmqRaftError
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.caller.calls import channel_of
from zmqraft.replicated.client import Client
from zmqraft.replicated.messages import Position, ReadState, Response
from zmqraft.replicated.store import tree
from zmqraft.replicated.store.kernel import NUMBER_SIZE
from zmqraft.replicated.store.records import EMPTY, ORDER, SnapshotLoader, Store

#: How often a copy starts over.
_RESTARTS_MAX: Final = 5
#: A cursor after all records. A request for it tells the leader that the copy has ended.
_END: Final = ("\U0010ffff", b"")


class _StateGoneError(Exception):
    """The leader has changed, or no longer keeps the state that is being copied."""


class _Part(NamedTuple):
    """Consecutive items of a tree, as `Store.parts` yields them."""

    name: str
    data: bytes
    checksum: int


class _Window(NamedTuple):
    """The parts in one response."""

    parts: list[_Part]
    #: The tree and the key of the last item, or `_END` if the state has no further items.
    end: tuple[str, bytes]


class Excerpt:
    """One version of the leader's state, of which only the requested records are downloaded.

    Args:
        request: Sends a request to the leader, and returns the response.
        index_min: The state must include the entry at this index.
        report: Receives the progress.
    """

    def __init__(self, request: Callable[[ReadState], Response], index_min: int, report: Report) -> None:
        self._request = request
        self._report = report
        _, (data, is_last), self._position = _checked(request(ReadState(index_min, cursor=None)), expected=None)
        header, *parts = _unpack(data)
        self._space_headers, *self._store_fields = header
        self._tree_names = _trees_of(self._space_headers)
        #: The latest response. Further requests are needed only for items outside of it.
        self._window = _window_of(parts, is_last)
        #: The cursor after which that response begins.
        self._cursor = ("", b"")
        #: The state. It has all spaces, but each is empty until it is loaded.
        self.store = Store(dict.fromkeys(self._space_headers, EMPTY), *self._store_fields)

    def load(self, names: Iterable[str]) -> None:
        """Load all records of some spaces, and verify their checksums. A space need not exist."""
        headers = {name: self._space_headers[name] for name in names if name in self._space_headers}
        loader = SnapshotLoader()
        loader.feed(msgpack.packb((headers, *self._store_fields)))
        trees = _trees_of(headers)
        for number, name in enumerate(trees):
            self._report("Records", number, len(trees))
            for part in self._parts_of(name):
                loader.feed(msgpack.packb(part))
        self.store.spaces.update(loader.finish().spaces)

    def load_keys(self, name: str, keys: Iterable[bytes]) -> None:
        """Load the records of a space that have one of the keys. They lose their insertion order."""
        if name not in self._space_headers:
            return
        is_ordered, *_ = self._space_headers[name]
        space = EMPTY
        window = None
        records = tree.EMPTY
        for key in sorted(keys):
            self._seek(name, key)
            if window is not self._window:
                window = self._window
                records = tree.build(*tree.cut(b"".join(part.data for part in window.parts if part.name == name)))
            if (record := tree.get(records, key)) is not None:
                space = space.write(key, record[:-NUMBER_SIZE] if is_ordered else record)
        self.store.spaces[name] = space

    def release(self) -> None:
        """Let the leader free the state soon, instead of waiting for further requests."""
        with suppress(RequestError):
            self._request(ReadState(self._position.log_index, _END))

    def _parts_of(self, name: str) -> Iterator[_Part]:
        """Yield all parts of a tree."""
        self._seek(name, key=b"")
        while True:
            yield from (part for part in self._window.parts if part.name == name)
            if self._window.end[0] != name:
                return
            self._fetch(self._window.end)

    def _seek(self, name: str, key: bytes) -> None:
        """Move the window to a key of a tree, unless it is already there."""
        if not self._cursor < (name, key) <= self._window.end:
            self._fetch(self._cursor_before(name, key))
        while self._window.end < (name, key):
            self._fetch(self._window.end)

    def _cursor_before(self, name: str, key: bytes) -> tuple[str, bytes]:
        """Return a cursor shortly before a key of a tree."""
        if key.endswith(b"\0"):
            return name, key[:-1]
        if key:
            return name, key[:-1] + bytes([key[-1] - 1, 0xFF])
        # No key precedes the empty one, so return a name between this tree and the previous one.
        position = bisect_left(self._tree_names, name)
        previous = self._tree_names[position - 1] if position else ""
        return previous + "\0", b""

    def _fetch(self, cursor: tuple[str, bytes]) -> None:
        response = self._request(ReadState(self._position.log_index, cursor))
        data, is_last = _checked(response, self._position).value
        self._window = _window_of(_unpack(data), is_last)
        self._cursor = cursor


def _checked(response: Response, expected: Position | None) -> Response:
    if response.value is None or expected not in (None, response.position):
        raise _StateGoneError
    return response


def _unpack(data: bytes) -> list[Any]:
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=len(data))
    unpacker.feed(data)
    return [*unpacker]


def _window_of(values: list[Any], is_last: bool) -> _Window:
    parts = [_Part(*value) for value in values]
    for part in parts:
        if crc32(part.data) != part.checksum:
            raise ValueError(f"a part of {part.name} does not match its checksum")
    if is_last:
        return _Window(parts, _END)
    if not parts:  # The header has filled the first response.
        return _Window(parts, ("", b""))
    _, leaves = tree.cut(parts[-1].data)
    last_key, _ = next(tree.items(leaves[-1], reverse=True))
    return _Window(parts, (parts[-1].name, last_key))


def _trees_of(space_headers: Mapping[str, Any]) -> list[str]:
    """Return the sorted names of the trees of those spaces that are not empty."""
    names = []
    for name, (is_ordered, _next_number, length, *_) in space_headers.items():
        if length:
            names += [name, ORDER + name] if is_ordered else [name]
    return sorted(names)


def read_excerpt(cluster: Source, select: Callable[[Excerpt], None], report: Report = lambda *_: None) -> Store | None:
    """Return the records that ``select`` loads, from a state with everything that was committed before this call.

    If the leader changes meanwhile, ``select`` is called again, with a new `Excerpt`. Returns None if the leader
    responds, but does not send its state in time, because those requests wait behind the application's queries.

    Raises:
        ZmqRaftError: The cluster does not respond, has no objects, or keeps making the copy start over.
    """
    with (
        confirmed_read(cluster) as index,
        Client(cluster.urls, timeout=cluster.timeout, **cluster.client_options) as client,
    ):
        channel, timeout = channel_of(client)

        async def request(operation: ReadState) -> Response:
            response: Response = await channel.driver.send(Call.of(lambda: operation, channel.driver.now() + timeout))
            return response

        for _ in range(_RESTARTS_MAX + 1):
            try:
                excerpt = Excerpt(lambda operation: run(request(operation)), index, report)
                select(excerpt)
            except _StateGoneError:
                continue
            except RequestTimeoutError:
                return None
            excerpt.release()
            return excerpt.store
    raise ZmqRaftError(
        f"reading the state has started over {_RESTARTS_MAX} times, because the leader kept changing or too many "
        "processes were copying its state. Check the cluster with zmqraft status, and try again"
    )
