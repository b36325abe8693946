"""A web application that allows five logins per user and minute, however many hosts and workers it has.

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
        self.ends: dict[str, datetime] = {}

    @command
    def count(self, user: str) -> int:
        if user not in self.counts:
            self.counts[user] = 0
            self.ends[user] = self.now + timedelta(minutes=1)
        self.counts[user] += 1
        return self.counts[user]

    def expires_at(self) -> datetime | None:
        return next(iter(self.ends.values()), None)  # the oldest one

    def expire(self) -> None:
        for user in [user for user, end in self.ends.items() if end <= self.now]:
            del self.counts[user], self.ends[user]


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
