"""Feature flags that workers read from memory, and that are pushed to browsers over a WebSocket.

Run `ZMQRAFT_ID=a uvicorn feature_flags:app`, and likewise with b and c on other hosts.
"""

import asyncio

from fastapi import FastAPI, WebSocket

from zmqraft import KeyValue
from zmqraft.asyncio import Peer

flags = KeyValue()
peer = Peer.from_env(flags)
app = FastAPI(lifespan=peer.lifespan)


@app.put("/flags/{name}")
async def set_flag(name: str, value: bool) -> None:
    await peer.apply(flags.put, name, value)


@app.get("/search")
async def search() -> str:
    return "the new search" if flags.get("new-search") else "the old search"


async def send_flags(socket: WebSocket) -> None:
    async for change in flags.watch(peer):  # starts with the current flags
        await socket.send_json({change.key: change.value})


@app.websocket("/flags")
async def stream_flags(socket: WebSocket) -> None:
    await socket.accept()
    sender = asyncio.create_task(send_flags(socket))
    disconnect = asyncio.create_task(socket.receive())
    await asyncio.wait([sender, disconnect], return_when=asyncio.FIRST_COMPLETED)
    sender.cancel()
    disconnect.cancel()
