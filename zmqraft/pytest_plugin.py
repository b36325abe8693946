"""The pytest plugin, registered as an entry point. It makes ``caplog`` reliable for zmqraft's log records."""

from __future__ import annotations

from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def _zmqraft_caplog(request: pytest.FixtureRequest) -> Iterator[None]:
    """Let ``caplog`` see each record as soon as it is logged.

    zmqraft runs log handlers in another thread. During a test that uses ``caplog``, each logging call waits for them.
    """
    if "caplog" not in request.fixturenames:
        yield
        return
    from zmqraft._logging import LOG_QUEUE

    LOG_QUEUE.flush()
    LOG_QUEUE.is_synchronous = True
    yield
    LOG_QUEUE.is_synchronous = False
