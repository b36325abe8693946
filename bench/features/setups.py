"""The clusters and the data that the rows share, and the sizes of that data."""

from __future__ import annotations

import contextlib
from base64 import b64encode
from collections.abc import Iterator, Sequence
from functools import partial

from bench.features.applications import MIB, App
from bench.features.installation import verify_compiled_modules
from bench.features.peers import MACHINE, OBJECTS, TYPED_OBJECTS, EncryptedPeers, Peers, batches, call_objects, put_keys
from bench.features.row import Setup, Trial, check
from bench.systems.third_party import EtcdWithEtcdctl, Redis
from zmqraft import JobQueue, KeyValue

ENTRIES = (100_000, 1_000_000)
KEYS = (10_000, 100_000)
SNAPSHOT_MIB = (25, 250)
#: The number of keys that repeated writes cycle through.
HOT_KEY_COUNT = 1000
#: etcd accepts up to 128 operations in a transaction.
_ETCD_BATCH_SIZE = 125


@contextlib.contextmanager
def _cluster(
    trial: Trial, code: Sequence[str] = (), size: int = 3, kind: type[Peers] = Peers, **settings: object
) -> Iterator[Peers]:
    has_objects = code == OBJECTS
    if has_objects and trial.inputs.values == "dataclass":
        code = TYPED_OBJECTS
    with kind(code, size, **settings).running(trial.directory) as peers:
        peers.last_index()
        if has_objects:
            with peers.objects_client() as client:
                client.query(KeyValue.get, "")
        for server in peers.servers:
            verify_compiled_modules(server.pid)
        yield peers


@contextlib.contextmanager
def _filled_log(trial: Trial, code: Sequence[str] = ()) -> Iterator[Peers]:
    """One member with entries, and no snapshot."""
    with _cluster(trial, code, 1, data={"compact": {"afterBytes": None}}) as peers:
        peers.produce(trial.inputs.entry(), trial.count)
        yield peers


@contextlib.contextmanager
def _filled_snapshot(trial: Trial) -> Iterator[Peers]:
    with _cluster(trial, MACHINE, 1) as peers:
        with peers.connect() as client:
            client.apply(b"grow %d" % trial.count)
        trial.run(peers.cli("snapshot", "--yes", "1"))
        yield peers


@contextlib.contextmanager
def _filled_store(trial: Trial) -> Iterator[Peers]:
    """One member with keys, one job and one timer."""
    with _cluster(trial, OBJECTS, 1) as peers:
        with peers.objects_client() as client:
            client.apply(JobQueue.put, "mail")
            client.apply(App.set_timers, 1, 86400)
            put_keys(client, trial.inputs.items(trial.count))
        yield peers


@contextlib.contextmanager
def _filled_history(trial: Trial) -> Iterator[Peers]:
    """One member whose log has all its transactions."""
    key, value = trial.inputs.key, trial.inputs.value
    with _cluster(trial, OBJECTS, 1, objectLimits={"historySize": 1024 * MIB}) as peers:
        call_objects(peers, trial, lambda client, n: client.apply(KeyValue.put, key(n % HOT_KEY_COUNT), value(n)))
        yield peers


@contextlib.contextmanager
def _filled_etcd(trial: Trial) -> Iterator[EtcdWithEtcdctl]:
    etcd = EtcdWithEtcdctl()
    etcd.size = 1
    with etcd.running(trial.directory):
        fill_etcd(etcd, trial)
        yield etcd


def fill_etcd(etcd: EtcdWithEtcdctl, trial: Trial) -> None:
    def encode(value: object) -> str:
        return b64encode(str(value).encode()).decode()

    for batch in batches(trial.inputs.items(trial.count), _ETCD_BATCH_SIZE):
        puts = [{"requestPut": {"key": encode(key), "value": encode(value)}} for key, value in batch.items()]
        check(etcd.post("kv/txn", {"success": puts}).get("succeeded"), True)


@contextlib.contextmanager
def _redis(trial: Trial) -> Iterator[object]:
    import redis

    with (
        Redis().running(trial.directory) as servers,
        redis.Redis.from_url(f"redis://{servers.addresses()[0]}") as client,
    ):
        yield client


NOTHING = Setup(contextlib.nullcontext)
LOG = Setup(_cluster)
ENCRYPTED_LOG = Setup(partial(_cluster, kind=EncryptedPeers))
LOG_OF_FIVE = Setup(partial(_cluster, size=5))
TALLY = Setup(partial(_cluster, code=MACHINE))
APP = Setup(partial(_cluster, code=OBJECTS))
ENCRYPTED_APP = Setup(partial(_cluster, code=OBJECTS, kind=EncryptedPeers))
FILLED_LOG = Setup(_filled_log, is_sized=True)
FILLED_TALLY = Setup(partial(_filled_log, code=MACHINE), is_sized=True)
SNAPSHOT = Setup(_filled_snapshot, is_sized=True)
STORE = Setup(_filled_store, is_sized=True)
HISTORY = Setup(_filled_history, is_sized=True)

_missing_etcd = EtcdWithEtcdctl().missing_dependency
ETCD = Setup(lambda trial: EtcdWithEtcdctl().running(trial.directory), missing_dependency=_missing_etcd)
NO_ETCD_YET = Setup(contextlib.nullcontext, missing_dependency=_missing_etcd)
FILLED_ETCD = Setup(_filled_etcd, is_sized=True, missing_dependency=_missing_etcd)
REDIS = Setup(_redis, missing_dependency=Redis().missing_dependency)
