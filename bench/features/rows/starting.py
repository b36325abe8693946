"""Imports, short commands, and new clusters."""

from __future__ import annotations

import contextlib
import sqlite3
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec

from bench.features.applications import Tally
from bench.features.peers import CLI, Peers
from bench.features.row import Setup, Trial, check, check_contains, row
from bench.features.setups import APP, ETCD, NO_ETCD_YET, NOTHING
from bench.systems.third_party import EtcdWithEtcdctl
from zmqraft import KeyValue, Peer
from zmqraft.testing import LocalCluster, MemoryPeer

_STARTS = 3
_NATS = Setup(contextlib.nullcontext, missing_dependency=lambda: None if find_spec("nats") else "nats-py is missing")


def _repeat(command: Sequence[object], expected: bytes, _: object, trial: Trial) -> None:
    for _ in range(trial.count):
        check_contains(trial.run(command), expected)


for name, source, reference, setup in [
    ("ref.python", "pass", None, NOTHING),
    ("ref.import-deps", "import zmq, msgpack", None, NOTHING),
    ("ref.import-nats", "import nats", None, _NATS),
    ("import.package", "import zmqraft", "ref.python", NOTHING),
    ("import.log-client", "from zmqraft import ZmqRaftProducer", "ref.import-deps", NOTHING),
    ("import.asyncio-client", "from zmqraft.asyncio import ZmqRaftProducer", "ref.import-nats", NOTHING),
    ("import.objects-client", "from zmqraft import Client", "ref.import-deps", NOTHING),
]:
    row(name, setup, _STARTS, reference)(partial(_repeat, [sys.executable, "-c", f"{source}; print('ok')"], b"ok"))
row("cli.version", NOTHING, _STARTS, "ref.python")(partial(_repeat, [*CLI, "--version"], b"zmqraft"))
row("cli.help", NOTHING, _STARTS, "ref.python")(partial(_repeat, [*CLI, "--help"], b"status"))


def _etcd_command(arguments: Sequence[str], expected: bytes, etcd: EtcdWithEtcdctl, trial: Trial) -> None:
    trial.run(etcd.etcdctl("put", "color", "blue"), is_timed=False)
    _repeat(etcd.etcdctl(*arguments), expected, etcd, trial)


def _command(arguments: Sequence[str], expected: bytes, peers: Peers, trial: Trial) -> None:
    with peers.objects_client() as client:
        client.apply(KeyValue.put, "color", "blue")
    _repeat(peers.cli(*arguments), expected, peers, trial)


row("ref.etcdctl-put", ETCD, _STARTS)(partial(_etcd_command, ["put", "color", "red"], b"OK"))
row("ref.etcdctl-get", ETCD, _STARTS)(partial(_etcd_command, ["get", "color"], b"blue"))
row("cli.kv-get", APP, _STARTS, "ref.etcdctl-get")(partial(_command, ["kv", "get", "color"], b"blue"))
row("cli.status", APP, _STARTS, "ref.etcdctl-get")(partial(_command, ["status"], b"leader"))


@row("cli.kv-put", APP, _STARTS, "ref.etcdctl-put")
def _put(peers: Peers, trial: Trial) -> None:
    _command(["kv", "put", "color", "red"], b"\n", peers, trial)
    with peers.objects_client() as client:
        check(client.query(KeyValue.get, "color"), "red")


@row("ref.sqlite-open", NOTHING, 10)
def _open_sqlite(_: object, trial: Trial) -> None:
    for _ in range(trial.count):
        with trial.timed(), contextlib.closing(sqlite3.connect(":memory:")) as database:
            database.execute("CREATE TABLE t (n)")
            check(database.execute("INSERT INTO t VALUES (1)").rowcount, 1)


@row("testing.memory-peer", NOTHING, 10, "ref.sqlite-open")
def _memory_peer(_: object, trial: Trial) -> None:
    for _ in range(trial.count):
        with trial.timed(), MemoryPeer(store := KeyValue()) as peer:
            check(peer.apply(store.incr, "n"), 1)


@row("testing.peer-local", NOTHING, 5, "testing.memory-peer")
def _local_peer(_: object, trial: Trial) -> None:
    for _ in range(trial.count):
        directory = tempfile.mkdtemp(dir=trial.directory)
        with trial.timed(), Peer.local(store := KeyValue(), directory) as peer:
            check(peer.apply(store.incr, "n"), 1)


@row("testing.local-cluster", NOTHING, 3, "testing.peer-local")
def _local_cluster(_: object, trial: Trial) -> None:
    for _ in range(trial.count):
        with trial.timed(), LocalCluster(Tally) as cluster:
            check(cluster.client().apply(trial.inputs.entry()), b"1")


@row("ref.etcd-first-start", NO_ETCD_YET, 2)
def _start_etcd(_: object, trial: Trial) -> None:
    for _ in range(trial.count):
        with contextlib.ExitStack() as stack, trial.timed():
            etcd = stack.enter_context(EtcdWithEtcdctl().running(trial.directory))
            check(etcd.post("kv/put", {"key": "AA=="})["header"]["revision"], "2")


@row("cluster.first-start", NOTHING, 2, "ref.etcd-first-start")
def _start_cluster(_: object, trial: Trial) -> None:
    for _ in range(trial.count):
        with contextlib.ExitStack() as stack, trial.timed():
            peers = stack.enter_context(Peers().running(trial.directory))
            with peers.connect() as client:
                check(client.request_update(trial.inputs.entry()) > 0, True)
