"""Tries to start each kind of peer and client under "gevent" or "eventlet", as the argument says."""

import sys

if sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()
else:
    import eventlet

    eventlet.monkey_patch()

import asyncio

from common import CONFIG

import zmqraft.asyncio
from zmqraft import Client, ConfigurationError, Observer, Peer
from zmqraft.config.loading import load_settings
from zmqraft.server import build_peer

for start in (
    lambda: Client.from_config(CONFIG),
    Observer.from_config(CONFIG, []).start,
    Peer.from_config(CONFIG, [], id="a").start,
    lambda: asyncio.run(zmqraft.asyncio.Peer.from_config(CONFIG, [], id="a").start()),
    lambda: build_peer(load_settings(CONFIG, id="a")).start(),
):
    try:
        start()
    except ConfigurationError as error:
        print(error)
