"""Copy all keys from etcd to a key-value store: `etcdctl get "" --prefix -w json | python copy_from_etcd.py`."""

import base64
import json
import sys

from zmqraft import Client, KeyValue

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}

with Client(PEERS, secret="name of the cluster") as client:
    for pair in json.load(sys.stdin).get("kvs", []):
        # etcdctl omits empty values.
        key, value = (base64.b64decode(pair.get(name, "")).decode() for name in ("key", "value"))
        client.apply(KeyValue.put, key, value)
        print(key)
