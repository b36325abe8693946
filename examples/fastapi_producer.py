"""Append an event to the log for each request: ZMQRAFT_CONFIG=cluster.yaml uvicorn fastapi_producer:app --workers 4"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI

from zmqraft.asyncio import ZmqRaftProducer


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    app.state.producer = ZmqRaftProducer.from_env()
    try:
        yield
    finally:
        await app.state.producer.close(timeout=10)  # raises ProducerError if events may be lost


app = FastAPI(lifespan=lifespan)


@app.post("/events/{name}")
async def record(name: str) -> None:
    await app.state.producer.send(name.encode())
