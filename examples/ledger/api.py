"""The HTTP API, with a peer in its process: `uvicorn --factory api:create_app`."""

import time
from typing import Annotated

from fastapi import FastAPI, Header, Query, Response
from msgspec.json import encode

from ledger import Ledger
from messages import (
    RESULTS,
    Command,
    Deposit,
    GetBalance,
    InsufficientFunds,
    KeyReused,
    Posting,
    Request,
    Transfer,
    Withdrawal,
)
from zmqraft import ZmqRaftError
from zmqraft.asyncio import ZmqRaft

Account = Annotated[str, Query(max_length=100)]
Amount = Annotated[int, Query(gt=0, le=1_000_000_000)]
Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1, max_length=100)]
STATUSES = {Posting: 201, InsufficientFunds: 409, KeyReused: 422}


def create_app(peer: ZmqRaft | None = None) -> FastAPI:
    peer = peer or ZmqRaft.from_env(Ledger)
    app = FastAPI(lifespan=peer.lifespan)

    @app.exception_handler(ZmqRaftError)
    async def unavailable(_: object, error: ZmqRaftError) -> Response:
        return Response(f"{error}\nRetry with the same Idempotency-Key.", 503)

    async def execute(key: str, command: Command) -> Response:
        data = await peer.apply(encode(Request(key, time.time(), command))) or b""
        return Response(data, STATUSES[type(RESULTS.decode(data))], media_type="application/json")

    @app.post("/deposits")
    async def deposit(target: Account, amount: Amount, key: Key) -> Response:
        return await execute(key, Deposit(target, amount))

    @app.post("/transfers")
    async def transfer(source: Account, target: Account, amount: Amount, key: Key) -> Response:
        return await execute(key, Transfer(source, target, amount))

    @app.post("/withdrawals")
    async def withdraw(source: Account, amount: Amount, key: Key) -> Response:
        return await execute(key, Withdrawal(source, amount))

    @app.get("/balances/{account:path}")
    async def balance(account: str) -> Response:
        return Response(await peer.query(encode(GetBalance(account))), media_type="application/json")

    return app
