"""Writes all golden files. A text file has one sample per line: its name, a colon, and a Python literal."""

from __future__ import annotations

import ast
import inspect
import json
import logging
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock, patch

import zmqraft
from golden import app, files, history, wire
from golden.wire import Samples
from support.apps.django_settings import configure_django
from zmqraft import JobQueue, KeyValue, constants
from zmqraft.api import SnapshotContext, SnapshotStore
from zmqraft.backup.download import Head
from zmqraft.cli import keys as keys_command
from zmqraft.contrib.connection import stored_key
from zmqraft.contrib.django import RaftCache, SessionStore
from zmqraft.contrib.limits import RaftStorage
from zmqraft.core.raft import Role
from zmqraft.protocol.keys import AUTHORIZED_NAME, read_authorized_keys
from zmqraft.protocol.peer_status import Rejection, planned
from zmqraft.protocol.status import ENTRIES, SECONDS, read_status
from zmqraft.protocol.url import NO_KEY, with_key
from zmqraft.replicated import messages
from zmqraft.replicated.agent import owner
from zmqraft.replicated.agent.restore import RESTORED
from zmqraft.replicated.caller.calls import hash_key
from zmqraft.replicated.store import attribute_types, schema, timers
from zmqraft.replicated.store import keys as table_keys
from zmqraft.replicated.store.codec import Codec, kinds, layout
from zmqraft.replicated.store.keys import encode_key
from zmqraft.replicated.store.locks import Locks
from zmqraft.replicated.store.objects import Method
from zmqraft.server.engine.peers import admission
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.runtime import parts
from zmqraft.server.transport import auth
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX
from zmqraft.storage.log import store_log
from zmqraft.storage.log.checksum_segment import FileState
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.snapshots import _RECEIVED_SUFFIX, NEXT_SUFFIX
from zmqraft.storage.log.stored_snapshots import StoredSnapshots, StoreGuard

DATA = Path(__file__).with_name("data")
PACKAGE = Path(zmqraft.__file__).parent
CODEC = Codec((), app.TYPES)


def read_samples(name: str) -> dict[str, object]:
    """Return the committed samples in a text file."""
    lines = (DATA / name).read_text(encoding="ascii").splitlines()
    return {key: ast.literal_eval(value) for key, _, value in (line.partition(": ") for line in lines)}


def recipe_methods() -> Iterator[tuple[type, str, Method]]:
    """Yield the commands and queries of zmqraft's own objects, including the private ones."""
    for cls in (JobQueue, KeyValue, Locks):
        for name, member in sorted(vars(cls).items()):
            if isinstance(member, Method):
                yield cls, name, member


def _values() -> Samples:
    for name, value in app.VALUES.items():
        yield f"value {name}", CODEC.encode(value)
    for name, key in app.KEYS.items():
        yield f"key {name}", encode_key(key)
    for name, error in app.ERRORS.items():
        yield f"exception {name}", CODEC.encode_error(error)
    yield "hash of an idempotency key", hash_key("é\ud800")
    arguments = CODEC.encode({"values": {**app.VALUES}, "amount": 1})
    yield "fingerprint", CODEC.fingerprint("a.call", arguments, {"amount": 1, "omitted": app.Seat(2)})


def _thresholds() -> Samples:
    """Show both sides of each size at which an encoding changes, and the limits below which old data must be read."""
    for text in ("k" * 250, "k" * 251, "é" * 125, "é" * 126, "\ud800" * 84):
        yield f"key of a cache with {len(text)} of {ord(text[0])}", stored_key("cache/", text)
    for count in (15, 16):
        yield f"string with {count} of two bytes", CODEC.encode("é" * count)
    for count in (127, 128, 16383, 16384):
        yield f"size of {count} bytes", CODEC.encode(bytes(count))[:-count]
    for module in (layout, kinds, table_keys, messages):
        for name, value in vars(module).items():
            if name.endswith("_MAX") and "CACHED" not in name:
                yield f"limit {module.__name__.rpartition('.')[2]}.{name.lstrip('_')}", value


