"""Forks while it holds a "lock" or a "lease", as the argument says. The child prints its error."""

import sys

from common import CONFIG, TIMEOUT, in_child

from zmqraft import Client, LeaseLostError


def child():
    assert not held.is_held
    assert held.wait_lost()
    try:
        held.__exit__(None, None, None)
    except LeaseLostError as error:
        print(error)


def acquire(client):
    if sys.argv[1] == "lock":
        return client.lock("name", ttl=600)
    return client.lease(ttl=600)


with Client.from_config(CONFIG, timeout=TIMEOUT) as client, acquire(client) as held:
    in_child(child)
    assert held.is_held
