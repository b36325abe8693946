"""Updates submitted through a peer in this process, and the results from its state machine.

An update goes to the leader over the network, like any client's update, even if this peer is the leader. Its result is
the local state machine's return value for the entry. While no local update is pending, applying entries has no extra
cost.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import zmq

from zmqraft.client.arguments import Bytes, deadline_after
from zmqraft.client.clients import ZmqRaftClient
from zmqraft.client.io.io_thread import RequestFuture, check_process, complete
from zmqraft.client.session.entries_request import ReadIndexRequest
from zmqraft.client.session.requests import Request, RequestContext
from zmqraft.errors import ClosedError, RequestTimeoutError, ResultForgottenError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.request_id import new_request_id
from zmqraft.server.config.settings import Settings


@dataclass(slots=True, eq=False)
class _LocalUpdate:
    """A pending update from a caller in this process."""

    request_id: bytes
    future: Future[Any] = field(default_factory=RequestFuture)
    #: Whether the entry was applied locally after the call.
    is_applied: bool = False
    #: The state machine's return value for the entry.
    result: Any = None


class PrivateContext(zmq.Context[zmq.Socket[bytes]]):
    """A singleton context for internal clients, since the application may exhaust or terminate the global context."""

    _instance = None


class _UnsentRequest(Request):
    """A request that is never sent, so that it can only time out."""

    __slots__ = ()

    def prepare(self, session: RequestContext, now: float) -> bool:
        return False


class InternalClient(ZmqRaftClient):
    """A client inside a peer, which learns of leader and membership changes directly from that peer.

    ``local_urls`` is `Settings.local_urls`, and ``options`` are the fields of `ClientOptions`.
    """

    def __init__(
        self, peers: Iterable[tuple[str, str]], local_urls: Mapping[str, str] | None = None, **options: Any
    ) -> None:
        local_urls = dict(local_urls or {})
        super().__init__(dict(peers) | local_urls, context=PrivateContext.instance(), **options)
        self._session.local_urls = local_urls

    def pin_cluster(self, cluster_id: str | None) -> None:
        """Ignore peers of other clusters. Call this before the first request."""
        self._session.cluster_id = cluster_id

    def follow(self, leader_id: str | None, peers: Sequence[tuple[str, str]]) -> None:
        """Update the members, as ``(id, url)`` pairs, and switch to the leader if it is known."""
        self._driver.call(partial(self._session.follow, leader_id, peers))

    def submit_read_index(self, *, timeout: float | None) -> Future[int]:
        """Return a future of the result of `read_index`."""
        return cast("Future[int]", self._send(ReadIndexRequest(), timeout))

    def start_timer(self, deadline: float) -> Future[None]:
        """Return a future that fails with RequestTimeoutError at a monotonic time, even if the peer's threads hang."""
        return cast("Future[None]", self._send(_UnsentRequest([b""]), max(deadline - time.monotonic(), 1e-6)))

    def in_io_thread(self) -> bool:
        """Return whether the caller runs in the client's thread."""
        return not self._driver.can_wait()


