"""Run several clients in one process until SIGTERM, and record each operation in a history.

    python -m chaos.client KIND --name NAME --url URL... --secret SECRET --history FILE --throttle FILE --seed N
        [--keys FILE]

KIND selects the log or the key-value store, and the blocking or the asyncio client. Log clients send raw updates, and
call the state machine of `chaos.peer`. Each operation gets exactly one line in the history. If it times out, the client
either retries it with the same request id or idempotency key, or records its result as unknown.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import signal
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from chaos.history import THROUGH_PEER, Recorder, value_of
from simulator.histories import Operation
from support.clusters.both_clients import Proxy
from zmqraft import Client as StoreClient
from zmqraft import DiskFullError, KeyValue, RequestExpiredError, RequestTimeoutError
from zmqraft.asyncio import Client as AsyncStoreClient
from zmqraft.asyncio import ZmqRaftClient as AsyncZmqRaftClient
from zmqraft.asyncio import ZmqRaftPeerClient
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import ResultForgottenError
from zmqraft.protocol import new_request_id

KINDS = ("log", "asyncio log", "store", "asyncio store")
#: Clients per process.
_CLIENTS = 3
#: The mean pause between two operations, for log clients and for store clients.
_LOG_PAUSE_S = 0.008
_STORE_PAUSE_S = 0.015
#: The mean pause, and the range of updates per burst, while the throttle file exists.
_THROTTLED_PAUSE_S = 0.2
_THROTTLED_BURST = (1, 5)
#: The maximum number of attempts per operation.
_ATTEMPTS_MAX = 5
#: The range of operations per connection.
_OPERATIONS = (30, 300)
#: The backoff after a rejected update, since the next one would be rejected as well.
_BACKOFF_S = 0.2
#: After this time, all clients use new keys. That keeps the history of each key short enough to check.
_EPOCH_S = 4.0
_KEYS = 3
#: The range of updates per burst. One in three log clients writes bursts.
_BURST = (10, 100)
#: The share of the queries that run on a random peer's own copy, and their timeout.
_PEER_QUERY_SHARE = 0.2
_PEER_QUERY_TIMEOUT_S = 0.2
#: The result of an operation that may or may not have taken effect.
_UNKNOWN = object()


class Client:
    """One client: it chooses the next operation, and records the results."""

    def __init__(self, name: str, random: Random, recorder: Recorder, *, only_reads: bool) -> None:
        self.name = name
        self._only_reads = only_reads
        self.random = random
        self._recorder = recorder
        #: The last known value and revision of each key.
        self._seen: dict[str, tuple[str | None, int]] = {}

    def update(self) -> Operation:
        return self._operation()

    def store_operation(self) -> Operation:
        """Return a read, a write or a compare-and-swap of one of the current keys.

        Some clients only read. They cannot rely on failed writes to notice that a leader no longer commits anything.
        """
        key = f"{int(time.monotonic() / _EPOCH_S)}-{self.random.randrange(_KEYS)}"
        kind = 0 if self._only_reads else self.random.random()
        if kind < 0.4:
            return self._operation("get", key)
        operation = self._operation("put", key) if kind < 0.75 else self._operation("cas", key, self.seen(key)[0])
        operation.command += (value_of(operation.request_id),)
        return operation

    def seen(self, key: str) -> tuple[str | None, int]:
        """Return the value and the revision of a key that a swap expects.

        Every value is written only once, so a key has the value if and only if it has the revision.
        """
        return self._seen.get(key, (None, 0))

    def data(self, operation: Operation) -> bytes:
        """Return data of varying length."""
        return f"{self.name} {operation.request_id.hex()} ".encode().ljust(self.random.choice((60, 120, 1000)), b".")

    def finish(self, operation: Operation, result: Any) -> None:
        """Record the result of an operation. With `_UNKNOWN`, it may have taken effect, or may still do so."""
        now = time.monotonic()
        kind, key, *values = operation.command or ("update", "")
        if result is _UNKNOWN:
            pass
        elif kind == "get":
            operation.finish(now, None, result[0])
            self._seen[key] = result
        elif kind == "cas" and not result:
            operation.finish(now, None, False)
        else:
            operation.finish(now, result, True if kind == "cas" else None)
            self._seen[key] = (values[-1] if values else None, result)
        self._recorder.write(operation)

    def finish_call(self, operation: Operation, result: Any) -> None:
        """Record the result of an ``apply`` or a ``query``, which may be `_UNKNOWN` or a ResultForgottenError."""
        now = time.monotonic()
        kind, key, *values = operation.command
        if result is _UNKNOWN:
            pass
        elif isinstance(result, ResultForgottenError):
            operation.finish(now, result.index)
            operation.is_forgotten = True
        elif kind == "get":
            operation.finish(now, None, json.loads(result))
            self._seen[key] = (operation.result, 0)
        else:
            index, is_written = json.loads(result)
            operation.finish(now, index, is_written)
            if is_written:
                self._seen[key] = (values[-1], index)
        self._recorder.write(operation)

    def _operation(self, *command: Any) -> Operation:
        request_id = b"" if command[:1] == ("get",) else new_request_id()
        return Operation(self.name, request_id, command, time.monotonic())


class Clients:
    """Several clients as asyncio tasks. Those of the blocking kinds make their calls in threads."""

    def __init__(
        self, kind: str, urls: list[str], secret: str, keys: Path | None, clients: list[Client], throttle: Path
    ) -> None:
        self._is_async = kind.startswith("asyncio")
        self._is_store = kind.endswith("store")
        self._pause_s = _STORE_PAUSE_S if self._is_store else _LOG_PAUSE_S
        self._is_throttled = throttle.exists
        self._urls = urls
        self._credentials: dict[str, Any] = {"secret": secret, "keys": keys}
        self._clients = clients
        self._stopping = asyncio.Event()

    async def run(self) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._stopping.set)
        runs = [self._run_store] * 3 if self._is_store else [self._run_call, self._run_log, self._run_burst]
        tasks = [asyncio.ensure_future(self._run_client(*pair)) for pair in zip(runs, self._clients, strict=True)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _run_client(self, run: Callable[[Client, Any], Awaitable[None]], client: Client) -> None:
        """Run a client with one connection after another."""
        classes: Any = (StoreClient, AsyncStoreClient) if self._is_store else (ZmqRaftClient, AsyncZmqRaftClient)
        while not self._stopping.is_set():
            settings = {} if self._is_store else {"heartbeat_interval": 1.0}
            timeout = client.random.uniform(0.5, 4)
            connection = classes[self._is_async](self._urls, timeout=timeout, **self._credentials, **settings)
            async with connection if self._is_async else Proxy(connection) as connection:
                for _ in range(client.random.randint(*_OPERATIONS)):
                    pause_s = _THROTTLED_PAUSE_S if self._is_throttled() else self._pause_s
                    await asyncio.sleep(client.random.expovariate(1 / pause_s))
                    if self._stopping.is_set():
                        return
                    await run(client, connection)

    async def _try(self, client: Client, call: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of a call, or `_UNKNOWN` if it may have failed."""
        for number in range(1, _ATTEMPTS_MAX + 1):
            try:
                return await call()
            except RequestTimeoutError:
                if self._stopping.is_set() or number == _ATTEMPTS_MAX or client.random.random() > 0.7:
                    break
            except (RequestExpiredError, DiskFullError):
                # The clock of a leader is wrong, or its disk is nearly full. An earlier attempt may have succeeded.
                await asyncio.sleep(_BACKOFF_S)
                break
        return _UNKNOWN

    async def _run_call(self, client: Client, connection: Any) -> None:
        operation = client.store_operation()
        data = json.dumps(operation.command).encode()
        if operation.request_id:
            call = partial(connection.apply, data, request_id=operation.request_id)
        elif client.random.random() < _PEER_QUERY_SHARE:
            call = partial(self._query_through_peer, client.random.choice(self._urls), data)
            operation.client += THROUGH_PEER
        else:
            call = partial(connection.query, data)
        try:
            result = await self._try(client, call)
        except ResultForgottenError as error:
            result = error
        client.finish_call(operation, result)

    async def _query_through_peer(self, url: str, data: bytes) -> bytes:
        """Let a peer in any role call ``peer.query``."""
        async with ZmqRaftPeerClient(url, timeout=_PEER_QUERY_TIMEOUT_S, **self._credentials) as connection:
            (result,) = await connection.request_message(b"query", data)
        return result

    async def _run_log(self, client: Client, connection: Any) -> None:
        if client.random.random() < 0.7:
            await self._run_call(client, connection)
            return
        operation = client.update()
        call = partial(connection.request_update, operation.request_id, client.data(operation))
        client.finish(operation, await self._try(client, call))

    async def _run_burst(self, client: Client, connection: Any) -> None:
        async def update() -> bool:
            operation = client.update()
            index = _UNKNOWN
            with contextlib.suppress(RequestTimeoutError, RequestExpiredError, DiskFullError):
                future = await connection.submit_update(client.data(operation), request_id=operation.request_id)
                index = await future
            client.finish(operation, index)
            return index is not _UNKNOWN

        count = client.random.randint(*(_THROTTLED_BURST if self._is_throttled() else _BURST))
        done = sum(await asyncio.gather(*(update() for _ in range(count))))
        # Without this pause, there would be too many updates to check.
        await asyncio.sleep(_BACKOFF_S + done * 0.005)

    async def _run_store(self, client: Client, connection: Any) -> None:
        operation = client.store_operation()
        kind, key, *values = operation.command
        if kind == "get":
            call = partial(connection.query, KeyValue.get_with_revision, key)
        else:
            revision = client.seen(key)[1] if kind == "cas" else None
            calls = connection.options(idempotency_key=operation.request_id.hex())
            call = partial(calls.apply, KeyValue.put, key, values[-1], revision=revision)
        client.finish(operation, await self._try(client, call))


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("--name", required=True)
    parser.add_argument("--url", nargs="+", required=True)
    parser.add_argument("--secret", required=True)
    parser.add_argument("--keys", type=Path, help="the key file, in a cluster with keys")
    parser.add_argument("--history", type=Path, required=True)
    parser.add_argument("--throttle", type=Path, required=True, help="send less while this file exists")
    parser.add_argument("--seed", required=True)
    arguments = parser.parse_args()
    recorder = Recorder(arguments.history)
    clients = []
    for number in range(_CLIENTS):
        name = f"{arguments.name} {number}"
        clients.append(Client(name, Random(f"{arguments.seed} {name}"), recorder, only_reads=number == 0))
    asyncio.run(
        Clients(arguments.kind, arguments.url, arguments.secret, arguments.keys, clients, arguments.throttle).run()
    )
    recorder.close()


if __name__ == "__main__":
    main()
