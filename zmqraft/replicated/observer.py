"""Follows the log of a cluster for programs that are not members of it."""

from __future__ import annotations

import contextlib
import heapq
import itertools
import logging
import math
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final

from zmqraft.client.session.requests import ClusterInfo, IdleTimeout
from zmqraft.errors import ClosedError, NotSupportedError, RequestError, RequestTimeoutError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.url import urls_with_keys
from zmqraft.replicated.questions import ENTRIES_PATIENCE, ask, fetch_state

if TYPE_CHECKING:
    from zmqraft.replicated.node import Node
    from zmqraft.replicated.runner import Connection, Task

__all__ = ["Observation"]

logger = logging.getLogger(__name__)

#: A peer that does not answer for so many seconds is given up, and the next one is asked.
_PATIENCE: Final = IdleTimeout(ENTRIES_PATIENCE + 0.75)
#: The pause after all peers were asked in vain, in seconds.
_RETRY_DELAY: Final = 0.2
#: The pause after this program could not use the state of a peer, in seconds.
_FAILURE_DELAY: Final = 10.0


class Observation:
    """Passes entries from any peer to a node, and commands from the node to the leader. It is a `Link`."""

    state = "observer"
    error = None
    is_admitted = True
    accepts_proposals = False

    def __init__(self, node: Node) -> None:
        self._node = node
        self._client = node.runner.connect_to_leader(node.peers, node.secret)
        self._on_close: Callable[..., object] = lambda: None
        self._source: str | None = None
        #: The urls of the current members by id. Those that the program knows may all leave.
        self._members: dict[str, str] = {}
        #: What the cluster to which commands go has last said about itself.
        self._cluster: ClusterInfo | None = None
        self._has_state = False
        self._lock = threading.Lock()
        #: (index, tie breaker, deadline, future): what waits until the entries up to there are applied.
        self._waiting: list[tuple[int, int, float, Future[int]]] = []
        self._sequence = itertools.count()
        self._is_closed = False
        #: Set this to end a pause of the task.
        self._wake = node.runner.new_signal()
        self._task: Task | None = None

    @property
    def leader_id(self) -> str | None:
        """The peer that sends the entries, if there is one."""
        return self._source

    def on(self, event: str, callback: Callable[..., object]) -> object:
        """Register the callback for ``close``, which is the only event."""
        if event == "close":
            self._on_close = callback
        return callback

    def start(self) -> None:
        self._task = self._node.runner.start(f"zmqraft {self._node.replica.id} reads", self._run())

    def stop_reading(self) -> None:
        """Pass on no more entries. Commands that are under way still get their results."""
        self._is_closed = True
        self._wake.set()
        if self._task is not None:
            self._task.join()

    def close(self) -> None:
        self.stop_reading()
        self._client.close()
        with self._lock:
            waiting, self._waiting = self._waiting, []
        for *_, future in waiting:
            future.set_exception(ClosedError("the observer is closed"))
        self._on_close()

    # --- calls --------------------------------------------------------------------------------------------------------

    def update(self, data: bytes, *, request_id: bytes | None, timeout: float | None) -> Future[Any]:
        return self._applied(self._client.submit_update(data, request_id=request_id, timeout=timeout), timeout)

    def read_index(self, *, timeout: float | None) -> Future[int]:
        return self._applied(self._client.submit_read_index(timeout=timeout), timeout)

    def _applied(self, request: Future[int], timeout: float | None) -> Future[int]:
        """Return a future that finishes when the entry at the index that a request returns is applied here."""
        future: Future[int] = Future()
        # Otherwise, asyncio could cancel it, and then it would accept no result.
        future.set_running_or_notify_cancel()
        deadline = math.inf if timeout is None else self._node.now() + timeout

        def answered(_: Future[int]) -> None:
            if (error := request.exception()) is not None:
                future.set_exception(error)
            else:
                with self._lock:
                    heapq.heappush(self._waiting, (request.result(), next(self._sequence), deadline, future))
                self.finish_applied()

        request.add_done_callback(answered)
        return future

    def finish_applied(self) -> None:
        """Finish what has waited for the entries that the node has applied by now."""
        index = self._node.replica.index
        due = []
        with self._lock:
            while self._waiting and self._waiting[0][0] <= index:
                due.append(heapq.heappop(self._waiting)[-1])
        for future in due:
            future.set_result(index)

    def _fail_overdue(self) -> None:
        """Fail what has waited too long. Called only while no entries arrive, because it looks at everything."""
        now = self._node.now()
        with self._lock:
            overdue = [each for each in self._waiting if each[2] <= now]
            self._waiting = sorted(each for each in self._waiting if each[2] > now)
        for index, _, _, future in overdue:
            future.set_exception(RequestTimeoutError(f"no peer has sent the entries up to {index} before the deadline"))

    # --- entries; in the task -----------------------------------------------------------------------------------------

    async def _run(self) -> None:
        node, has_said = self._node, False
        while not self._is_closed:
            has_answer = False
            # After a move, the cluster may still know only the old addresses.
            peers = dict.fromkeys([*(node.peers | self._members).items(), *node.peers.items()])
            # If another process is this peer, it is the nearest one.
            for peer_id, url in sorted(peers, key=lambda peer: peer[0] != node.replica.id):
                self._fail_overdue()
                has_answer |= await self._try_peer(peer_id, node.runner.local_urls.get(peer_id, url))
            # The process that is the peer says by itself what is missing.
            if not (has_answer or has_said or node.is_member or self._is_closed):
                logger.warning("%s: waiting for an answer from %s", node.replica.id, " or ".join(node.peers))
            has_said = not has_answer
            await self._wake.wait(node.now() + (_RETRY_DELAY if node.failure is None else _FAILURE_DELAY))

    async def _try_peer(self, peer_id: str, url: str) -> bool:
        """Get entries from a peer until that fails. Return whether it has sent some."""
        node = self._node
        try:
            with contextlib.closing(node.runner.connect(url, node.secret)) as client:
                await self._follow(peer_id, client)
        except RequestError as error:
            logger.debug("%s: cannot get entries from %s: %s", node.replica.id, peer_id, error)
        except Exception as error:
            logger.error("%s: cannot follow the log: %r", node.replica.id, error, exc_info=error)
        has_answered, self._source = self._source is not None, None
        return has_answered

    async def _follow(self, peer_id: str, client: Connection) -> None:
        node = self._node
        # A state may take long, so ask for something short first. That finds a peer that is down much sooner.
        await self._learn_members(client)
        while not self._is_closed:
            if not self._has_state or node.failure is not None:
                index, parts = await fetch_state(node, client, node.begin_rebuild())
                await self._learn_members(client)
                node.rebuild(index, parts)
                self._has_state = True
            index = node.replica.index
            time_us, answer = await ask(node, client, [index + 1, "entries", index], _PATIENCE)
            first_index, frames, history = answer
            if frames is None:
                self._has_state = False
                continue
            entries = EntryBatch.from_frames(first_index, frames)
            if not await self._has_same_log(index, entries, history):
                node.forget_history()
                continue
            node.told_time(time_us, node.now())
            self._source = peer_id
            if frames:
                node.apply(entries)
                if index == 0 or entries.config_positions():  # The first commit settles the cluster id.
                    await self._learn_members(client)
            else:
                self._fail_overdue()
            self.finish_applied()

    async def _has_same_log(self, index: int, entries: EntryBatch, history: int) -> bool:
        """Return whether the log of a peer begins with the entries up to ``index``, which were applied here.

        ``entries`` are the next ones of the peer, and ``history`` is that of its replica after them.
        """
        if entries.first_index > index:
            return self._node.has_same_log(entries, history)
        # The peer is behind. What was applied here is committed, so the leader must have it.
        leader_index = await self._node.runner.result(self._client.submit_read_index(timeout=_PATIENCE))
        return leader_index >= index

    async def _learn_members(self, client: Connection) -> None:
        info = await self._node.runner.result(client.submit_config(timeout=_PATIENCE))
        self._members = urls_with_keys(info.peers, self._node.peers)
        known = self._cluster or info
        if known.cluster_id in (None, info.cluster_id):
            self._cluster = info
        elif info.cluster_id is not None and {*info.peers} == {*known.peers}:
            # The same members have bootstrapped again, and a client never switches to another cluster id.
            self._cluster, previous = info, self._client
            self._client = self._node.runner.connect_to_leader(self._node.peers, self._node.secret)
            previous.close()

    # --- what only members do -----------------------------------------------------------------------------------------

    def send(self, route: tuple[bytes, bytes], frames: Sequence[bytes]) -> None:
        raise NotSupportedError("an observer cannot answer questions")

    def propose(self, updates: Iterable[tuple[bytes, bytes]]) -> None:
        raise NotSupportedError("an observer cannot lead")

    def compact(self, *, force: bool) -> Future[int]:
        raise NotSupportedError("an observer has no log")

    def transfer_leadership(self) -> Future[None]:
        raise NotSupportedError("an observer cannot lead")