class LocalUpdates:
    """Tracks local updates and reads until they are applied.

    Thread-safe, but only the applying thread may call `on_apply` and `on_restore`. ``connect`` is `Platform.connect`.
    """

    def __init__(
        self, settings: Settings, last_applied: int, connect: Callable[[list[tuple[str, str]]], InternalClient]
    ) -> None:
        self._settings = settings
        self._connect = connect
        #: The last applied index. The engine's copy lags slightly behind.
        self.last_applied = last_applied
        self._peer_urls = settings.link_urls(dict(settings.peer_urls))
        self._client: InternalClient | None = None
        self._closed = False
        self._reason: BaseException | None = None
        self._process_id = os.getpid()
        # Reentrant, because a signal handler may close the peer.
        self._lock = threading.RLock()
        self._updates: dict[bytes, list[_LocalUpdate]] = {}
        #: A heap of (index, tie breaker, future). Each future completes when its index is applied.
        self._waiters: list[tuple[int, int, Future[int]]] = []
        self._sequence = itertools.count()

    def update(self, data: Bytes, request_id: bytes | None, timeout: float | None) -> Future[Any]:
        """See `ZmqRaft.update`."""
        client, deadline = self._open_client(), _deadline(timeout)
        update = _LocalUpdate(request_id or new_request_id())
        # Before another thread can need the lock of this future, which KeyboardInterrupt may leave held.
        update.future.add_done_callback(lambda future: commit_future.cancel() if future.cancelled() else None)
        with self._lock:
            self._updates.setdefault(update.request_id, []).append(update)
        try:
            commit_future: Future[int] = client.submit_update(data, request_id=update.request_id, timeout=timeout)
        except BaseException as error:
            self._discard(update)
            if isinstance(error, ClosedError):
                self._check_open()  # The client does not know why the peer has just closed it.
            raise
        commit_future.add_done_callback(lambda future: self._on_committed(update, deadline, future))
        return update.future

    def wait_applied(self, index: int) -> Future[int]:
        """See `ZmqRaft.wait_applied`."""
        check_process(self._process_id, "peer")
        future: Future[int] = RequestFuture()
        with self._lock:
            self._check_open()
            heapq.heappush(self._waiters, (index, next(self._sequence), future))
        self._wake()
        return future

    def read_index(self, timeout: float | None) -> Future[int]:
        """See `ZmqRaft.read_index`."""
        future, deadline = RequestFuture[int](), _deadline(timeout)
        try:
            read_future = self._open_client().submit_read_index(timeout=timeout)
        except ClosedError:
            self._check_open()  # The client does not know why the peer has just closed it.
            raise
        future.add_done_callback(lambda done: read_future.cancel() if done.cancelled() else None)
        read_future.add_done_callback(lambda done: self._on_read_index(future, deadline, done))
        return future

    def in_client_thread(self) -> bool:
        """Return whether the caller runs in the thread that `close` joins."""
        client = self._client
        return client is not None and client.in_io_thread()

    def on_cluster_change(self, leader_id: str | None, peer_urls: Mapping[str, str]) -> None:
        """Redirect in-flight and future requests to the leader, if it is known. Called in the peer's thread.

        ``peer_urls`` holds the current members, because the peers in the settings may all have been removed.
        """
        with self._lock:
            self._peer_urls = dict(peer_urls)
            client = self._client
        if client is not None:
            with contextlib.suppress(ClosedError):
                client.follow(leader_id, [*peer_urls.items()])

    def on_apply(self, batch: EntryBatch, results: Sequence[Any] | None) -> None:
        """Record an applied batch and the state machine's results, if any."""
        # Store the results first, so that a thread that sees the new index also sees them.
        if self._updates:
            self._find_results(batch, results)
        self.last_applied = batch.last_index
        # A new waiter registers first and then reads the index. The opposite order here prevents a lost wake-up.
        if self._waiters:
            self._wake()

    def on_restore(self, index: int) -> None:
        """Record that a snapshot has replaced entries that were never applied."""
        self.last_applied = index
        if self._waiters:
            self._wake()

    def close(self, reason: BaseException | None = None) -> None:
        """Fail all pending futures with ClosedError. ``reason`` is the error that stopped the peer, if any."""
        with self._lock:
            self._closed, self._reason = True, reason
            client = self._client
            futures = [update.future for duplicates in self._updates.values() for update in duplicates]
            futures += [future for _, _, future in self._waiters]
            self._updates.clear()
            self._waiters.clear()
        if client is not None:
            client.close()
        for future in futures:
            complete(future, error=self._closed_error())

    def _known_peers(self) -> list[tuple[str, str]]:
        """Return the ``(id, url)`` pairs that a new client should query for the leader, in order."""
        members = self._peer_urls
        urls = self._settings.link_urls(dict(self._settings.peer_urls)) | members
        # This peer comes first, because it tracks the leader. Peers that appear only in the settings come last, because
        # they may have been removed.
        return sorted(urls.items(), key=lambda peer: (peer[0] != self._settings.id, peer[0] not in members))

    def _open_client(self) -> InternalClient:
        check_process(self._process_id, "peer")
        with self._lock:
            self._check_open()
            if self._client is None:
                self._client = self._connect(self._known_peers())
            return self._client

    def _check_open(self) -> None:
        if self._closed:
            raise self._closed_error()

    def _closed_error(self) -> ClosedError:
        return ClosedError("the peer is closed" if self._reason is None else f"the peer has failed: {self._reason}")

    def _discard(self, update: _LocalUpdate) -> None:
        with self._lock:
            duplicates = self._updates.get(update.request_id, [])
            if update in duplicates:
                duplicates.remove(update)
            if not duplicates:
                self._updates.pop(update.request_id, None)

    # --- in the client's thread -------------------------------------------------------------------------------------

    def _on_committed(self, update: _LocalUpdate, deadline: float, commit_future: Future[int]) -> None:
        try:
            index = commit_future.result()
            self._wait_applied_until(index, deadline).add_done_callback(partial(self._finish, update, index))
        except Exception as error:
            self._discard(update)
            complete(update.future, error=self._closed_error() if self._closed else error)

    def _on_read_index(self, future: Future[int], deadline: float, read_future: Future[int]) -> None:
        try:
            index = read_future.result()
            self._wait_applied_until(index, deadline).add_done_callback(partial(_copy, future, index))
        except Exception as error:
            complete(future, error=self._closed_error() if self._closed else error)

    def _wait_applied_until(self, index: int, deadline: float) -> Future[int]:
        """Like `wait_applied`, but cancel the future at the deadline."""
        applied = self.wait_applied(index)

        def expire(timer: Future[None]) -> None:
            if not timer.cancelled() and isinstance(timer.exception(), RequestTimeoutError):
                applied.cancel()

        if deadline < math.inf and not applied.done():
            timer = self._open_client().start_timer(deadline)
            timer.add_done_callback(expire)
            applied.add_done_callback(lambda _: timer.cancel())
        return applied

    # --- after entries are applied, in any thread -------------------------------------------------------------------

    def _find_results(self, batch: EntryBatch, results: Sequence[Any] | None) -> None:
        with self._lock:
            for position in range(len(batch)):
                for update in self._updates.get(batch.request_id(position), ()):
                    update.is_applied = True
                    update.result = None if results is None else results[position]

    def _wake(self) -> None:
        due = []
        with self._lock:
            while self._waiters and self._waiters[0][0] <= self.last_applied:
                due.append(heapq.heappop(self._waiters)[2])
        for future in due:
            complete(future, self.last_applied)

    def _finish(self, update: _LocalUpdate, index: int, applied: Future[int]) -> None:
        self._discard(update)
        if applied.cancelled() or applied.exception() is not None:
            _copy(update.future, index, applied)
        elif update.is_applied:
            complete(update.future, update.result)
        else:
            complete(update.future, error=ResultForgottenError(index))


def _deadline(timeout: float | None) -> float:
    return math.inf if timeout is None else deadline_after(timeout, time.monotonic())


def _copy(future: Future[Any], index: int, applied: Future[int]) -> None:
    """Pass on the outcome of waiting for an entry."""
    if applied.cancelled():
        complete(
            future, error=RequestTimeoutError(f"entry {index} is committed, but this peer did not apply it in time")
        )
    elif (error := applied.exception()) is not None:
        complete(future, error=error)
    else:
        complete(future, applied.result())
