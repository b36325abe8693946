"""A FastAPI application that allows two requests per day, with slowapi."""

import fastapi
import slowapi
from slowapi.util import get_remote_address

import zmqraft.contrib.limits  # noqa: F401 (registers the URL scheme)

app = fastapi.FastAPI()
limiter = slowapi.Limiter(key_func=get_remote_address, storage_uri="zmqraft://local:data")
limiter.limiter.storage.connection.start_peer()


@app.get("/")
@limiter.limit("2/day")
async def index(request: fastapi.Request): ...
