"""Client latency and leader memory during denial-of-service floods."""

from __future__ import annotations

import contextlib
import itertools
import sys
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import click
import zmq

from bench.harness.latency import after, sequential_calls, sequential_updates
from bench.harness.loadgen import SECRET as STORE_SECRET
from bench.harness.options import scenario, seconds_option
from bench.harness.processes import Worker, cpu_usage
from bench.systems.zmqraft import EncryptedKeyValueServer, ZmqRaft, blocking_put
from support.floods import FLOODS, unread_replies
from support.process import resident_kib
from support.process_cluster import SECRET
from zmqraft import Client, KeyValue
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient
from zmqraft.constants import PEER_STATUS
from zmqraft.protocol import Protocols
from zmqraft.protocol.keys import Keys, connect
from zmqraft.replicated.messages import Operation, Queries, ReadState, ReadTable, WatchTable, encode_request
from zmqraft.replicated.node.hosting import catalog_of

#: The connections of a flooding reader, and its requests in flight on each.
_CONNECTIONS, _IN_FLIGHT = 4, 32
_TABLE = "KeyValue._items"


def busy_loop(url: str) -> Iterator[None]:
    while True:
        yield


def _run_flood(connection: Connection, flood: Callable[..., Iterator[None]], url: str) -> None:
    """Repeat a flood until killed. Send a message once it has started."""
    # This flood first writes the entries that it requests, which must happen only once.
    options = {"count": sys.maxsize} if flood is unread_replies else {}
    started = False
    while True:
        with contextlib.suppress(OSError):  # the peer closes connections
            for _ in flood(url, **options):
                if not started:
                    connection.send(started := True)


def _message(operation: Operation) -> list[bytes]:
    message_type, frames = encode_request(operation)
    return [message_type, STORE_SECRET.encode(), *frames]


def _reader_requests(revision: int) -> dict[str, Callable[[int], list[bytes]]]:
    """Return, for each flood, a function from a number to a request. The large values follow ``revision``."""
    codec, secret = catalog_of(KeyValue()).definitions["KeyValue"].codec, STORE_SECRET.encode()

    def query(name: str, **arguments: object) -> Callable[[int], list[bytes]]:
        message = _message(Queries([(f"KeyValue.{name}", None, codec.encode(arguments), b"")], 60.0))
        return lambda _: message

    kinds = {
        "small queries": query("get", key="missing"),
        "large arguments": query("get", key="missing", default=[[]] * 50_000),
        "large results": query("items"),
        "watches": lambda number: _message(WatchTable(_TABLE, b"", b"\xff%d" % number, revision)),
        "table pages": lambda _: _message(ReadTable(_TABLE, b"", None)),
        "state copies": lambda _: _message(ReadState(0, None)),
        "log reads": lambda _: Protocols.REQUEST_ENTRIES.encode_request(b"<", secret, 0, 100),
        "status": lambda _: [PEER_STATUS, secret],
    }
    each = [*kinds.values()]
    return kinds | {"all at once": lambda number: each[number % len(each)](number)}


def _run_reader(connection: Connection, keys: Path, revision: int) -> None:
    """Run each flood that is requested for a URL until the next message, and then send the number of replies."""
    requests, numbers = _reader_requests(revision), itertools.count(1)
    connection.send([*requests])
    while True:
        name, url = connection.recv()
        request, poller, reply_count = requests[name], zmq.Poller(), 0
        with zmq.Context() as context, contextlib.ExitStack() as stack:
            for _ in range(_CONNECTIONS):
                dealer = stack.enter_context(context.socket(zmq.DEALER))
                dealer.linger = 0
                connect(dealer, url, Keys(keys))
                poller.register(dealer, zmq.POLLIN)
                for number in itertools.islice(numbers, _IN_FLIGHT):
                    dealer.send_multipart([number.to_bytes(4), *request(number)])
            connection.send(None)
            while not connection.poll():
                for dealer, _ in poller.poll(50):
                    dealer.recv_multipart(copy=False)
                    reply_count, number = reply_count + 1, next(numbers)
                    dealer.send_multipart([number.to_bytes(4), *request(number)])
        connection.recv()
        connection.send(reply_count)


