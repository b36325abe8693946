"""The asyncio side of `zmqraft.client.io.submissions`."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import Any

from zmqraft.asyncio.loop_driver import LoopSignal, RequestFuture
from zmqraft.client.io.submissions import UNTRACKED, HasLeader, Submissions


class SubmittedFuture(RequestFuture):
    """The `Submitted` future of an asyncio client.

    It reports its outcome directly. A callback would cost a handle for each update, and fail in a closed event loop.
    """

    __slots__ = ()

    number = UNTRACKED
    is_retrieved = False

    def __init__(self, submissions: Submissions, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop=loop)
        self._submissions = submissions

    def peek_error(self) -> BaseException | None:
        # This also turns off asyncio's own report of an unretrieved exception, which has no rate limit.
        return None if self.cancelled() else super().exception()

    def set_result(self, result: Any, /) -> None:
        super().set_result(result)
        self._submissions.on_done(self)

    def set_exception(self, exception: type | BaseException, /) -> None:
        super().set_exception(exception)
        self._submissions.on_done(self)

    def cancel(self, msg: Any | None = None) -> bool:
        is_cancelled = super().cancel(msg)
        self._submissions.on_done(self)
        return is_cancelled

    def result(self) -> Any:
        self._retrieve()
        return super().result()

    def exception(self) -> BaseException | None:
        self._retrieve()
        return super().exception()

    def __await__(self) -> Generator[Any, None, Any]:
        # A task calls `result` only if it had to wait.
        self._retrieve()
        return super().__await__()

    def _retrieve(self) -> None:
        if self.done():
            self._submissions.on_retrieve(self)


async def end_block_in_loop(submissions: Submissions, error: BaseException | None, has_leader: HasLeader) -> None:
    """Run `Submissions.end_block` in the current event loop."""
    loop = asyncio.get_running_loop()
    await submissions.end_block(error, has_leader, LoopSignal(loop), loop.time)
