"""An ASGI server whose peer fails once it is ready. The arguments are the addresses of the members."""

import contextlib
import sys

import fastapi
import uvicorn

from zmqraft import StateMachineBase
from zmqraft.asyncio import ZmqRaft


class Machine(StateMachineBase):
    def start(self, peer):
        print("opened", flush=True)

    def apply(self, entry):
        pass


peer = ZmqRaft("a", dict(zip("ab", sys.argv[1:], strict=False)), Machine, data_dir="data", secret="")


@contextlib.asynccontextmanager
async def lifespan(app):
    async with peer.lifespan(app):
        peer.peer.call_soon(lambda: 1 / 0)
        yield


uvicorn.run(fastapi.FastAPI(lifespan=lifespan), port=0)
