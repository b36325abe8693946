"""The disk sizes in docs/sizing.md are enough, and the simulator notices when they are not."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from simulator.disk import SimulatedDisk
from simulator.disk_services import MIB, WRITE_RATE, Objects, PlainLog, Service, Setup, StateInMemory, StateOnDisk
from simulator.disk_stories import Plan, Story
from simulator.environment import Violation
from simulator.peer import SimulatedPeer
from simulator.run import Workload, run_plan, run_seed
from simulator.thresholds import shrink_limits, shrunk
from zmqraft.api import StateMachineBase
from zmqraft.server.engine import disk_space
from zmqraft.server.engine.clients.requests import ClientRequests
from zmqraft.server.engine.peers.admission import Admission

DISKS = Workload(has_finite_disks=True)
LONG_OUTAGE = Plan(PlainLog, "cold start", Setup(kept_mib=400), before=1.2, missed=0.9)


def test_free_space_follows_the_files() -> None:
    disk = SimulatedDisk()
    disk.capacity = 100
    handle = disk.open("/file", create=True)
    disk.allocate(handle, 0, 60)
    disk.pwrite(handle, bytes(20), 50)
    with pytest.raises(OSError, match="No space"):
        disk.pwrite(handle, bytes(31), 70)
    disk.unlink("/file")
    assert disk.free_space("/") == (30, 100)
    disk.close(handle)
    assert disk.free_space("/") == (100, 100)


@pytest.mark.quick("5")
@pytest.mark.parametrize("number", [1, 5, 9, 12, 18, 24, 27, 31, 40, 41, 44])
def test_seed_passes(number: int) -> None:
    result = run_seed(number, workload=DISKS)
    assert result.violation is None, result.message


@pytest.mark.slow
def test_disks_fill_equally_while_snapshots_wait() -> None:
    """In this run, two peers have a waiting snapshot when the disks shrink, and the third has none."""
    assert run_seed(367297871, workload=DISKS).violation is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", [StateInMemory, Objects])
@pytest.mark.parametrize("story", ["leader dies", "disks fill"])
def test_plan_replays_without_the_commit_loop(kind: type[Service], story: str) -> None:
    plan = Plan(kind, story, Setup(kept_mib=64, state_mib=15), before=2.0, missed=1.0)
    assert run_plan(1, plan).trace_hash == run_plan(1, plan, workload=replace(DISKS, uses_commit_loop=False)).trace_hash


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan",
    [LONG_OUTAGE, Plan(StateInMemory, "cold start", Setup(kept_mib=1024, state_mib=1), before=1.9, missed=1.08)],
    ids=["plain log", "state machine"],
)
def test_finds_a_disk_with_room_for_only_one_log(monkeypatch: pytest.MonkeyPatch, plan: Plan) -> None:
    assert run_plan(1, plan).violation is None
    monkeypatch.setattr(disk_space, "_LOG_COUNT", 1)
    assert run_plan(1, plan).violation == "disk full"


@pytest.mark.slow
@pytest.mark.parametrize("kind", [PlainLog, StateInMemory])
def test_finds_peers_that_forget_who_runs_zmqraft(monkeypatch: pytest.MonkeyPatch, kind: type[Service]) -> None:
    plan = Plan(kind, "dead member", Setup(kept_mib=64), before=0, missed=0)
    assert run_plan(1, plan).violation is None
    monkeypatch.setattr(Admission, "runs_zmqraft", lambda self, peer_id: self._identities.is_zmqraft(peer_id))
    assert run_plan(1, plan).violation == "refused write"


@pytest.mark.slow
def test_disk_replacements_with_slow_snapshots_do_not_add_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("simulator.disk_stories._REPLACEMENT_COUNT", 7)
    setup = Setup(kept_mib=1024, state_mib=1, snapshot_s=34)
    result = run_plan(1, Plan(StateOnDisk, "new disks", setup, before=2.0, missed=0))
    assert result.violation is None, result.message


def as_bytes(read: Callable[[], bytes]) -> bytes:
    return read()


def as_file(read: Callable[[], bytes]) -> io.BytesIO:
    return io.BytesIO(read())


def as_live_generator(read: Callable[[], bytes]) -> Iterator[bytes]:
    yield b""
    yield read()


def as_copying_generator(read: Callable[[], bytes]) -> Iterator[bytes | None]:
    state = read()
    yield None
    yield state


@pytest.mark.slow
@pytest.mark.parametrize("kind", [StateInMemory, StateOnDisk])
@pytest.mark.parametrize("form", [as_bytes, as_file, as_live_generator, as_copying_generator])
def test_replaced_peers_keep_the_documented_log_size(kind: type[Service], form: Callable[..., object]) -> None:
    """Each new peer copies a log that has no snapshot yet, and replays it before its admission."""

    class Replaced(kind):
        def _new_machine(self, peer: SimulatedPeer) -> StateMachineBase:
            machine = super()._new_machine(peer)
            read = machine.snapshot
            machine.snapshot = lambda: form(read)
            return machine

    def write_until(size: float) -> None:
        def is_written() -> bool:
            for log in (peer.log for peer in service.alive):
                assert log.size_between(log.first_index, log.last_index) <= 2.5 * kept_size + 2 * WRITE_RATE
            return service.written_size >= size

        service.is_writing = True
        service.run_until(is_written, 400.0)
        service.is_writing = False

    setup = Setup(kept_mib=768, state_mib=300, apply_speed=20, link_speed=2)
    kept_size = setup.kept_mib * MIB
    thresholds = kind.thresholds()
    with shrunk(thresholds):
        service = Replaced(1, setup, 300)
        shrink_limits(service.limits, thresholds)
        service.start()
        write_until(1.9 * kept_size)
        for peer in service.peers.values():
            service.run(5.0)
            service.wipe(peer.id)
            service.start(peer.id)
            service.run_until(lambda: all(each.running.has_joined for each in service.alive), 400.0)
        write_until(3.2 * kept_size)
        # A restart checks that the snapshot has no later updates.
        for peer in service.peers.values():
            assert peer.log.snapshot.index > 0
            service.kill(peer.id)
            service.start(peer.id)
        write_until(3.4 * kept_size)


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["larger disk", "resync"])
def test_remedy_for_a_follower_that_has_filled_its_disk(monkeypatch: pytest.MonkeyPatch, remedy: str) -> None:
    monkeypatch.setattr(disk_space, "_LOG_COUNT", 1)
    thresholds = PlainLog.thresholds()
    with shrunk(thresholds):
        service = PlainLog(1, LONG_OUTAGE.setup, 300)
        shrink_limits(service.limits, thresholds)
        story = Story(service, LONG_OUTAGE)
        with pytest.raises(Violation, match="disk full"):
            story.run()
        (follower,) = (peer for peer in service.peers.values() if peer.failure)
        if remedy == "resync":
            service.start(*(peer.id for peer in service.peers.values() if peer not in (follower, *service.alive)))
            service.run_until(service.leader)
            service.wipe(follower.id)
        else:
            follower.disk.capacity = 2 * service.disk_size()
        service.start(follower.id)
        story.finish()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        (ClientRequests, "set_room", lambda *_: None),
        (disk_space, "_CHECK_FRACTION", 1000),
        (disk_space, "_NOTICE_ROOM", 1 << 10),
    ],
    ids=["no limit on pending updates", "only periodic checks", "no early notices"],
)
def test_finds_bursts_that_use_up_the_reserve(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, value: object
) -> None:
    plan = Plan(PlainLog, "disks fill", Setup(kept_mib=640, link_speed=200, apply_speed=200), before=0, missed=0)
    assert [run_plan(seed, plan).violation for seed in range(3)] == [None] * 3
    monkeypatch.setattr(owner, name, value)
    assert any(run_plan(seed, plan).violation in ("reserve used up", "disk full") for seed in range(3))
