"""A leader's executor with its objects, for tests without threads or sockets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated import ObjectLimits, manifests
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.caller.calls import Callee, hash_key
from zmqraft.replicated.leader.executor import Proposal
from zmqraft.replicated.leader.inline import InlineLeader
from zmqraft.replicated.messages import Announce, Invocation, decode_result
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.catalog import Objects
from zmqraft.replicated.store.objects import BoundCommand
from zmqraft.replicated.store.records import SnapshotLoader, Store
from zmqraft.replicated.store.view import View
from zmqraft.server.host.interface import Shortage

START_US = 1_800_000_000_000_000
NO_DATA = Store({})
WRITER = Caller("public key", "web", KeyRole.WRITER)


class Leader(InlineLeader):
    """Continues from ``store``. The clocks of all ``members`` are right, and they report unless they are ``down``."""

    disk_shortage: str | None = None

    def __init__(
        self,
        objects: Objects,
        store: Store = NO_DATA,
        *,
        peer_id: str = "a",
        members: Sequence[str] = "a",
        down: str = "",
        types: Iterable[type] = (),
        wall_us: int = 0,
        **limits: Any,
    ) -> None:
        catalog = catalog_of(objects, types)
        super().__init__(peer_id, catalog, ObjectLimits(**limits), store, wall_us or store.time_us or START_US)
        self.proposals: list[Proposal] = []
        self.executor.members, self.down = members, down
        self.view = View(catalog, lambda: self.store, self.wall_seconds)
        self.view.adopt(catalog)
        self.run()

    def shortage(self) -> Shortage | None:
        return None if self.disk_shortage is None else Shortage(self.disk_shortage, allows_deletes=True)

    def run(self) -> None:
        for member_id in {*self.executor.members} - {self.services.peer_id, *self.down}:
            self.clock.report(member_id, self.wall_us, self.now())
        super().run()

    def commit(self, proposal: Proposal) -> None:
        super().commit(proposal)
        assert self.store.checksum == proposal.store.checksum
        self.proposals.append(proposal)

    def invocation(
        self, command: BoundCommand[..., Any], *args: Any, key: str | None = None, **kwargs: Any
    ) -> Invocation:
        definition = self.services.catalog.commands[command.name].definition
        callee = Callee(command.name, command.method, definition.codec, definition.code)
        return callee.invocation(args, kwargs, None if key is None else hash_key(key), 2**30)

    def apply(self, command: BoundCommand[..., Any], *args: Any, key: str | None = None, **kwargs: Any) -> Any:
        codec = self.services.catalog.commands[command.name].definition.codec
        return decode_result(codec, self.call(self.invocation(command, *args, key=key, **kwargs)))

    def announce(self, member_id: str, objects: Objects) -> None:
        """Let another member report that its code has these objects."""
        self.request(Announce(member_id, self.wall_us, manifests.encode(catalog_of(objects))))

    def transactions(self) -> list[entries.Committed]:
        """Return the transactions that this leader has logged, without its bookkeeping and fragmented entries."""
        payloads = [proposal.payloads[0] for proposal in self.proposals if len(proposal.payloads) == 1]
        return [each for payload in payloads for each in entries.decode(payload)[1] if each.revision]


def view_of(objects: Objects, store: Store, types: Iterable[type] = ()) -> None:
    """Let objects show a store, as on a follower."""
    catalog = catalog_of(objects, types)
    View(catalog, lambda: store, lambda: 0.0).adopt(catalog)


def reloaded(store: Store) -> Store:
    """Return a store after a round trip through a snapshot."""
    loader = SnapshotLoader()
    for part in store.parts():
        loader.feed(part)
    return loader.finish()


def contents(store: Store) -> object:
    """Return everything in a store, without the shape of its trees."""
    spaces = {name: ([*space.items()], [*space.keys()], space[2:]) for name, space in store.spaces.items()}
    return spaces, store[1:]
