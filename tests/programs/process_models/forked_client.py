"""Uses one client in a process, its child and its grandchild."""

import contextlib

from common import CONFIG, TIMEOUT, in_child

from zmqraft import Client, KeyValue, RequestTimeoutError

client = Client.from_config(CONFIG, timeout=TIMEOUT)
handle, watch = client.options(timeout=TIMEOUT), KeyValue.watch(client, "child", timeout=0.2)
for _ in range(100):  # opens the direct path
    client.apply(KeyValue.put, "before", 1)
with contextlib.suppress(RequestTimeoutError):
    next(watch)  # leaves a request in flight


def child():
    handle.apply(KeyValue.put, "child", 1)
    while True:
        with contextlib.suppress(RequestTimeoutError):
            assert next(watch).key == "child"
            break
    with client.lock("other"):
        in_child(lambda: client.apply(KeyValue.put, "grandchild", 1))
    client.close()


with client.lock("parent", ttl=60):
    in_child(child)
    in_child(client.close)
    assert [*client.locks()] == ["parent"]
client.apply(KeyValue.put, "after", 1)
