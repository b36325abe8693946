"""Send three updates, and end in one of the ways of docs/log-clients.md, "Pending updates at exit".

Arguments: the kind of writer, the ending, the limit of each wait in seconds, and the URLs of the members.
The first member runs in this process, and prints each update after a pause.
"""

import asyncio
import atexit
import inspect
import os
import signal
import sys
import time
from typing import Any

kind, ending, limit, *urls = sys.argv[1:]
hooks: list[Any] = []
# This precedes the import of zmqraft, so it runs after every ordinary hook of that package.
atexit.register(lambda: [asyncio.run(hook()) for hook in hooks])

import zmqraft.asyncio  # noqa: E402
from zmqraft.client.io import endings, submissions  # noqa: E402

endings.EXIT_WAIT_S = endings.STALL_TIMEOUT_S = float(limit)
submissions.STALL_TIMEOUT_S = submissions._OUTAGE_TIMEOUT_S = float(limit)


class Slow(zmqraft.StateMachineBase):
    def apply(self, entry: zmqraft.LogEntry) -> None:
        time.sleep(0.1)
        os.write(1, b"%s\n" % entry.data)


async def finished(value: Any) -> Any:
    return await value if inspect.iscoroutine(value) else value


def new_writer() -> Any:
    package: Any = zmqraft.asyncio if "asyncio" in kind else zmqraft
    members = dict(zip("abc", urls, strict=False))
    arguments = {"data_dir": f"data of {len(urls)}", "secret": "test"}
    if "peer" in kind:
        return package.ZmqRaft("a", members, Slow(), **arguments)
    zmqraft.ZmqRaft("a", members, Slow(), **arguments).start()
    if "producer" in kind:
        return package.ZmqRaftProducer(urls[0], secret="test", timeout=float(limit))
    return package.ZmqRaftClient(urls[0], secret="test")


async def send(writer: Any) -> None:
    method = writer.send if "producer" in kind else getattr(writer, "peer", writer).submit
    for data in (b"1", b"2", b"3"):
        await finished(method(data))


def end_block() -> None:
    if ending == "exception":
        raise KeyError
    if ending == "exit":
        sys.exit()
    if ending == "interrupt":
        raise KeyboardInterrupt
    if ending == "signal":
        signal.raise_signal(signal.SIGTERM)


async def use_in_block(writer: Any) -> None:
    if "asyncio" in kind:
        async with writer:
            await send(writer)
            end_block()
    else:
        with writer:
            await send(writer)
            end_block()


async def main() -> None:
    writer = new_writer()
    if ending not in ("close", "unclosed", "close in hook", "send in hook"):
        await use_in_block(writer)
        return
    if "peer" in kind:
        await finished(writer.start())
    if ending == "send in hook":
        hooks.append(lambda: send(writer))
        return
    await send(writer)
    if ending == "close":
        await finished(writer.close())
    elif ending == "close in hook":
        hooks.append(lambda: finished(writer.close()))


asyncio.run(main())
