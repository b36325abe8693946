"""`Client` for asyncio. It is apart from `zmqraft.asyncio.replicated`, which imports the server."""

from __future__ import annotations

import os
from collections.abc import Coroutine
from typing import Any, ParamSpec, Self, TypeVar

from zmqraft.asyncio.direct import CallDriver
from zmqraft.asyncio.locks import Locking
from zmqraft.replicated.caller.calls import Channel
from zmqraft.replicated.client import ClientBase
from zmqraft.replicated.store.objects import ClassCommand, ClassQuery

_P = ParamSpec("_P")
_R = TypeVar("_R")


async def close_channel(channel: Channel) -> None:
    """Close a channel in its own event loop, because the driver is not thread-safe."""
    driver = getattr(channel, "driver", None)  # A channel that was never opened has no driver.
    is_forked_child = channel.process_id != os.getpid()
    if isinstance(driver, CallDriver) and not is_forked_child:
        await driver.close_with(channel.close)
    else:
        channel.close()


class Client(ClientBase, Locking):
    """A client that calls the commands and queries of replicated objects without holding a replica.

    Create it in a running event loop. Use it with ``async with``, or await `close`::

        async with Client(PEERS, secret="demo") as client:
            total = await client.apply(Counter.add, 5)

    The arguments and errors are those of `zmqraft.Client`.
    """

    _driver_type = CallDriver

    def apply(self, command: ClassCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _R]:
        """Run a command on the leader, as a transaction: ``await client.apply(Counter.add, 5)``.

        The arguments and errors are those of `zmqraft.Client.apply`. If the call is cancelled, the command may still
        take effect.

        Returns:
            A coroutine that returns the command's result.
        """
        return self._apply(command, args, kwargs)

    def query(self, query: ClassQuery[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _R]:
        """Run a linearizable query on the leader: ``await client.query(Counter.top, 10)``.

        The arguments and errors are those of `zmqraft.Client.query`.

        Returns:
            A coroutine that returns the query's result.
        """
        return self._query(query, args, kwargs)

    async def close(self) -> None:
        """Close the connections. Pending calls fail with `~zmqraft.errors.ClosedError`. Idempotent."""
        await close_channel(self._channel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
