"""Five logins per user per minute, across all workers and hosts: gunicorn rate_limits:app --workers 4"""

import os

from flask import Flask, request
from flask_limiter import Limiter

import zmqraft.contrib.limits  # registers zmqraft://

app = Flask(__name__)
uri = os.environ.get("LIMITS_URI", "zmqraft://local:data")
limiter = Limiter(lambda: request.path, app=app, storage_uri=uri)
assert isinstance(limiter.storage, zmqraft.contrib.limits.RaftStorage)
limiter.storage.connection.start_peer()


@app.post("/login/<user>")
@limiter.limit("5/minute")
def log_in(user: str) -> dict[str, str]:
    return {"user": user}