def _records(cluster: history.GoldenCluster) -> Samples:
    """Show what the binary files contain, so that a diff tells what has changed."""
    for name, space in sorted(cluster.store.spaces.items()):
        for number, (key, record) in enumerate(space.items()):
            if name not in ("Office.values", "Office.by_key") and key != b"text":
                yield f"{name} {number}", (key, record)


def _calls(cluster: history.GoldenCluster) -> Samples:
    for number, ((name, key, arguments, _), result) in enumerate(cluster.calls):
        if name not in ("Office.fill", "Office.insert"):
            yield f"{number} {name}", (key, arguments, result)


def _status_keys() -> list[str]:
    """Return the keys in the source of the functions that build a status, since many are absent on a healthy peer."""
    keys = set()
    for path in [*PACKAGE.glob("server/**/*.py"), *PACKAGE.glob("replicated/**/*.py")]:
        source = path.read_text(encoding="utf-8")
        if "status(" not in source and "summarize(" not in source:
            continue
        for function in ast.walk(ast.parse(source)):
            if isinstance(function, ast.FunctionDef) and function.name.endswith(("status", "summarize", "to_value")):
                for node in ast.walk(function):
                    names = node.keys if isinstance(node, ast.Dict) else [getattr(node, "slice", None)]
                    keys |= {each.value for each in names if isinstance(each, ast.Constant)}
    return sorted(key for key in keys if isinstance(key, str))


def _names() -> Samples:
    """List what another version reads by name or number. Most of this is found by reflection, so it is complete."""
    for name, value in vars(constants).items():
        if isinstance(value, bytes) and name.isupper():
            yield name, value
    yield "NO_SPACE", constants.NO_SPACE
    yield "RECOVERY_TERM_MARGIN", constants.RECOVERY_TERM_MARGIN
    yield "id of a restored entry", RESTORED
    yield "suffix of a sweep", timers.SWEEP_SUFFIX
    yield "text of a pending upgrade", schema._UNTIL_UPGRADE
    yield "states of timers", [*timers.PROBLEMS]
    yield "planned election", planned("reason")
    yield "buckets of histograms", (SECONDS, ENTRIES)
    yield "factories of a defaultdict", sorted(kinds.FACTORIES)
    for member in (*FileState, *Rejection, *Role):
        yield f"{type(member).__name__}.{member.name}", member.value
    for cls, name, method in recipe_methods():
        _, *parameters = inspect.signature(method.function).parameters.values()
        yield f"{cls.__name__}.{name}", [str(each.replace(annotation=each.empty)) for each in parameters]
    for key in _status_keys():
        yield f"status key {key}", key


class _DictStore(dict[str, bytes], SnapshotStore):
    def put(self, key: str, value: bytes) -> None:
        self[key] = value

    def delete(self, key: str) -> None:
        del self[key]


