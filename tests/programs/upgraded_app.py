"""The application of tests/upgrade. The previous release runs it too, so it may use only the API of both.

As a program, it is a client: ``upgraded_app.py LAYER NAME CONFIG [KEY]``. It writes the words ``NAME:0``, ``NAME:1``
and so on, until it is killed. After each few words, it reads the words of all clients, and prints their counts as JSON.
Any error ends it, and so does a word that is lost, repeated or out of order.
"""

import contextlib
import itertools
import json
import sys
import time
from collections import Counter

from zmqraft import Client, KeyValue, Observer
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftClient, ZmqRaftProducer, ZmqRaftSubscriber
from zmqraft.errors import ResultForgottenError

#: The size of a client's first entry, which gives a snapshot several chunks.
FIRST_ENTRY_SIZE = 70_000
WORDS_PER_ROUND = 3
#: Leaves most of the CPU to the peers.
PAUSE_S = 0.2
#: These are so long that nothing expires on a busy machine.
KEY_TTL_S = 86_400
LOCK_TTL_S = 600


class Words(StateMachineBase):
    def __init__(self):
        self.entries = []

    def apply(self, entry):
        if not entry.data.isspace():
            self.entries.append(entry.data)
        return b"%d" % len(self.entries)

    def query(self, data):
        return b" ".join(entry.rstrip() for entry in self.entries)

    def snapshot(self):
        return b"\n".join(self.entries)

    def restore(self, snapshot):
        self.entries = b"".join(snapshot.chunks()).splitlines()


def entry_of(word):
    return word.encode().ljust(FIRST_ENTRY_SIZE if word.endswith(":0") else 0)


# Each of these functions writes the words of each round, and then yields all words in the cluster.


def use_log(rounds, config, options):
    seen = []
    with (
        ZmqRaftProducer.from_config(config, **options) as producer,
        ZmqRaftSubscriber.from_config(config, **options) as subscriber,
    ):
        for words in rounds:
            for word in words:
                producer.send(entry_of(word))
            last_index = producer.flush()
            index = 0
            while index < last_index:
                entry = subscriber.get(options["timeout"])
                if entry.is_state:
                    seen.append(entry.data.decode().rstrip())
                index = entry.index
            yield seen


def use_state_machine(rounds, config, options):
    with ZmqRaftClient.from_config(config, **options) as client:
        for *batch, last in rounds:
            for update in [client.submit_update(entry_of(word)) for word in batch]:
                update.result()
            result = None
            # The retry of an update can reach a peer that has restarted since it applied the update.
            with contextlib.suppress(ResultForgottenError):
                result = client.apply(entry_of(last))
            seen = client.query(b"?").decode().split()
            assert result is None or seen[int(result) - 1] == last, f"the result of {last} is {result}"
            yield seen


def use_objects(rounds, config, options):
    replica = KeyValue()
    with Client.from_config(config, **options) as client, Observer.from_config(config, replica, **options) as observer:
        for words in rounds:
            with client.lock(words[0], ttl=LOCK_TTL_S):
                revisions = [
                    client.apply(KeyValue.put, word, entry_of(word), ttl=KEY_TTL_S, revision=0) for word in words
                ]
            observer.refresh()
            assert [replica.get_with_revision(word)[1] for word in words] == revisions
            items = client.query(KeyValue.items)
            assert all(value == entry_of(word) for word, value in items.items())
            yield sorted(items, key=lambda word: int(word.partition(":")[2]))


def count_words(words):
    counts = Counter()
    for word in words:
        name = word.partition(":")[0]
        assert word == f"{name}:{counts[name]}", f"{word} follows {counts[name]} words of its client"
        counts[name] += 1
    return counts


def main(layer, name, config, key=None):
    use = {"log": use_log, "state_machine": use_state_machine, "objects": use_objects}[layer]
    words = (f"{name}:{number}" for number in itertools.count())
    rounds = ([*itertools.islice(words, WORDS_PER_ROUND)] for _ in itertools.count())
    for round_count, seen in enumerate(use(rounds, config, {"keys": key, "timeout": 60}), 1):
        counts = count_words(seen)
        assert counts[name] == round_count * WORDS_PER_ROUND, f"read {counts} after {round_count} rounds"
        print(json.dumps(counts), flush=True)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
