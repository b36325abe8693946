"""`Submissions` without a client or peer."""

from __future__ import annotations

from zmqraft.client.io.submissions import Submissions


def bare_tracker() -> Submissions:
    """Return a tracker whose lost updates do not change the exit status of pytest."""
    tracker = Submissions("client", lambda _: None)
    tracker.abandon()
    return tracker
