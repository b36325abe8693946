"""Uses one part of zmqraft, and prints each module that any thread but the main one tries to import.

The arguments are the name of a scenario, and a configuration file. Each scenario imports only what it needs, because a
module that is already loaded would hide a late import.
"""

import contextlib
import logging
import sys
import threading

import zmqraft

SCENARIO, CONFIG = sys.argv[1:3]
TIMEOUT_S = 60


class Reporter:
    @staticmethod
    def find_spec(name, *_):
        if threading.current_thread() is not threading.main_thread():
            print(threading.current_thread().name, "imports", name, flush=True)


def fail(*_):
    """Raise an error whose traceback needs wide characters and a suggestion."""
    return "界" + sys.versoin


@contextlib.contextmanager
def raises(error_type):
    try:
        yield
    except error_type:
        return
    raise AssertionError(f"no {error_type.__name__}")


def zoned_time():
    import datetime
    import zoneinfo

    return datetime.datetime(2030, 1, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Paris"))


def log_client():
    with zmqraft.ZmqRaftClient.from_config(CONFIG, timeout=TIMEOUT_S) as client:
        future = client.submit_update(b"x" * 100_000)
        future.add_done_callback(fail)
        future.result()
        assert [*client.request_entries(snapshots=True)]
        with raises(zmqraft.CommandError):
            client.apply(b"bad")


def producer():
    with zmqraft.ZmqRaftProducer.from_config(CONFIG) as writer:
        writer.send(b"x")


def subscriber():
    with zmqraft.ZmqRaftSubscriber.from_config(CONFIG, snapshots=True) as reader:
        reader.on("fresh", fail)
        assert isinstance(reader.get(TIMEOUT_S), zmqraft.SnapshotChunk)


def unreachable_client():
    with zmqraft.ZmqRaftClient(sys.argv[3], timeout=0.5) as client, raises(zmqraft.RequestError):
        client.request_update(b"x")


def asyncio_log_clients():
    import asyncio

    from zmqraft.asyncio import ZmqRaftClient, ZmqRaftProducer

    async def main():
        async with ZmqRaftClient.from_config(CONFIG, timeout=TIMEOUT_S) as client:
            await client.request_update(b"x")
        async with ZmqRaftProducer.from_config(CONFIG) as writer:
            await writer.send(b"x")

    asyncio.run(main())


def object_client():
    store = zmqraft.KeyValue
    with zmqraft.Client.from_config(CONFIG, timeout=TIMEOUT_S) as client, client.lock("lock"):
        client.apply(store.put, "time", zoned_time())
        assert client.query(store.get, "time") == zoned_time()
        with raises(Exception):
            client.apply(store.incr, "time")


def asyncio_object_client():
    import asyncio

    from zmqraft.asyncio import Client

    async def main():
        async with Client.from_config(CONFIG, timeout=TIMEOUT_S) as client, client.lock("lock"):
            await client.apply(zmqraft.KeyValue.incr, "n")

    asyncio.run(main())


def observer():
    with zmqraft.Observer.from_config(CONFIG, store := zmqraft.KeyValue(), timeout=TIMEOUT_S) as peer:
        peer.apply(store.incr, "n")


def peers():
    class Machine(zmqraft.StateMachineBase):
        def apply(self, entry):
            return entry.data

        def query(self, data):
            fail()

        def snapshot(self):
            yield b"state"

        def restore(self, snapshot):
            assert b"".join(snapshot.chunks()) == b"state"

    first, second, late = (zmqraft.ZmqRaft.from_config(CONFIG, Machine, id=each) for each in "abc")
    with first, second:
        with late:
            first.apply(b"x" * 100_000, timeout=TIMEOUT_S)
        first.apply(b"missed", timeout=TIMEOUT_S)
        second.wait_applied(first.last_applied, timeout=TIMEOUT_S)
        index = max(first.compact(force=True), second.compact(force=True))
        with zmqraft.ZmqRaft.from_config(CONFIG, Machine, id="c") as late:
            late.wait_applied(index, timeout=TIMEOUT_S)
            late.status()
            with raises(zmqraft.ZmqRaftError):
                late.query(b"x", timeout=TIMEOUT_S)
            late.call_soon(fail)
            with contextlib.suppress(zmqraft.PeerFailedError):
                late.wait_closed(TIMEOUT_S)
            assert late.error


def asyncio_peer():
    import asyncio

    from zmqraft.asyncio import StateMachineBase, ZmqRaft

    class Machine(StateMachineBase):
        async def apply(self, entry):
            return entry.data

        async def query(self, data):
            fail()

        async def snapshot(self):
            return b"state"

        async def restore(self, snapshot):
            raise AssertionError("the peer is new")

    async def main():
        async with ZmqRaft.from_config(CONFIG, Machine, id="a") as peer:
            await peer.apply(b"x", timeout=TIMEOUT_S)
            await peer.compact(force=True)
            await peer.status()
            with raises(zmqraft.ZmqRaftError):
                await peer.query(b"x", timeout=TIMEOUT_S)

    asyncio.run(main())


def clock_class():
    class Clock(zmqraft.Replicated):
        def __init__(self):
            self.time = None

        @zmqraft.command
        def set(self) -> None:
            self.time = self.now.astimezone(zone)

        @zmqraft.command
        def fail(self) -> None:
            fail()

    zone = zoned_time().tzinfo
    return Clock


def object_peer():
    clock = clock_class()()
    with zmqraft.Peer.from_config(CONFIG, clock, id="a", timeout=TIMEOUT_S) as peer, peer.lock("lock"):
        peer.apply(clock.set)
        with raises(AttributeError):
            peer.apply(clock.fail)


def asyncio_object_peer():
    import asyncio

    from zmqraft.asyncio import Peer

    async def main():
        clock = clock_class()()
        async with Peer.from_config(CONFIG, clock, id="a", timeout=TIMEOUT_S) as peer, peer.lock("lock"):
            await peer.apply(clock.set)
            with raises(AttributeError):
                await peer.apply(clock.fail)

    asyncio.run(main())


def monitor():
    import socket

    port = int(sys.argv[3].rpartition(":")[2])

    def get(path, expected):
        with socket.create_connection((b"127.0.0.1", port), TIMEOUT_S) as connection:
            connection.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            with connection.makefile("rb") as response:
                assert any(expected in line for line in response), path

    store = zmqraft.KeyValue()
    with zmqraft.Peer.from_config(CONFIG, store, id="a", www=f"http://127.0.0.1:{port}", timeout=TIMEOUT_S):
        for path in ("/", "/metrics", "/livez", "/readyz", "/status", "/peer?id=a", "/missing", "not a path"):
            get(path, b"HTTP/1.1")
        for path in ("/cluster", "/monitor"):
            get(path, b"data:")


logging.basicConfig(level=logging.DEBUG)
sys.meta_path.insert(0, Reporter)
globals()[SCENARIO]()
