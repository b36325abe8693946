"""The types of loop_io.pyx, which documents them."""

from zmqraft.server.engine.queues import Wakeup
from zmqraft.server.transport.sockets import PeerSockets

class LoopIo: ...

class SocketIo(LoopIo):
    has_left: bool
    unhandled_reply: tuple[str, list[bytes]] | None
    def __init__(self, sockets: PeerSockets, queues: Wakeup, engine: Wakeup) -> None: ...

class SimulatedIo(LoopIo):
    def __init__(self, peer: object) -> None: ...
