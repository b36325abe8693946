"""A WSGI application whose peer is not started."""

import os

from common import CONFIG, TIMEOUT

from zmqraft import ClosedError, KeyValue, Peer

peer = Peer.from_config(CONFIG, kv := KeyValue(), id="a", wait=False, timeout=TIMEOUT)


def app(environ, start_response):
    start_response("200 OK", [])
    try:
        kv.items()
        peer.apply(kv.put, "worker", os.getpid())
        return [str(kv.get("worker")).encode()]
    except ClosedError as error:
        return [str(error).encode()]
