"""The application of tests/upgrade. The previous release runs it too, so it may use only the API of both.

As a program, it is a client: ``upgraded_app.py LAYER SECRET KEY URL...``. It adds each word in a line of its input to
the cluster, and then prints all words that the cluster has.
"""

import sys

from zmqraft import Client, KeyValue
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftClient

#: With entries of this size, a snapshot has several chunks.
ENTRY_SIZE = 30_000


class Words(StateMachineBase):
    def __init__(self):
        self.text = b""

    def apply(self, entry):
        self.text += entry.data
        return self.query(b"")

    def query(self, data):
        return b" ".join(self.text.split())

    def snapshot(self):
        return self.text

    def restore(self, snapshot):
        self.text = b"".join(snapshot.chunks())


def use_log(client, words):
    for word in words:
        client.apply(word.ljust(ENTRY_SIZE).encode())
    return client.query(b"?").decode()


def use_objects(client, words):
    for word in words:
        client.apply(KeyValue.put, word, bytes(ENTRY_SIZE))
    return " ".join(key for key, value in client.query(KeyValue.items).items() if value == bytes(ENTRY_SIZE))


if __name__ == "__main__":
    layer, secret, key, *urls = sys.argv[1:]
    connect, use = {"log": (ZmqRaftClient, use_log), "objects": (Client, use_objects)}[layer]
    with connect(urls, secret=secret, keys=key, timeout=60) as client:
        for line in sys.stdin:
            print(use(client, line.split()), flush=True)
