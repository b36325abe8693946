"""An embedded peer with a custom state machine, which tracks who is in which room."""

import asyncio
import json

from zmqraft.asyncio import StateMachineBase, build_peer
from zmqraft.protocol import EntryBatch
from zmqraft.server import DataSettings, PeerAddress, Settings


class Rooms(StateMachineBase):
    def __init__(self) -> None:
        self.rooms: dict[str, str] = {}

    async def apply_entries(self, entries: EntryBatch, term: int) -> list[str | None]:
        return [self.enter(*json.loads(entry.data)) if entry.is_state else None for entry in entries]

    def enter(self, person: str, room: str) -> str | None:
        """Move a person to a room, and return the previous room."""
        left = self.rooms.get(person)
        self.rooms[person] = room
        return left


async def main() -> None:
    settings = Settings(
        id="1",
        secret=b"name of the cluster",
        peers=(PeerAddress("1", "tcp://127.0.0.1:8047"),),
        data=DataSettings("/tmp/zmqraft-rooms"),
    )
    machine = Rooms()
    async with build_peer(settings, state_machine=lambda _: machine) as peer:
        await peer.update(json.dumps(["Ada", "library"]).encode())
        left = await peer.update(json.dumps(["Ada", "garden"]).encode())  # the result of `enter` on this peer
        await peer.read_index()  # makes the following read linearizable
        print(f"Ada left the {left} for the {machine.rooms['Ada']}")


asyncio.run(main())