def _small_files(directory: Path) -> Samples:
    yield "cluster id", admission._cluster_id({"b": "02" * 8, "a": "01" * 8})
    settings = parts.peer_settings("a", {"a": files.URL}, directory, secret="s", keys=None, bind=None, pub=None)
    yield "marker of a move", parts._marker(settings, [("a", (files.URL, "tcp://10.0.0.2:8047"))]).name
    yield "marker of a restore", parts.RESTORING
    yield "suffixes of unfinished files", [NEXT_SUFFIX, TEMPORARY_SUFFIX, _RECEIVED_SUFFIX]
    yield "snapshot to install", settings.data.compact.install
    yield "admission record after a restore", AdmissionRecord(restore="waiting", first_lost=7).encode()

    source = MagicMock(client_options={"secret": files.SECRET})
    config = MagicMock(peers=files.PEERS, cluster_id=None)
    with patch("os.urandom", lambda size: bytes(range(size))):
        head = Head.of(source, config, read_status({"hasObjects": False, "diverged": {"b": [1, 2]}}))
    yield "head of a backup with an alarm and the hash of a secret", head.encode()

    with patch.object(keys_command, "new_secret_key", lambda: "01" * 32):
        for role in ("reader", "writer", "admin", "peer"):
            (directory / role).mkdir()
            public = keys_command.create_key(directory / role / "key", role)
            for path in sorted((directory / role).iterdir()):
                lines = [line for line in path.read_text().splitlines() if not line.startswith("#")]
                yield f"{path.name} for the role {role}", lines
    yield "URL with a key", with_key(files.URL, public)
    yield "URL without a key", with_key(files.URL, NO_KEY)
    authorized = MagicMock(_authorized=read_authorized_keys(directory / "admin" / AUTHORIZED_NAME))
    yield "digest of authorized keys", auth.Access.digest(authorized)

    (owned := directory / "owned").mkdir()
    with owner.Candidate("a", "tcp://a:1", owned, app.catalog()).owning(None):
        for path in owned.iterdir():
            yield path.name, {key: type(value).__name__ for key, value in json.loads(path.read_bytes()).items()}

    store = _DictStore()
    snapshots = StoredSnapshots(store, StoreGuard())
    snapshots.open()
    snapshot = snapshots.begin(3, 2, SnapshotContext(files.PEERS, 1, b"", history.START_SECONDS))([b"state"])
    yield "keys of a SnapshotStore before a compaction", sorted(store)
    snapshots.activate(snapshot)
    for key, value in sorted(store.items()):
        yield f"{key} in a SnapshotStore", value
    snapshots.begin(4, 2, SnapshotContext())([bytes(3 << 19)])
    yield "sizes in a SnapshotStore", {key: len(value) for key, value in sorted(store.items())}

    (moved := directory / "moved").mkdir()
    files.OTHER_PATHS.record(OS_FILE_SYSTEM, str(moved))
    for path in moved.iterdir():
        yield path.name, path.read_text().replace(str(moved), "/golden")
    yield "marker of a log that a snapshot replaces", LogDirectory(OS_FILE_SYSTEM, "log")._replaced_path
    yield "marker of a LogStore with entries", store_log._MARKER


def _backends() -> Samples:
    """Show what the web backends store. After a change, an upgrade would end all sessions, and reset all limits."""
    configure_django()
    cache = RaftCache("memory", {"KEY_PREFIX": "my/site"})
    cache.set_many({"number": 1, "text": "value", SessionStore("01234567").cache_key: {"user": 1}})
    RaftStorage("zmqraft://memory").incr("limit", 3600)
    for number, item in enumerate(cache.connection.client.query(KeyValue.items).items()):
        yield f"item {number}", item
    cache.connection.close()


def record(directory: Path) -> None:
    """Write all files to an empty directory. Needs a process of its own."""
    logging.disable()
    # The committed schemas and manifests are those of 0.3, which lack these items. A test of their own pins them.
    with patch.object(attribute_types, "_value_types", return_value={}):
        cluster = history.write_history()
        typed_cluster = history.write_typed_history()
    files.write_plain_directory(directory / "plain")
    files.write_objects_directory(directory / "objects", cluster.entries)
    files.write_objects_directory(directory / "typed", typed_cluster.entries, files.POINTS)
    (directory / "objects.backup").write_bytes(files.backup(cluster.entries))
    with tempfile.TemporaryDirectory() as scratch:
        for name, samples in {
            "values.txt": _values(),
            "thresholds.txt": _thresholds(),
            "records.txt": _records(cluster),
            "calls.txt": _calls(cluster),
            "names.txt": _names(),
            "small_files.txt": _small_files(Path(scratch)),
            "backends.txt": _backends(),
            "digests.txt": wire.digests(),
            "log_messages.txt": wire.log_messages(),
            "log_responses.txt": wire.log_responses(),
            "object_messages.txt": wire.object_messages(),
            "object_responses.txt": wire.object_responses(),
        }.items():
            (directory / name).write_bytes("".join(f"{key}: {value!a}\n" for key, value in samples).encode())
