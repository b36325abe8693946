"""A rate limit of five logins per user per minute, across all hosts and workers.

On host a: PEER=a gunicorn flask_workers:app --bind 0.0.0.0:8000 --workers 4
"""

import os
from datetime import datetime, timedelta

from flask import Flask, abort

from zmqraft import Peer, Replicated, command

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Logins(Replicated):
    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.deadlines: dict[str, datetime] = {}

    @command
    def count(self, user: str) -> int:
        if user not in self.counts:
            self.counts[user] = 0
            self.deadlines[user] = self.now + timedelta(minutes=1)
        self.counts[user] += 1
        return self.counts[user]

    def expires_at(self) -> datetime | None:
        return next(iter(self.deadlines.values()), None)  # the earliest deadline

    def expire(self) -> None:
        for user in [user for user, deadline in self.deadlines.items() if deadline <= self.now]:
            del self.counts[user], self.deadlines[user]


logins = Logins()
peer = Peer(os.environ["PEER"], PEERS, logins, data_dir="logins", secret="logins", wait=False)
peer.start()
app = Flask(__name__)


@app.post("/login/<user>")
def log_in(user: str) -> dict[str, int]:
    count = peer.apply(logins.count, user)
    if count > 5:
        abort(429)
    return {"attempt": count}
