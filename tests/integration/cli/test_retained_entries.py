"""The operator's commands and procedures, on peers that retain entries (``data.compact.keepBytes``)."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from support.apps.sqlite_stores import SqliteLogWithSnapshots, open_log
from support.clusters.local_cluster import SECRET, SteadyCluster, steady, transfer_leadership, wait_for
from support.command import WAIT_TIMEOUT_S, free_url, run_command, write_config
from support.missing import linux_only
from support.network.tcp_proxy import Links
from support.zmq_raft.writers import commit_all
from zmqraft import CommandError, ConfigurationError, LogEntry, Settings, StateMachineBase, ZmqRaft, ZmqRaftProducer
from zmqraft.api import LogStore, SnapshotBase
from zmqraft.backup import download
from zmqraft.backup.file import Backup
from zmqraft.client.session.session import ClientSession
from zmqraft.config.loading import load_settings
from zmqraft.errors import CorruptionError, PeerFailedError
from zmqraft.protocol import EntryBatch, new_request_id
from zmqraft.protocol.snapshot_requests import RECORD_SIZE
from zmqraft.server import CompactSettings, build_peer
from zmqraft.server.monitor.metrics import PeerCollector
from zmqraft.server.offline.compact import compact_offline
from zmqraft.storage import FileLog

#: Ten events are enough for this, and nine are not.
KEEP_BYTES = 10_000


def event(number: int) -> bytes:
    return (b"event %d " % number).ljust(1000, b".")


class Count(StateMachineBase):
    """Counts the events."""

    count = 0
    step = 1

    def apply(self, entry: LogEntry) -> bytes:
        if entry.data.startswith(b"event"):
            self.count += self.step
        elif entry.data != b"count":
            raise CommandError("unknown entry")
        return self.snapshot()

    def snapshot(self) -> bytes:
        return b"%d" % self.count

    def restore(self, snapshot: SnapshotBase) -> None:
        self.count = int(b"".join(snapshot.chunks()))


class WrongCount(Count):
    step = 100


class CountWithRefunds(Count):
    def apply(self, entry: LogEntry) -> bytes:
        if entry.data != b"refund":
            return super().apply(entry)
        self.count -= 1
        return self.snapshot()


class Retaining(SteadyCluster):
    """Peers that retain `KEEP_BYTES`. Without a state machine, they discard older entries."""

    def __init__(self, directory: Path, ids: str, machine: type[Count] | None, **options: Any) -> None:
        super().__init__()
        directory.mkdir(exist_ok=True)
        compact = {"keepBytes": KEEP_BYTES, "discard": machine is None}
        data = {"path": str(directory / "data"), "appendIdToPath": True, "compact": compact}
        peers = [[peer_id, free_url()] for peer_id in ids]
        self.config = write_config(directory, peers, secret=SECRET.decode(), data=data, **options)
        self.settings = {peer_id: load_settings(self.config, id=peer_id) for peer_id in ids}
        self.machine = machine
        self._event_count = 0

    def start(self, ids: str = "", **factories: Any) -> None:
        """Start or restart some peers, by default all."""
        for peer_id in ids or self.settings:
            self.add(self.settings[peer_id], self.machine() if self.machine else None, **factories)
        self.wait_applied()
        wait_for(lambda: all(peer.is_admitted for peer in self._running_peers()), "the admission")

    def write(self, count: int) -> None:
        numbers = range(self._event_count, self._event_count + count)
        self._event_count += count
        commit_all(self.client(), map(event, numbers))
        self.wait_applied()

    def compact(self) -> None:
        """Let each state machine write a snapshot, which has to wait. A plain log keeps the last ten events."""
        wait_for(lambda: not any(peer.status()["zmqRaftMembers"] for peer in self._running_peers()), "the probes")
        for peer in self._running_peers():
            peer.compact(timeout=WAIT_TIMEOUT_S)

    def fill(self, **factories: Any) -> None:
        """Start, write 20 events, and compact."""
        self.start(**factories)
        self.write(20)
        self.compact()

    def run(self, command: str, *, status: int = 0, answer: bytes = b"") -> str:
        result = run_command(*command.split(), "-c", self.config, input=answer)
        assert result.returncode == status, result
        return (result.stdout + result.stderr).decode()

    def readable(self, peer_id: str = "a") -> list[int]:
        """Return the numbers of the events that subscribers get while this peer leads."""
        while (leader := self.leader()).id != peer_id:
            transfer_leadership(leader, peer_id)
        self.wait_applied()
        index = first_index(leader) - 1
        entries = self.client().request_entries(index)
        return [int(each.data.split()[1]) for each in entries if each.data.startswith(b"event")]

    def damage(self, peer_id: str, number: int) -> None:
        (path,) = self.settings[peer_id].data.log_path.glob("*/**/*.rlog")
        flip(path, path.read_bytes().index(event(number)))


def first_index(peer: ZmqRaft) -> int:
    return int(peer.status(timeout=WAIT_TIMEOUT_S)["firstIndex"])


def flip(path: Path, offset: int) -> None:
    content = path.read_bytes()
    with path.open("r+b") as file:
        file.seek(offset % len(content))
        file.write(bytes([content[offset] ^ 1]))


def without_discard(settings: Settings) -> Settings:
    return replace(settings, data=replace(settings.data, compact=CompactSettings()))


def retained(machine: type[Count] | None) -> list[int]:
    """Return the events that are readable after `Retaining.fill`."""
    return [*range(0 if machine else 10, 20)]


with_and_without_state = pytest.mark.parametrize("machine", [Count, None], ids=["state", "plain log"])


@with_and_without_state
def test_status_and_metrics_show_what_is_readable(tmp_path: Path, machine: type[Count] | None) -> None:
    with Retaining(tmp_path, "a", machine) as cluster:
        cluster.fill()
        status = json.loads(cluster.run("status --json"))
        assert status["logSize"] // 1000 == len(retained(machine))
        assert status["keepBytes"] == KEEP_BYTES
        table = cluster.run("status")
        assert f"{status['logSize'] / 1024:.1f} KiB" in table
        assert "cannot compact" not in table
        families = PeerCollector(cluster.peers["a"]).collect()
        metrics = {sample.name: sample.value for family in families for sample in family.samples}
        assert metrics["zmqraft_first_index"] == status["firstIndex"] == (1 if machine else 12)
        assert metrics["zmqraft_log_bytes"] == status["logSize"]


@with_and_without_state
def test_snapshot_asks_before_it_drops_entries(tmp_path: Path, machine: type[Count] | None) -> None:
    with Retaining(tmp_path, "a", machine) as cluster:
        cluster.fill()
        for answer in (b"", b"n\n"):
            text = cluster.run("snapshot a", status=1, answer=answer)
            assert f"drop all entries from {first_index(cluster.peers['a'])} on" in text
            assert ("NO snapshot saves" in text) == (machine is None)
            assert cluster.readable() == retained(machine)
        cluster.run("snapshot a", answer=b"y\n")
        assert cluster.readable() == []


def test_rollback_needs_the_forced_snapshots(tmp_path: Path) -> None:
    with Retaining(tmp_path, "abc", CountWithRefunds) as cluster:
        cluster.start()
        cluster.write(5)
        cluster.client().apply(b"refund")
        cluster.write(1)
        cluster.compact()
        # The waiting snapshot covers the refund, but a restart replays it. That may fail the start itself.
        with contextlib.suppress(PeerFailedError):
            refused = cluster.add(cluster.settings["c"], Count())
            assert refused.wait_closed(WAIT_TIMEOUT_S)
            assert "accepted" in str(refused.error)
        cluster.start("c")
        for peer_id in "abc":
            cluster.compact()
            cluster.run(f"snapshot --yes {peer_id}")
        cluster.machine = Count
        for peer_id in "abc":
            cluster.start(peer_id)
        assert [peer.apply(b"count") for peer in cluster.peers.values()] == [b"5"] * 3


def test_cleared_alarm_stays_off_after_the_advised_snapshots(tmp_path: Path) -> None:
    class OtherFormat(Count):
        def apply(self, entry: LogEntry) -> bytes:
            return b"+" + super().apply(entry)

    with Retaining(tmp_path, "abc", Count) as cluster:
        cluster.fill()
        cluster.machine = OtherFormat
        cluster.start("c")
        cluster.write(1)
        wait_for(lambda: cluster.leader().status()["diverged"], "the alarm")
        cluster.start("a")
        cluster.start("b")
        assert "let any subscribers catch up" in cluster.run("alarm clear")
        check = f"alarm check --timeout {WAIT_TIMEOUT_S} count"
        assert "+21" in cluster.run(check)
        assert cluster.readable() == [*range(21)]
        cluster.compact()
        for peer_id in "abc":
            cluster.run(f"snapshot --yes {peer_id}")
        cluster.peers["c"].close()
        shutil.rmtree(cluster.settings["c"].data.directory)
        cluster.start("c")
        assert first_index(cluster.peers["c"]) > 21
        assert "+21" in cluster.run(check)


@with_and_without_state
def test_backup_has_the_retained_entries(tmp_path: Path, machine: type[Count] | None) -> None:
    file = tmp_path / "backup"
    with Retaining(tmp_path / "old", "a", machine) as old:
        old.fill()
        old.write(10)
        wait_for(lambda: first_index(old.peers["a"]) > 1, "the compaction")
        old.compact()
        old.run(f"backup {file}")
    assert run_command("data", "verify", file).returncode == 0
    with Retaining(tmp_path / "new", "ab", machine) as new:
        new.run(f"restore --copy {file} a")
        if machine is None:
            with pytest.raises(ConfigurationError, match="were discarded"):
                new.add(without_discard(new.settings["a"]), Count())
        new.start()
        assert new.readable("b") == [*range(20, 30)]
        if machine is not None:
            assert new.client().apply(b"count") == b"30"


def interrupt_download(patch: pytest.MonkeyPatch, action: Callable[[], None], *, has_begun: bool) -> None:
    """Run an action before a backup reads the log, or when it has received only the first entry."""
    subscriber = download._BackupSubscriber

    def items(urls: list[str], **options: Any) -> Generator[object]:
        if has_begun:
            with subscriber(urls, **options) as log:
                while not isinstance(item := log.get_batch(timeout=WAIT_TIMEOUT_S), EntryBatch):
                    yield item
            yield item.slice(item.first_index, item.first_index)
            options["last_index"] = item.first_index
        action()
        with subscriber(urls, **options) as log:
            while True:
                yield log.get_batch(timeout=WAIT_TIMEOUT_S)

    @contextlib.contextmanager
    def subscribe(urls: list[str], **options: Any) -> Iterator[Mock]:
        with contextlib.closing(items(urls, **options)) as stream:
            yield Mock(get_batch=Mock(side_effect=stream))

    patch.setattr(download, "_BackupSubscriber", subscribe)


@with_and_without_state
@pytest.mark.parametrize("has_begun", [False, True])
def test_overtaken_backup_says_what_to_do(tmp_path: Path, machine: type[Count] | None, has_begun: bool) -> None:
    def burst() -> None:
        old.write(10)
        wait_for(lambda: first_index(old.peers["a"]) > 1, "the compaction")
        old.compact()
        if machine is None:
            old.run("snapshot --yes a")
            old.write(1)

    backups = tmp_path / "backups"
    backups.mkdir()
    with Retaining(tmp_path / "old", "a", machine) as old:
        old.fill()
        old.run(f"backup {backups}/earlier")
        earlier = (backups / "earlier").read_bytes()
        with pytest.MonkeyPatch.context() as patch:
            interrupt_download(patch, burst, has_begun=has_begun)
            text = old.run(f"backup {backups}/overtaken", status=0 if machine else 1)
        assert "while the writers are paused" in text
        assert "warning" not in old.run(f"backup {backups}/paused")
    assert (backups / "earlier").read_bytes() == earlier
    with Retaining(tmp_path / "new", "a", machine) as new:
        new.run(f"restore --copy {backups}/paused a")
        new.start()
        assert new.readable() == ([*range(20, 30)] if machine else [30])
    if machine is None:
        assert {path.name for path in backups.iterdir()} == {"earlier", "paused"}
        return
    assert "has the whole state, but only 0 bytes" in text
    with Retaining(tmp_path / "state", "a", machine) as new:
        new.run(f"restore --copy {backups}/overtaken a")
        new.start()
        assert new.client().apply(b"count") == b"20"


@linux_only("TCP_INFO")
def test_page_of_request_ids_outlasts_the_timeout_while_it_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With the address that the peer advertises, a client could bypass the slow link.
    monkeypatch.setattr(ClientSession, "learn", lambda *_: None)
    with Retaining(tmp_path, "a", Count) as cluster, Links() as links:
        cluster.start()
        with ZmqRaftProducer.from_config(cluster.config) as producer:
            for _ in range(45_000):  # Their ids fill most of a page.
                producer.send(b"count", request_id=new_request_id())
        cluster.compact()
        cluster.write(20)
        wait_for(lambda: first_index(cluster.peers["a"]) > 45_000, "the compaction")
        link = links.open(int(cluster.settings["a"].url.rpartition(":")[2]))
        link.chunk_delay_s = 0.3
        cluster.run(f"backup {tmp_path}/backup -u 127.0.0.1:{link.port} --timeout 3")
    with (tmp_path / "backup").open("rb") as file:
        assert len(Backup(file, "backup").snapshot.request_ids) >= 45_000 * RECORD_SIZE


@pytest.mark.parametrize("count", [3, 15])
@pytest.mark.parametrize("has_begun", [False, True])
def test_backup_continues_from_a_new_marker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_begun: bool, count: int
) -> None:
    def discard() -> None:
        old.write(count)
        old.compact()

    with Retaining(tmp_path / "old", "a", None) as old:
        old.start()
        old.write(20)
        interrupt_download(monkeypatch, discard, has_begun=has_begun)
        assert "warning" not in old.run(f"backup {tmp_path}/backup")
        # A backup that is slower than the writes gives up.
        monkeypatch.setattr(download, "_RESTARTS_MAX", 0)
        old.run(f"backup {tmp_path}/slow", status=1 if has_begun else 0)
    with Retaining(tmp_path / "new", "a", None) as new:
        new.run(f"restore --copy {tmp_path}/backup a")
        new.start()
        assert new.readable() == [*range(10 + count, 20 + count)]


@with_and_without_state
def test_backup_of_a_short_log_does_not_warn(tmp_path: Path, machine: type[Count] | None) -> None:
    with Retaining(tmp_path, "a", machine) as cluster:
        cluster.fill()
        cluster.run("snapshot --yes a")
        assert "warning" not in cluster.run(f"backup {tmp_path}/backup")


def test_recovery_offers_the_waiting_snapshot_for_a_corrupt_one(tmp_path: Path) -> None:
    with Retaining(tmp_path, "a", Count) as cluster:
        cluster.fill()
        cluster.write(10)
        wait_for(lambda: first_index(cluster.peers["a"]) > 1, "the compaction")
        cluster.compact()
        cluster.write(2)
        cluster.peers["a"].close()
        flip(cluster.settings["a"].data.snapshot_path, -1)
        text = cluster.run("data recover a", status=1, answer=b"n\n")
        assert "waiting snapshot" in text
        assert "Subscribers can no longer read" in text
        with pytest.raises(CorruptionError, match="data recover"):
            cluster.start()
        cluster.run("data recover a", answer=b"y\n")
        cluster.start()
        assert cluster.readable() == [30, 31]
        assert cluster.client().apply(b"count") == b"32"


@with_and_without_state
def test_scrub_finds_a_retained_entry_and_a_restart_repairs_it(tmp_path: Path, machine: type[Count] | None) -> None:
    with Retaining(tmp_path, "abc", machine) as cluster:
        cluster.fill()
        cluster.damage("c", 15)
        assert "Restart c while" in cluster.run("scrub", status=1)
        cluster.start("c")
        cluster.run("scrub")
        assert cluster.readable("c") == retained(machine)


@with_and_without_state
def test_scrub_warns_of_what_its_remedy_drops(tmp_path: Path, machine: type[Count] | None) -> None:
    with Retaining(tmp_path, "a", machine) as cluster:
        cluster.fill()
        cluster.write(10)
        wait_for(lambda: first_index(cluster.peers["a"]) > 1, "the compaction")
        cluster.compact()
        cluster.compact()  # By now, a plain log has read its new marker.
        flip(cluster.settings["a"].data.snapshot_path, -1)
        advice = cluster.run("scrub", status=1)
        assert "subscribers catch up" in advice
        (command,) = re.findall(r"Run: zmqraft (.*)", advice)
        cluster.run(command, answer=b"y\n")
        cluster.run("scrub")
        cluster.start()


def test_repair_takes_a_marker_only_with_discard(tmp_path: Path) -> None:
    with Retaining(tmp_path, "abc", None) as cluster:
        cluster.start()
        cluster.write(20)
        wait_for(lambda: not any(peer.status()["zmqRaftMembers"] for peer in cluster.peers.values()), "the probes")
        for peer_id in "ab":
            cluster.peers[peer_id].compact(timeout=WAIT_TIMEOUT_S)
        cluster.peers["c"].close()
        cluster.damage("c", 5)
        settings = cluster.settings["c"]
        snapshot = settings.data.snapshot_path.read_bytes()
        for machine in (None, Count()):
            with pytest.raises(ConfigurationError, match="another member has discarded them"):
                cluster.add(without_discard(settings), machine)
        assert settings.data.snapshot_path.read_bytes() == snapshot
        cluster.start("c")
        assert cluster.readable("c") == [*range(10, 20)]


def test_repair_warns_before_a_donor_drops_its_entries(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with Retaining(tmp_path, "abc", None) as cluster, ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        cluster.fill()
        for peer in cluster.peers.values():
            peer.close()
        flip(cluster.settings["c"].data.snapshot_path, -1)
        stopped = threading.Event()
        stack.callback(stopped.set)
        starting = pool.submit(build_peer, steady(cluster.settings["c"]), stopped=stopped.is_set)
        wait_for(lambda: "waiting for a member that has one" in caplog.text, "the advice")
        assert "drops the retained entries of both peers" in caplog.text
        cluster.start("ab")
        cluster.peers["c"] = stack.enter_context(starting.result(WAIT_TIMEOUT_S))
        assert cluster.readable("c") == [*range(10, 20)]


def test_offline_compaction_keeps_the_promise_unless_forced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Retaining(tmp_path, "a", WrongCount) as cluster:
        cluster.fill()
        cluster.machine = Count
        settings = cluster.settings["a"]
        for force, expected in ((False, [*range(10, 20)]), (True, [])):
            cluster.peers["a"].close()
            with monkeypatch.context() as patch:
                # As if all request ids had expired.
                patch.setattr(FileLog, "prune_index", property(lambda log: log.last_index))
                compact_offline(settings, Count, force=force)
            assert not (settings.data.directory / "snap.next").exists()
            cluster.start()
            assert cluster.readable() == expected
            assert cluster.client().apply(b"count") == b"20"


@with_and_without_state
def test_offline_tools_keep_the_retained_entries(tmp_path: Path, machine: type[Count] | None) -> None:
    with Retaining(tmp_path, "a", machine) as cluster:
        cluster.fill()
        cluster.peers["a"].close()
        settings = cluster.settings["a"]
        for command in ("verify", "inspect"):
            assert run_command("data", command, settings.data.directory).returncode == 0
        assert event(15) in run_command("data", "dump", "--format", "raw", settings.data.log_path).stdout
        cluster.run("data recover --yes a")
        if machine is None:
            with pytest.raises(ConfigurationError, match="were discarded"):
                compact_offline(without_discard(settings), Count, force=True)
            with pytest.raises(ConfigurationError, match="were discarded"):
                cluster.add(without_discard(settings), Count())
        cluster.start()
        assert cluster.readable() == retained(machine)


def open_with_snapshots(settings: Settings) -> LogStore:
    return SqliteLogWithSnapshots(settings.data.directory / "log.db")


custom_logs = pytest.mark.parametrize("log", [open_log, open_with_snapshots])


@custom_logs
def test_custom_log_restarts_while_a_snapshot_waits(tmp_path: Path, log: Callable[[Settings], LogStore]) -> None:
    with Retaining(tmp_path, "a", WrongCount) as cluster:
        cluster.fill(log=log)
        cluster.write(5)
        cluster.machine = Count
        cluster.start(log=log)
        assert cluster.readable() == [*range(25)]
        cluster.write(5)
        wait_for(lambda: first_index(cluster.peers["a"]) > 1, "the compaction")
        cluster.start(log=log)
        assert cluster.readable() == [*range(20, 30)]
        assert cluster.client().apply(b"count") == b"30"
        cluster.compact()
        cluster.run("snapshot --yes a")
        cluster.start(log=log)
        assert cluster.readable() == []
        assert cluster.client().apply(b"count") == b"30"


@custom_logs
def test_custom_plain_log_discards(tmp_path: Path, log: Callable[[Settings], LogStore]) -> None:
    with Retaining(tmp_path, "abc", None) as cluster:
        cluster.fill(log=log)
        cluster.peers["c"].close()
        with pytest.raises(ConfigurationError, match="were discarded"):
            cluster.add(without_discard(cluster.settings["c"]), Count(), log=log)
        cluster.write(20)
        cluster.compact()
        # All peers restart, or c could catch up from the RPCs that are still queued in the leader's socket.
        cluster.start(log=log)
        assert cluster.readable("c") == [*range(30, 40)]
