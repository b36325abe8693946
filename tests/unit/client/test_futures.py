"""A future where waiting would deadlock, as in a callback."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from zmqraft.client.io.io_thread import RequestFuture


@pytest.mark.parametrize("method", ["result", "exception"])
def test_guard_refuses_only_calls_that_would_block(method: str) -> None:
    future = RequestFuture[None]()
    future.guard = Mock(side_effect=RuntimeError("would deadlock"))
    wait = getattr(future, method)
    with pytest.raises(TimeoutError):
        wait(0)
    with pytest.raises(RuntimeError, match="do not submit it again"):
        wait(1)
    future.set_result(None)
    assert wait() is None
