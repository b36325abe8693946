"""An ASGI server whose peer fails. The arguments are the peer's address and data directory."""

import contextlib
import sys

import fastapi
import uvicorn

from zmqraft.asyncio import Peer

peer = Peer("a", {"a": sys.argv[1]}, [], data_dir=sys.argv[2], secret="")


@contextlib.asynccontextmanager
async def lifespan(app):
    async with peer.lifespan(app):
        peer._agent.peer.call_soon(lambda: 1 / 0)
        yield


uvicorn.run(fastapi.FastAPI(lifespan=lifespan), port=0)
