"""Runs the real leases, locks and watches in simulated applications, and checks their guarantees."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

from simulator.app_v1 import Event
from simulator.callers import CODE, LATEST, REFUSALS, Application
from simulator.cluster import SimulatedCluster
from simulator.environment import Violation
from simulator.object_history import ObjectHistory
from zmqraft.errors import CommandError, HistoryLostError, LeaseLostError, LockTimeoutError, SchemaError
from zmqraft.replicated.locks import LeaseBase, LockBase
from zmqraft.replicated.store.locks import LOCKS
from zmqraft.replicated.store.schema import UpgradePendingError

_LOCK: Final = "lock"
_LEASES_MAX: Final = 4
_WATCHES_MAX: Final = 2


class Coordination:
    """The leases, locks and watches of one run. ``counts`` receives statistics."""

    def __init__(self, cluster: SimulatedCluster, history: ObjectHistory, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._history = history
        self._counts = counts
        self._locks: Any = history.view.instance(LOCKS)
        # The acquired leases by id. Those of killed processes stay, because their clocks still run.
        self._leases: dict[int, LeaseBase] = {}
        # The ids of the leases that timers wait for, by call.
        self._timers: dict[int, int] = {}
        #: The applications that hold a lease, or wait for one.
        self.users: list[Application] = []
        self._token = 0
        self._checked_requests: object = None
        # The number of the last event that each watcher has seen.
        self._watched: dict[Application, int] = {}

    # --- leases and locks ---------------------------------------------------------------------------------------------

    async def hold(self, app: Application, work: Callable[[int], Awaitable[None]]) -> None:
        """Hold a lease or the lock for a while. Sometimes, pass the id of the lease to ``work``."""
        if sum(user.process.is_alive for user in self.users) >= _LEASES_MAX:
            return
        random, caller = app.process.random, app.caller.options(timeout=1.0)
        ttl, timeout = random.choice((0.3, 0.8)), random.choice((0, 0.3, None, None))
        is_lock = random.random() < 0.8
        lease = (
            LockBase(caller._channel, caller._lock_terms(_LOCK, ttl, timeout, app.process.name))
            if is_lock
            else LeaseBase(caller._channel, caller._lease_terms(ttl))
        )
        self.users.append(app)
        with contextlib.suppress(*REFUSALS, LeaseLostError, LockTimeoutError):
            await lease._enter()
            if isinstance(lease, LockBase):
                self._on_acquired(app, lease)
            self._leases[lease.id] = lease
            if not is_lock or random.random() < 0.3:
                await work(lease.id)
            await app.process.sleep(random.choice((0.0, 0.05, 0.6)))
            app.note(f"releases lease {lease.id}")
            await lease._exit(None)
        self.users.remove(app)

    def _on_acquired(self, app: Application, lock: LockBase) -> None:
        app.note(f"holds the lock with lease {lock.id} and token {lock.token}")
        self._counts["locks"] += 1
        self._check_holder(lock.id)
        if lock.token <= self._token:
            raise Violation("fencing", f"{app.process.name} gets the token {lock.token} after {self._token}")
        self._token = lock.token

    def _check_holder(self, holder: int | None) -> None:
        for lease_id, lease in self._leases.items():
            if lease_id != holder and isinstance(lease, LockBase) and lease.is_held:
                raise Violation("mutual exclusion", f"lease {lease_id} holds the lock, but the holder is {holder}")

    def on_commit(self) -> None:
        """Check that the lock belongs to the earliest request, and that no earlier holder still relies on it."""
        requests = self._history.stores[-1].spaces.get(f"{LOCKS}.requests")
        if requests is self._checked_requests:
            return
        self._checked_requests = requests
        # A table keeps the order in which the requests were committed.
        queue = [*self._locks.requests.items()]
        if [request.is_held for _, request in queue] != [position == 0 for position in range(len(queue))]:
            raise Violation("lock order", f"the lock does not belong to the first of {queue}")
        self._check_holder(queue[0][0] if queue else None)

    def on_event(self, event: Event) -> None:
        """Check that a lease does not end while its holder can count on it."""
        if event.kind == "set_timer":
            self._timers[event.call] = event.details[-1]
        elif event.kind == "ring" and (lease := self._leases.get(self._timers[event.call])) is not None:
            keeper = lease._acquired()
            # The margin is for clock drift.
            if lease.is_held and keeper.expires_in > 0.2 * keeper.terms.ttl:
                raise Violation("lease", f"lease {lease.id} ends {keeper.expires_in:.3f} s early")

    def stop_checking_leases(self) -> None:
        """Forget the leases before a recovery, which voids their guarantees."""
        self._leases.clear()

    # --- watches ------------------------------------------------------------------------------------------------------

    def start_watch(self, app: Application) -> None:
        """Let an application watch the recent events until it exits, unless there are enough watchers."""
        if app not in self._watched and sum(each.process.is_alive for each in self._watched) < _WATCHES_MAX:
            self._watched[app] = 0
            app.process.spawn(self._keep_watching(app))

    def has_caught_up(self, app: Application) -> bool:
        """Return whether an application has seen the latest event, or does not watch."""
        return not app.process.is_alive or self._watched.get(app) in (None, self._history.length)

    async def _keep_watching(self, app: Application) -> None:
        while True:
            try:
                await self._watch(app)
            except HistoryLostError as error:
                self._counts["lost watches"] += 1
                if not self._may_lose_history():
                    raise Violation("watch", f"{app.process.name} loses its watch without a compaction") from error
            except UpgradePendingError:
                await app.process.sleep(0.1)  # Naming a table is a local read.
            except SchemaError:
                if app.code == LATEST:
                    raise
                del self._watched[app]
                return
            except CommandError:
                # A client has asked before the table was stored.
                if self._watched[app]:
                    raise
                await app.process.sleep(0.1)

    def _may_lose_history(self) -> bool:
        is_compacted = any(peer.log.snapshot.index for peer in self._cluster.peers.values())
        return is_compacted or self._history.is_recovered or self._history.version > 1

    async def _watch(self, app: Application) -> None:
        """Check that the changes add up to each committed state in turn."""
        history, name, random = self._history, app.process.name, app.process.random
        # On a blocking peer, naming the table would wait in real time.
        while app.agent is not None and not app.caller._is_stepwise and not app.agent.started.done():
            await app.process.sleep(0.05)
        was_recovered, length_min = history.is_recovered, history.length
        watch = _watch_recent(app, 0)
        contents: dict[int, Any] = {}
        length: int | None = None
        while True:
            change = await anext(watch)
            app.note(f"sees {change}")
            self._counts["watched changes"] += 1
            if change.is_deleted:
                contents.pop(change.key, None)
            else:
                contents[change.key] = change.value
            if change.revision != change.mod_revision:
                continue
            expected, previous, length = history.recent_at(change.revision), length, max(contents, default=0)
            is_current = was_recovered == history.is_recovered
            if not is_current and expected.get(length) != contents[length]:
                continue  # The leader had sent this before the recovery discarded it.
            if contents != expected:
                raise Violation("watch", f"at revision {change.revision}, {name} has {contents}, not {expected}")
            if (is_current and length < length_min) or previous not in (None, length - 1):
                raise Violation("watch", f"{name} sees event {length} after {previous or length_min}")
            if app.agent is not None and is_current and len(app.bank.journal) < length:
                raise Violation("watch", f"{name} sees event {length} before its objects do")
            if is_current:
                history.check_version(name, length, CODE[app.code].version)
            self._watched[app] = length
            if random.random() < 0.15:
                await app.process.sleep(random.choice((0.0, 0.4)))
                watch = _watch_recent(app, change.revision)


def _watch_recent(app: Application, revision: int) -> Any:
    table = (app.bank, "recent") if app.agent is None else (app.bank.recent,)
    return app.caller.watch(*table, revision=revision)
