"""What a program with replicated objects does in the background to keep the cluster going.

It introduces itself to the others. As the leader, it tells the time, writes entries when something expires, and has the
states compared. If its own state is wrong, it gets that of another peer.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final

from zmqraft.errors import NotSupportedError, ReplicaFailedError, RequestError, RequestExpiredError, StorageError
from zmqraft.replicated.clock import reached_by_majority
from zmqraft.replicated.questions import AT_ONCE, ask, fetch_state
from zmqraft.replicated.replica import encode_call

if TYPE_CHECKING:
    from zmqraft.replicated.node import Node
    from zmqraft.replicated.runner import Task

__all__ = ["Duties"]

logger = logging.getLogger(__name__)

#: The log is compacted when its entries have about this many bytes, or as many as the state. The limits are drawn at
#: random, because all peers would be slow if they took their snapshots at the same time.
_COMPACT_BYTES: Final = 64 * 1024 * 1024
_COMPACT_FACTORS: Final = (0.75, 1.5)
#: How often the states are compared while there are commands, in seconds.
_CHECK_INTERVAL: Final = 60.0
#: About how many parts of a state to compare at once. All peers do this at the same entry, so it must not take long.
_CHECK_PARTS: Final = 64
#: How long to sleep at most, in seconds.
_SLEEP_MAX: Final = 0.25
#: A peer that still waits for others after this many seconds says so.
_PATIENCE: Final = 1.0
#: The timeout for connecting to a peer and one RPC, in seconds. With keys, that takes about five round trips.
_PROBE_TIMEOUT: Final = 1.5
_WRITE_DEADLINE: Final = 5.0
#: If its clock and the time of the log differ by more than this, the leader asks the other peers for their clocks.
_DOUBT_US: Final = 10_000_000
#: How long to wait for a peer whose state may be copied, in seconds. Its program may be busy.
_SOURCE_PATIENCE: Final = 10.0
#: How long to wait between attempts to copy the state of another peer, in seconds. The delay doubles after each attempt
#: that found a peer with a state, until the copy has been right for that long.
_REBUILD_DELAY, _REBUILD_DELAY_MAX = 5.0, 600.0


class Duties:
    """A task that does one thing at a time."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._task: Task | None = None
        #: When to introduce this program again if the leader has not answered.
        self._introduce_at = -math.inf
        self.check_interval_s = _CHECK_INTERVAL
        self._checked_at = node.now()
        self._reported = 0
        #: Which part of a large state was compared last.
        self._turn = 0
        self._expire_at = -math.inf
        #: When to ask the others for their clocks again.
        self._ask_at = -math.inf
        self._compact_factor = random.SystemRandom().uniform(*_COMPACT_FACTORS)
        self._rebuild_at = -math.inf
        self._rebuild_delay = _REBUILD_DELAY
        #: The last message about missing peers, and since when there has been no leader.
        self._said = ""
        self._leaderless_since = node.now()
        #: What this process had applied as an observer. 0 if the log of the cluster is known to contain that.
        self._observed_index = 0
        #: Whether the log says that the leader refuses this peer's entries because of a wrong clock.
        self._is_refused = False

    def start(self, observed_index: int) -> None:
        """Start the task. This process has applied the entries up to ``observed_index`` as an observer."""
        self._leaderless_since = self._node.now()
        self._observed_index = observed_index
        self._task = self._node.runner.start(f"zmqraft {self._node.replica.id} duties", self._run())

    def join(self) -> None:
        """Wait for the end of the task. The node must be closed."""
        if self._task is not None:
            self._task.join()

    async def _run(self) -> None:
        node = self._node
        while not node.is_closed:
            await node.wake.wait(node.now() + self._sleep_s())
            if not node.raft.is_admitted:
                # The peer must not seem ready, or a rolling deployment would go on to replace the next disk.
                self._leaderless_since = node.now()
                continue
            try:
                await self._watch_leader()
                node.answers.send_states()
                node.runner.call_soon(node.answers.look_again)
                await self._do_next(node.now())
            except (RequestError, StorageError) as error:
                if isinstance(error, RequestExpiredError) and not self._is_refused:
                    self._is_refused = True
                    warning = "%s: %s With a wrong clock, this peer cannot use its objects after a start"
                    logger.warning(warning, node.replica.id, error)
                elif not node.is_closed:
                    logger.debug("%s: a background task failed; trying again: %s", node.replica.id, error)
            except Exception as error:
                logger.error("%s: a background task failed: %r", node.replica.id, error, exc_info=error)

    def _sleep_s(self) -> float:
        left_s = self._left_s()
        return min(left_s, _SLEEP_MAX) if left_s > 0 and self._is_in_charge else _SLEEP_MAX

    @property
    def _is_in_charge(self) -> bool:
        """Whether this peer writes what only one has to write: the leader, or the first peer if that has no objects."""
        raft, replica = self._node.raft, self._node.replica
        if raft.state == "leader":
            return True
        members = replica.agreement.members
        return raft.leader_id not in (None, *members) and replica.id == min(members, default=None)

    def _left_s(self) -> float:
        """Return the time until an object expires."""
        expiry = self._node.expiry
        return math.inf if expiry is None else expiry - self._leader_time_us() / 1e6

    async def _do_next(self, now: float) -> None:
        node, replica = self._node, self._node.replica
        is_in_charge, interval_s = self._is_in_charge, self.check_interval_s
        if node.failure is not None:
            if now >= self._rebuild_at:
                self._rebuild_at = now + self._rebuild_delay
                await self._rebuild()
            return
        if now >= self._rebuild_at:
            self._rebuild_delay = _REBUILD_DELAY
        if now >= self._introduce_at and not (replica.is_known and node.clock.is_set):
            await self._introduce(now)
        if self._observed_index and node.raft.leader_id is not None:
            with contextlib.suppress(NotSupportedError):
                if await node.runner.result(node.raft.read_index(timeout=_WRITE_DEADLINE)) < self._observed_index:
                    node.forget_history()
                    return
            self._observed_index = 0
        # If the peer in charge does not write something, another one does so later.
        if is_in_charge and (replica.wants_clock or self._is_in_doubt):
            await self._tell_time()
        elif node.clock.is_set and self._left_s() <= (0 if is_in_charge else -_PATIENCE) and now >= self._expire_at:
            expiry = node.expiry
            await self._write("expire")
            if node.expiry == expiry:
                # The object has not removed what has expired.
                self._expire_at = now + _PATIENCE
        elif replica.is_suspect and replica.is_live and now >= self._checked_at + 0.1 * interval_s:
            # Not at once after the last comparison, because such a command may be called often, and the state be large.
            await self._write("check")
        elif (
            (replica.has_news or self._turn)
            and node.clock.is_set  # otherwise the entry would have the time of this machine, which may be wrong
            and now >= self._checked_at + interval_s * (1 if is_in_charge else 2)
        ):
            self._checked_at = now
            turns = max(1, replica.parts // _CHECK_PARTS)
            self._turn = (self._turn + 1) % turns
            await self._write("check", turn=self._turn, turns=turns)
        index, digests = replica.digests
        if index > self._reported:
            self._reported, self._checked_at = index, now
            await self._write("report", id=replica.id, index=index, digests=digests)
        if node.has_caught_up and node.entries_size > self._compact_factor * max(_COMPACT_BYTES, node.state_size):
            node.entries_size = 0
            self._compact_factor = random.SystemRandom().uniform(*_COMPACT_FACTORS)
            node.raft.compact(force=False).add_done_callback(self._compacted)

    async def _introduce(self, now: float) -> None:
        """Tell the other programs what this one knows. Then the leader tells the time, and the peer can serve."""
        node = self._node
        # After this, everything that was committed before the start is applied.
        await node.runner.result(node.raft.read_index(timeout=_PATIENCE))
        node.live_from = node.replica.index
        await self._write("hello", id=node.replica.id, schema=node.replica.schema, members=[*node.peers])
        if self._introduce_at > -math.inf:
            # The peer in charge did not do this the first time.
            await self._tell_time()
        self._introduce_at = now + _PATIENCE

    @property
    def _is_in_doubt(self) -> bool:
        """Whether this clock and the time of the log differ: the clock is wrong, or the machine has slept."""
        clock, now = self._node.clock, self._node.now()
        return clock.is_set and now >= self._ask_at and abs(self._wall_us() - clock.time_us(now)) > _DOUBT_US

    async def _tell_time(self) -> None:
        """Write the time to the log. After a start or in doubt, ask the others first."""
        if not self._node.clock.is_set or self._is_in_doubt:
            await self._ask_clocks()
            if self._is_in_doubt:
                # The clock of this machine is wrong, and may stay so.
                self._ask_at = self._node.now() + self.check_interval_s
        await self._write("clock")

    async def _ask_clocks(self) -> None:
        """Get the time of the log from a peer that knows it, or move it ahead to what the clocks of a majority say."""
        node, ahead_us = self._node, [0]
        for url in self._others.values():
            with contextlib.suppress(RequestError), contextlib.closing(node.runner.connect(url, node.secret)) as client:
                time_us, clock_us = await ask(node, client, [AT_ONCE, "time"], _PROBE_TIMEOUT)
                if time_us and not node.clock.is_set:
                    node.clock.set(time_us, node.now())
                    return
                ahead_us.append(clock_us - self._wall_us())
        # Peers without objects do not answer, so only the others have to.
        reached_us = reached_by_majority(ahead_us, len(node.replica.agreement.members))
        if reached_us is not None:
            node.clock.set(self._wall_us() + reached_us, node.now())

    def _wall_us(self) -> int:
        return int(self._node.runner.wall_seconds() * 1e6)

    async def _write(self, name: str, **arguments: Any) -> None:
        """Write an entry of the peer itself, and wait until it is applied here."""
        # Only the leader tells the time.
        time_us = self._leader_time_us() if name in ("clock", "expire", "check") else 0
        node = self._node
        data = encode_call(node.replica.codec, name, time_us, arguments, {})
        request_id = node.runner.new_request_id()
        await node.runner.result(node.raft.update(data, request_id=request_id, timeout=_WRITE_DEADLINE))

    def _leader_time_us(self) -> int:
        clock, now = self._node.clock, self._node.now()
        if clock.is_set and self._node.raft.state != "leader":
            # Only the leader may correct the time. Otherwise, one peer with a wrong clock could end leases early.
            return clock.time_us(now)
        return clock.leader_time_us(now, self._node.runner.wall_seconds())

    def _compacted(self, compacting: Future[int]) -> None:
        if (error := compacting.exception()) is not None and not self._node.is_closed:
            logger.error("%s: cannot compact the log: %s", self._node.replica.id, error)

    async def _rebuild(self) -> None:
        """Get the state of another peer, unless the objects of all others have failed, too."""
        node = self._node
        known, failed = node.replica.agreement.schemas, 0
        # Peers without objects would not answer, so they come last.
        for peer_id, url in sorted(self._others.items(), key=lambda peer: peer[0] not in known):
            if await self._unresponsive({peer_id: url}):
                continue
            try:
                with contextlib.closing(node.runner.connect(url, node.secret)) as client:
                    await ask(node, client, [AT_ONCE, "time"], _SOURCE_PATIENCE)
                    self._rebuild_delay = min(2 * self._rebuild_delay, _REBUILD_DELAY_MAX)
                    if node.raft.state == "leader":
                        # Clients ask the leader for results.
                        with contextlib.suppress(RequestError, ValueError):
                            await node.runner.result(node.raft.transfer_leadership())
                    index, parts = await fetch_state(node, client, node.begin_rebuild())
                    node.rebuild(index, parts)
            except ReplicaFailedError:
                failed += 1
            except RequestError as error:
                logger.debug("%s: cannot copy the state of %s: %s", node.replica.id, peer_id, error)
            else:
                # A restart would otherwise lead to the wrong state again.
                node.entries_size = math.inf
                logger.warning(
                    "%s: copied the state of the objects from %s, up to entry %d", node.replica.id, peer_id, index
                )
                return
        if failed == len(self._others):
            node.remain_failed()

    # --- missing peers ------------------------------------------------------------------------------------------------

    @property
    def _others(self) -> dict[str, str]:
        """The urls of the other peers, by id."""
        return {peer_id: url for peer_id, url in self._node.peers.items() if peer_id != self._node.replica.id}

    async def _watch_leader(self) -> None:
        """Log which peers do not respond if there has been no leader for a while, unless that was the last message."""
        node, now = self._node, self._node.now()
        if node.raft.leader_id is not None:
            self._leaderless_since, self._said = now, ""
            return
        if now < self._leaderless_since + _PATIENCE:
            return
        if node.replica.id in node.peers:
            silent = await self._unresponsive(self._others, lambda: node.raft.leader_id is not None)
            if node.is_closed or node.raft.leader_id is not None:
                return
            text = "waiting for a majority" if 2 * len(silent) > len(self._others) else "waiting for a leader"
            if silent:
                text += f"; {' and '.join(silent)} {'is' if len(silent) == 1 else 'are'} not responding"
        else:
            # With keys, the members refuse this peer.
            text = "waiting for the members; if they run, add this peer to them with zmqraft member add"
        if text != self._said:
            self._said = text
            logger.warning("%s: %s", node.replica.id, text)

    async def _unresponsive(self, urls: dict[str, str], abort: Callable[[], bool] = lambda: False) -> list[str]:
        """Probe peers concurrently. Return the ids of those without a response at the timeout, or at ``abort()``."""
        node, probes = self._node, {}
        with contextlib.ExitStack() as stack:
            for peer_id, url in urls.items():
                client = stack.enter_context(contextlib.closing(node.runner.connect(url, node.secret)))
                probes[peer_id] = client.submit_config(timeout=_PROBE_TIMEOUT)
            while not (node.is_closed or abort() or all(probe.done() for probe in probes.values())):
                await node.wake.wait(node.now() + _SLEEP_MAX)
            return [peer_id for peer_id, probe in probes.items() if not probe.done() or probe.exception()]
