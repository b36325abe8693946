"""The HTTP API of a ticket service. docs/tutorial.md runs it on one host, and then on three."""

import os
from decimal import Decimal
from itertools import islice
from typing import Annotated
from uuid import UUID

import pydantic
from box_office import BoxOffice, SeatUnavailableError, Ticket
from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse

from zmqraft import DecodeError, IdempotencyKeyError, RequestError, ResultDecodeError, SchemaError
from zmqraft.asyncio import Peer

# After 503, a client retries with the same idempotency key, on any host. That also helps while hosts run different
# versions of the code. It would not help after any other CommandError, which therefore remains a 500.
STATUS_CODES = {
    SeatUnavailableError: 409,
    IdempotencyKeyError: 422,
    pydantic.ValidationError: 422,
    RequestError: 503,
    DecodeError: 503,
    ResultDecodeError: 503,
    SchemaError: 503,
}

office = BoxOffice()
peer = Peer.local(office, "laptop") if os.environ.get("TICKETS_DEV") == "1" else Peer.from_env(office)
app = FastAPI(lifespan=peer.lifespan)


class Sales(pydantic.BaseModel):
    revenue: Decimal
    seats: dict[str, Ticket]


@app.post("/seats/{seat}/hold")
async def hold(seat: str, user: str, idempotency_key: Annotated[str, Header(min_length=1)]) -> Ticket:
    return await peer.options(idempotency_key=idempotency_key).apply(office.hold, seat, user)


@app.post("/seats/{seat}/payment")
async def pay(seat: str, code: UUID) -> Ticket:
    return await peer.apply(office.pay, seat, code)


@app.get("/seats")
async def sales(after: str = "", limit: pydantic.PositiveInt = 1000) -> Sales:
    """One page of seats, because reading a large table would block the event loop."""
    await peer.refresh()
    page = islice(office.seats.range(start=after + "\0"), limit)
    return Sales(revenue=office.revenue, seats=dict(page))


@app.get("/users/{user}/seats")
async def seats_of(user: str) -> list[str]:
    """A local read: it needs no network, but may lag behind by a few milliseconds."""
    return office.seats_of(user)


async def report(_: Request, error: Exception) -> JSONResponse:
    status_code = next(code for cls, code in STATUS_CODES.items() if isinstance(error, cls))
    return JSONResponse({"detail": str(error)}, status_code)


for cls in STATUS_CODES:
    app.add_exception_handler(cls, report)
