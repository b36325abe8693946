"""Add a word to the cluster of words.py: `python words_client.py tea`."""

import sys

from zmqraft.client import ZmqRaftClient

URLS = ["127.0.0.1:8047", "127.0.0.1:8147", "127.0.0.1:8247"]

word = sys.argv[1].encode()
with ZmqRaftClient(URLS, secret="words", timeout=30) as client:
    print("members:", *dict(client.request_config().peers))

    index = client.request_update(None, word)
    print("commit index:", client.request_log_info().commit_index)

    with client.request_entries(previous_index=index - 1, count=1) as entries:
        for entry in entries:
            print("entry:", entry.index, entry.data)

    (count,) = client.request_message(b"count", word)
    print("count:", int(count))
