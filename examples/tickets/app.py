"""The HTTP API of a ticket service, for three hosts with two workers each.

To try it on one machine, run these commands in three terminals:

    PEER=a uvicorn app:app --port 8001 --workers 2
    PEER=b uvicorn app:app --port 8002 --workers 2
    PEER=c uvicorn app:app --port 8003 --workers 2

    curl -X POST -H 'Idempotency-Key: 1' 'localhost:8001/seats/A1/hold?user=ada'
    curl localhost:8002/seats

Then edit box_office.py, and restart the hosts one by one. The seats stay as they are.
"""

import os
from decimal import Decimal
from typing import Annotated
from uuid import UUID

import pydantic
from box_office import BoxOffice, SeatUnavailableError, Ticket
from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse

from zmqraft import CommandError, IdempotencyKeyError, RequestError
from zmqraft.asyncio import Peer

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}
# After 503, a client retries with the same idempotency key, on any host.
STATUS_CODES = {SeatUnavailableError: 409, IdempotencyKeyError: 422, CommandError: 503, RequestError: 503}

office = BoxOffice()
peer = Peer(os.environ["PEER"], PEERS, office, data_dir="data", secret="tickets")
app = FastAPI(lifespan=peer.lifespan)


class Sales(pydantic.BaseModel):
    revenue: Decimal
    seats: dict[str, Ticket]


@app.post("/seats/{seat}/hold")
async def hold(seat: str, user: str, idempotency_key: Annotated[str, Header()]) -> Ticket:
    return await peer.options(idempotency_key=idempotency_key).apply(office.hold, seat, user)


@app.post("/seats/{seat}/payment")
async def pay(seat: str, code: UUID) -> Ticket:
    return await peer.apply(office.pay, seat, code)


@app.get("/seats")
async def sales() -> Sales:
    await peer.refresh()
    return Sales(revenue=office.revenue, seats=dict(office.seats))


@app.get("/users/{user}/seats")
async def seats_of(user: str) -> list[str]:
    """A local read: it needs no network, but may lag behind by a few milliseconds."""
    return office.seats_of(user)


async def report(_: Request, error: Exception) -> JSONResponse:
    status_code = next(code for cls, code in STATUS_CODES.items() if isinstance(error, cls))
    return JSONResponse({"detail": str(error)}, status_code)


for cls in STATUS_CODES:
    app.add_exception_handler(cls, report)
