r"""Random routine operations under writes, on disks of the size that docs/sizing.md asks for.

To run 3 rounds of restarts, outages, disk replacements and restores on the documented disk, retaining 256 MiB instead
of 4::

    ZMQRAFT_KEEP_MIB=256 ZMQRAFT_DISK_ROUNDS=3 \
        pytest tests/integration/faults/test_documented_disk.py --seed 7 --timeout 0
"""

from __future__ import annotations

import contextlib
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from support.clusters.local_cluster import SECRET, SteadyCluster, wait_for
from support.command import WAIT_TIMEOUT_S, free_url, run_command, write_config
from support.zmq_raft.writers import commit_all
from zmqraft import LogEntry, StateMachineBase, ZmqRaft
from zmqraft.api import SnapshotBase
from zmqraft.config.loading import load_settings
from zmqraft.constants import ENTRY_HEADER_SIZE
from zmqraft.server.engine.disk_space import disk_size_needed
from zmqraft.server.host import compaction
from zmqraft.server.host.compaction_policy import SnapshotState
from zmqraft.storage.fs.file_system import OsFileSystem

KEEP_BYTES = int(os.environ.get("ZMQRAFT_KEEP_MIB", "4")) << 20
ROUND_COUNT = int(os.environ.get("ZMQRAFT_DISK_ROUNDS", "1"))
#: The bytes of each entry, with its header.
ENTRY_SIZE = 16384
KEPT_COUNT = KEEP_BYTES // ENTRY_SIZE
#: The entries of one step. They stand for the guide's two seconds of writes, since the peers settle after each step.
STEP_COUNT = KEPT_COUNT // 6
IDS = "abc"


