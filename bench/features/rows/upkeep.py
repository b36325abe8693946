"""What operators do with much data: backups, checks, restarts and new members."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.features.applications import MIB
from bench.features.peers import CLI, TIMEOUT_S, Peers
from bench.features.row import Trial, check, check_contains, row
from bench.features.setups import (
    ENTRIES,
    FILLED_ETCD,
    FILLED_LOG,
    FILLED_TALLY,
    HISTORY,
    KEYS,
    NOTHING,
    SNAPSHOT,
    SNAPSHOT_MIB,
    STORE,
)
from bench.harness.processes import wait_until
from bench.systems.third_party import EtcdWithEtcdctl
from support.command import free_url, write_config
from zmqraft import KeyValue
from zmqraft.client import ZmqRaftPeerClient


def _copy(size: int | None, _: object, trial: Trial) -> None:
    with tempfile.TemporaryFile(dir=trial.directory) as source, tempfile.TemporaryFile(dir=trial.directory) as target:
        length = source.write(trial.inputs.entry(size) * trial.count)
        source.seek(0)
        os.fsync(source.fileno())
        with trial.timed():
            shutil.copyfileobj(source, target, MIB)
            target.flush()
            os.fsync(target.fileno())
        check(target.tell(), length)


row("ref.copy-log", NOTHING, ENTRIES)(partial(_copy, None))
row("ref.copy-snapshot", NOTHING, SNAPSHOT_MIB)(partial(_copy, MIB))


def _verify(path: Path, trial: Trial, *, is_timed: bool) -> None:
    check_contains(trial.run([*CLI, "data", "verify", path], is_timed=is_timed), b": ok:")


def _backup(peers: Peers, trial: Trial) -> Path:
    if not (path := peers.directory / "backup").exists():
        trial.run(peers.cli("backup", path), is_timed=False)
    return path


@row("cli.backup-objects", STORE, KEYS, "ref.etcdctl-backup")
@row("cli.backup-snapshot", SNAPSHOT, SNAPSHOT_MIB, "ref.copy-snapshot")
@row("cli.backup-log", FILLED_LOG, ENTRIES, "ref.copy-log")
def _back_up(peers: Peers, trial: Trial) -> None:
    (path := peers.directory / "backup").unlink(missing_ok=True)
    trial.run(peers.cli("backup", path))
    _verify(path, trial, is_timed=False)


@row("ref.etcdctl-backup", FILLED_ETCD, KEYS)
def _back_up_etcd(etcd: EtcdWithEtcdctl, trial: Trial) -> None:
    check_contains(trial.run(etcd.etcdctl("snapshot", "save", etcd.directory / "backup")), b"Snapshot saved")


@row("cli.verify-backup-log", FILLED_LOG, ENTRIES, "ref.checksum")
def _verify_backup(peers: Peers, trial: Trial) -> None:
    _verify(_backup(peers, trial), trial, is_timed=True)


@row("cli.restore-objects", STORE, KEYS, "cli.backup-objects")
@row("cli.restore-log", FILLED_LOG, ENTRIES, "ref.copy-log")
def _restore(peers: Peers, trial: Trial) -> None:
    with tempfile.TemporaryDirectory(dir=trial.directory) as name:
        config = write_config(Path(name), [{"id": "1", "url": free_url()}], secret=peers.secret)
        trial.run([*CLI, "restore", "--copy", "-c", config, _backup(peers, trial), "1"])
        _verify(Path(name, "data/1"), trial, is_timed=False)


@row("cli.data-verify", FILLED_LOG, ENTRIES, "ref.checksum")
def _verify_data(peers: Peers, trial: Trial) -> None:
    _verify(peers.directory / "data/1", trial, is_timed=True)


@row("cli.scrub", FILLED_LOG, ENTRIES, "ref.checksum-cold")
def _scrub(peers: Peers, trial: Trial) -> None:
    check(trial.run(peers.cli("scrub")), b"1 has no damage.\n")


def _restart(verify: Callable[[Peers, Trial], None], peers: Peers, trial: Trial) -> None:
    peers.servers[0].kill()
    with trial.timed():
        peers.start(peers.servers[0], 0)
        verify(peers, trial)


def _has_entries(peers: Peers, trial: Trial) -> None:
    check(peers.last_index() > trial.count, True)


def _has_count(query: bytes, peers: Peers, trial: Trial) -> None:
    with peers.connect() as client:
        check(int(client.query(query)), trial.count)


def _has_key(peers: Peers, trial: Trial) -> None:
    with peers.objects_client() as client:
        check(client.query(KeyValue.get, trial.inputs.key(0)) is None, False)


for name, setup, sizes, reference, verify in [
    ("log", FILLED_LOG, ENTRIES, "read.batches", _has_entries),
    ("machine", FILLED_TALLY, ENTRIES, "read.subscriber", partial(_has_count, b"")),
    ("snapshot", SNAPSHOT, SNAPSHOT_MIB, "ref.copy-snapshot", partial(_has_count, b"size")),
    ("objects", STORE, KEYS, "ref.etcd-restart", _has_key),
    ("objects-replay", HISTORY, KEYS, "kv.put-many", _has_key),
]:
    row(f"restart.{name}", setup, sizes, reference)(partial(_restart, verify))


@row("ref.etcd-restart", FILLED_ETCD, KEYS)
def _restart_etcd(etcd: EtcdWithEtcdctl, trial: Trial) -> None:
    etcd.servers[0].kill()
    with trial.timed():
        etcd.servers[0].start()
        etcd.leader()
        all_keys = etcd.post("kv/range", {"key": "AA==", "range_end": "AA==", "count_only": True})
    check(int(all_keys["count"]), trial.count)


@row("member.snapshot", SNAPSHOT, SNAPSHOT_MIB, "ref.copy-snapshot")
@row("member.log", FILLED_LOG, ENTRIES, "ref.copy-log")
def _add_member(peers: Peers, trial: Trial) -> None:
    last_index, url = peers.last_index(), free_url()
    # Each round needs an ID that the cluster has not seen.
    name = str(last_index + 1)
    server = peers.spare(last_index, url)
    with peers.connect() as client, ZmqRaftPeerClient(url, secret=peers.secret, timeout=TIMEOUT_S) as member:
        with trial.timed():
            peers.start(server, last_index)
            client.add_member(name, url)
            wait_until(lambda: member.request_log_info().last_applied >= last_index, "the copy", [server])
        client.transfer_leadership("1")
        client.remove_member(name)
    server.kill()
    shutil.rmtree(peers.directory / "data" / name)