def _reader_floods(directory: Path, seconds: float) -> None:
    with EncryptedKeyValueServer().running(directory) as cluster, contextlib.ExitStack() as stack:
        keys, writer_keys = cluster.key_file("reader"), cluster.key_file("client")
        create_key(keys, "reader")
        with Client(cluster.urls, secret=STORE_SECRET, keys=writer_keys, timeout=60) as client:
            revision, *_ = [client.apply(KeyValue.put, f"large{n}", [*range(20_000)]) for n in range(16)]
        put = stack.enter_context(blocking_put(cluster.urls, writer_keys))
        admin = stack.enter_context(ZmqRaftClient(cluster.urls, secret=STORE_SECRET, keys=writer_keys, timeout=60))

        def write_rate() -> float:
            started = time.perf_counter()
            return len(sequential_calls(lambda: put("key"), after(seconds))) / (time.perf_counter() - started)

        # The peers reload the authorized keys meanwhile.
        sequential_calls(lambda: put("key"), after(3.0))
        term, growth_kib = admin.request_log_info().term, 0
        before_kib = [resident_kib(server.pid) for server in cluster.servers]
        reader = stack.enter_context(Worker(directory / "reader.out", _run_reader, keys, revision))
        ratios, election_count = {}, 0
        for name in reader.receive():
            # The speed of a machine drifts, so each flood has its own reference.
            reference, leader = write_rate(), cluster.leader()
            reader.request((name, cluster.urls[leader]))
            rate = write_rate()
            growth_kib = max(growth_kib, resident_kib(cluster.servers[leader].pid) - before_kib[leader])
            reply_count, ratios[name] = reader.request(), rate / reference
            print(
                f"reader, {name}: {rate:.0f} of {reference:.0f} writes/s, {reply_count} replies",
                flush=True,
            )
            # The leader works off the abandoned requests as soon as nobody writes.
            while cpu_usage([cluster.servers[leader]], 0.2)[0] > 0.2:
                pass
            if term != (latest := admin.request_log_info().term):
                print(f"reader, {name}: the term has risen from {term} to {latest}", flush=True)
                election_count, term = election_count + latest - term, latest
        worst = min(ratios, key=ratios.__getitem__)
        print(
            f"one reader: at worst {ratios[worst]:.2f}x the write rate ({worst}), {election_count} elections, "
            f"memory {growth_kib / 1024:+.0f} MiB"
        )


@scenario
@seconds_option(default=3.0)
@click.option("--only-reader", is_flag=True, help="Skip the floods of senders without a key.")
def floods(directory: Path, seconds: float, only_reader: bool) -> None:
    """Measure latency and memory during floods.

    A client sends sequential updates while another process floods the leader. Unlike a remote attacker, that process
    competes with the peers for CPU, so the reference is a busy loop. The goals are that p99 at most triples, and that
    the leader's memory grows by at most 64 MiB.

    Then the holder of a reader's key floods a key-value store with each kind of read, while another key writes. The
    goals are that the writer keeps half of its rate, and that there is no election.
    """
    if not only_reader:
        _keyless_floods(directory, seconds)
    _reader_floods(directory, seconds)


def _keyless_floods(directory: Path, seconds: float) -> None:
    cluster = ZmqRaft()
    cluster.secret = SECRET
    with cluster.running(directory), cluster.blocking_client() as client:
        client.request_update(None, b"warm-up")
        print(f"no flood: {sequential_updates(client, after(seconds))}")
        reference_p99 = 0.0
        for flood in (busy_loop, *FLOODS):
            leader = cluster.leader()
            before_kib = resident_kib(cluster.servers[leader].pid)
            with Worker(directory / "flood.out", _run_flood, flood, cluster.urls[leader]) as worker:
                worker.receive()
                latencies = sequential_updates(client, after(seconds))
            reference_p99 = reference_p99 or latencies.percentile(99)
            print(
                f"{flood.__name__.replace('_', ' ')}: {latencies}, "
                f"{latencies.percentile(99) / reference_p99:.1f}x reference p99, "
                f"memory {(resident_kib(cluster.servers[leader].pid) - before_kib) / 1024:+.0f} MiB, "
                f"leader {'unchanged' if cluster.leader() == leader else 'changed'}",
                flush=True,
            )
