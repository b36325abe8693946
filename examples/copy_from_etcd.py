"""Copy the keys of etcd to a key-value store: `etcdctl get "" --prefix -w json | python copy_from_etcd.py`."""

import base64
import json
import sys

from zmqraft import Client, KeyValue


def text_or_bytes(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


items = {}
for pair in json.load(sys.stdin).get("kvs", []):
    key = text_or_bytes(base64.b64decode(pair["key"]))
    value = base64.b64decode(pair.get("value", ""))  # etcdctl omits empty values.
    if pair.get("lease"):
        # Its owner renews the lease only in etcd, so a copy would outlive the owner.
        print(f"skipped {key!r}, which has a lease", file=sys.stderr)
    elif isinstance(key, bytes):
        sys.exit(f"nothing was copied: the key {key!r} is not UTF-8; rename it, or export another prefix")
    else:
        items[key] = value if "--bytes" in sys.argv else text_or_bytes(value)

with Client.from_env() as client:
    for name, item in items.items():
        client.apply(KeyValue.put, name, item)
        print(name)
