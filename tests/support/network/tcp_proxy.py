"""TCP proxies whose connections can be cut, stalled and restored.

A proxy never changes, reorders or skips bytes within a connection. A cut loses the data in flight.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from typing import Any

_CHUNK_SIZE = 65536
_TIMEOUT_S = 30.0


class Link:
    """A proxy for one port. It listens on `port`."""

    def __init__(self, target: int) -> None:
        self.target = target
        self.port = 0
        self.connections = 0
        #: How many connections were broken or refused, plus how many chunks of data were stalled.
        self.stopped = 0
        #: Called with each chunk that a client sends.
        self.recorder: Callable[[bytes], object] = lambda chunk: None
        #: Seconds for which each chunk of 64 KiB is delayed. Smaller chunks take their share of that.
        self.chunk_delay_s = 0.0
        self._cut = False
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        self._server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]

    async def cut(self) -> None:
        """Break all connections, and refuse new ones."""
        self._cut = True
        self.stopped += len(self._writers)
        for writer in self._writers:
            writer.transport.abort()

    async def hold(self) -> None:
        """Stall all data, but keep the connections."""
        self._flowing.clear()

    async def restore(self) -> None:
        """Accept connections and forward data again."""
        self._cut = False
        self._flowing.set()

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        await self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._writers.add(writer)
        try:
            if self._cut:
                self.stopped += 1
            else:
                await self._forward(reader, writer)
        except OSError:
            pass
        finally:
            writer.transport.abort()
            self._writers.discard(writer)
            self._tasks.discard(task)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        other_reader, other_writer = await asyncio.open_connection("127.0.0.1", self.target)
        self._writers.add(other_writer)
        self.connections += 1
        pumps = [
            asyncio.ensure_future(self._pump(reader, other_writer, self.recorder)),
            asyncio.ensure_future(self._pump(other_reader, writer)),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)
            other_writer.transport.abort()
            self._writers.discard(other_writer)

    async def _pump(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        recorder: Callable[[bytes], object] = lambda chunk: None,
    ) -> None:
        while chunk := await reader.read(_CHUNK_SIZE):
            recorder(chunk)
            if not self._flowing.is_set():
                self.stopped += 1
                await self._flowing.wait()
            if self.chunk_delay_s:
                await asyncio.sleep(self.chunk_delay_s * len(chunk) / _CHUNK_SIZE)
            writer.write(chunk)
            await writer.drain()


class Links:
    """Links that run in their own thread. Call the methods from any other thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="links", daemon=True)
        self._thread.start()
        self.links: list[Link] = []

    def __enter__(self) -> Links:
        return self

    def __exit__(self, *_: object) -> None:
        for link in self.links:
            with contextlib.suppress(OSError):
                self._run(link.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_TIMEOUT_S)
        self._loop.close()

    def open(self, target: int) -> Link:
        """Open a link to a port on the loopback interface."""
        link = Link(target)
        self._run(link.open())
        self.links.append(link)
        return link

    def cut(self, link: Link) -> None:
        self._run(link.cut())

    def hold(self, link: Link) -> None:
        self._run(link.hold())

    def restore(self, link: Link) -> None:
        self._run(link.restore())

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(_TIMEOUT_S)
