"""A rate limit of five logins per user per minute, across all hosts and workers.

On host a: PEER=a gunicorn flask_workers:app --bind 0.0.0.0:8000 --workers 4
"""

import os

from flask import Flask, abort

from zmqraft import Peer, Replicated, Table, command

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Logins(Replicated):
    def __init__(self) -> None:
        self.counts: Table[str, int] = Table()

    @command
    def count(self, user: str) -> int:
        if user not in self.counts:
            self.counts[user] = 0
            self.call_later(60, self.reset, user)
        self.counts[user] += 1
        return self.counts[user]

    @command
    def reset(self, user: str) -> None:
        self.counts.pop(user, None)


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