class InMemory(StateMachineBase):
    """Counts the entries."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.count = 0

    def apply(self, entry: LogEntry) -> None:
        self.store(entry.index, self.count + 1)

    def snapshot(self) -> bytes:
        return b"%d" % self.count

    def restore(self, snapshot: SnapshotBase) -> None:
        self.store(snapshot.index, int(b"".join(snapshot.chunks())))

    def store(self, index: int, count: int) -> None:
        self.count = count


class OnDisk(InMemory):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._index = 0
        if path.exists():
            self._index, self.count = map(int, path.read_text().splitlines()[-1].split())

    @property
    def last_applied(self) -> int:
        return self._index

    def store(self, index: int, count: int) -> None:
        self._index = index
        self.count = count
        with self.path.open("a") as file:
            print(index, count, file=file)


def is_settled(peer: ZmqRaft) -> bool:
    """Return whether a peer has no snapshot to write or install. The status does not show that."""
    compactor = peer._lifecycle.started_host().compactor
    answers: list[bool] = []

    def check() -> None:
        has_work = compactor.is_busy or compactor.policy.capture_index > peer.engine.log.snapshot.index
        answers.append(not has_work and compactor.policy.state() in (SnapshotState.NONE, SnapshotState.RETAINED))

    peer.call_soon(check)
    wait_for(lambda: answers, "the peer's thread")
    return answers[0]


class Service(SteadyCluster):
    def __init__(self, directory: Path, machine: type[InMemory] | None, random: Random) -> None:
        super().__init__()
        compact = {"keepBytes": KEEP_BYTES, "afterBytes": KEEP_BYTES // 4, "discard": machine is None}
        data = {"path": str(directory / "data"), "appendIdToPath": True, "compact": compact}
        peers = [[peer_id, free_url()] for peer_id in IDS]
        self._config = write_config(directory, peers, secret=SECRET.decode(), data=data)
        self._settings = {peer_id: load_settings(self._config, id=peer_id) for peer_id in IDS}
        self._directory = directory
        self._machine = machine
        self._machines: dict[str, InMemory] = {}
        self._random = random
        self._count = 0
        self._count_at_start: dict[str, int] = {}
        self._disk_size = disk_size_needed(
            self._settings["a"].data.compact, entry_size=ENTRY_SIZE, write_rate=STEP_COUNT * ENTRY_SIZE / 2
        )

    def free_space(self, path: str) -> tuple[int, int]:
        """Stand in for `OsFileSystem.free_space`, with one disk per peer."""
        homes = (settings.data.directory for settings in self._settings.values())
        home = next(home for home in homes if Path(path).is_relative_to(home))
        used_size = 0
        for folder, _, names in os.walk(home):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    used_size += Path(folder, name).stat().st_size
        assert used_size <= self._disk_size
        return self._disk_size - used_size, self._disk_size

    def start(self, ids: str) -> None:
        """Start some stopped peers during a step of writes."""
        for peer_id in ids:
            if self._machine is not None:
                self._machines[peer_id] = self._machine(self._directory / f"state-{peer_id}")
            self.add(self._settings[peer_id], self._machines.get(peer_id))
            self._count_at_start[peer_id] = self._count
        self.write(1)

    def stop(self, peer_id: str) -> None:
        """Stop a peer during a step of writes."""
        with ThreadPoolExecutor(1) as pool:
            writes = pool.submit(self._send_step)
            self.peers[peer_id].close()
            writes.result()
        self._check_peers()

    def write(self, step_count: int) -> None:
        for _ in range(step_count):
            self._send_step()
            self._check_peers()

    def _send_step(self) -> None:
        numbers = range(self._count, self._count + STEP_COUNT)
        with self.client() as client:
            commit_all(client, ((b"%d" % number).ljust(ENTRY_SIZE - ENTRY_HEADER_SIZE) for number in numbers))
        self._count += STEP_COUNT

    def _check_peers(self) -> None:
        self.wait_applied()
        for peer in self._running_peers():
            self._check_peer(peer)

    def _check_peer(self, peer: ZmqRaft) -> None:
        def log_size() -> int:
            return int(peer.status(timeout=WAIT_TIMEOUT_S)["logSize"])

        wait_for(lambda: peer.is_admitted and is_settled(peer), f"{peer.id} to catch up")
        if self._machine is None:
            # Two steps of afterBytes, since a reader may delay one.
            wait_for(lambda: log_size() <= 1.5 * KEEP_BYTES, f"{peer.id} to discard entries")
        else:
            # A peer catches up in its first step, and keeps that backlog until keepBytes of entries follow it.
            has_backlog = self._count - self._count_at_start[peer.id] <= STEP_COUNT + KEPT_COUNT
            log_count = 2 if has_backlog else 1
            # The log on its own, because the fixed margins of the disk hide it at small sizes.
            assert log_size() <= log_count * 2.5 * KEEP_BYTES
            assert self._machines[peer.id].count == self._count
        assert log_size() >= min(KEEP_BYTES, self._count * ENTRY_SIZE)

    def check_readable(self) -> None:
        index = self.leader().read_index(timeout=WAIT_TIMEOUT_S)
        with self.client() as client:
            entries = client.request_entries(index - KEPT_COUNT)
            numbers = [int(entry.data) for entry in entries if entry.data[:1].isdigit()]
        assert len(numbers) > KEPT_COUNT - STEP_COUNT  # The others are checkpoints and configurations.
        assert numbers == [*range(self._count - len(numbers), self._count)]

    def _wipe(self, peer_id: str) -> None:
        shutil.rmtree(self._settings[peer_id].data.directory)
        (self._directory / f"state-{peer_id}").unlink(missing_ok=True)

    def restart(self) -> None:
        peer_id = self._random.choice(IDS)
        self.stop(peer_id)
        self.start(peer_id)

    def outage(self) -> None:
        peer_id = self._random.choice(IDS)
        self.stop(peer_id)
        self.write(self._random.randint(3, 14))
        self.start(peer_id)

    def replace_disks(self) -> None:
        for peer_id in self._random.sample(IDS, len(IDS)):
            self.stop(peer_id)
            self._wipe(peer_id)
            self.start(peer_id)

    def restore(self) -> None:
        backup = self._directory / "backup"
        self._run("backup", backup)
        for peer_id in IDS:
            self.peers[peer_id].close()
            self._wipe(peer_id)
        self._run("restore", "--copy", backup, "a")
        backup.unlink()
        self.start(IDS)

    def _run(self, *arguments: str | Path) -> None:
        result = run_command(*arguments, "-c", self._config)
        assert result.returncode == 0, result


@pytest.mark.parametrize("machine", [None, InMemory, OnDisk], ids=["plain log", "in memory", "on disk"])
def test_routine_operations_fit_the_documented_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, machine: type[InMemory] | None
) -> None:
    random = Random(seed)
    service = Service(tmp_path, machine, random)
    monkeypatch.setattr(OsFileSystem, "free_space", service.free_space)
    monkeypatch.setattr(compaction, "_CHECK_INTERVAL", 0.02)
    operations = [service.restart, service.outage, service.replace_disks, service.restore] * ROUND_COUNT
    random.shuffle(operations)
    with service:
        service.start(IDS)
        for operation in operations:
            service.write(random.randint(6, 11))
            print(operation.__name__)
            operation()
            service.check_readable()
        service.write(6)
