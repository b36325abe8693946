"""Leases and locks with real peers. tests/unit/replicated/caller/test_leases.py covers the timing, in virtual time.

The usual ttl is longer than any wait, so a test cannot pass by waiting for a renewal or an expiry.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

import zmqraft.asyncio
from support.clusters.embedded import EmbeddedCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url
from support.process import PYTHON, Process, program
from zmqraft import (
    AccessDeniedError,
    Client,
    ClosedError,
    LeaseLostError,
    LockTimeoutError,
    Observer,
    Peer,
    Replicated,
    RequestTimeoutError,
    command,
)
from zmqraft.cli.keys import create_key
from zmqraft.replicated.leader.executor import PendingRequest
from zmqraft.replicated.leader.watches import Watches
from zmqraft.replicated.locks import LeaseBase
from zmqraft.replicated.messages import WatchTable
from zmqraft.replicated.store.keys import encode_key
from zmqraft.replicated.store.locks import LOCKS, Locks

TTL = 10 * WAIT_TIMEOUT_S
#: For tests that need a renewal or an expiry.
SHORT_TTL = 2.0

Peers = dict[str, str]


class Registry(Replicated):
    def __init__(self) -> None:
        self.names: set[str] = set()

    @command
    def add(self, name: str, lease: int) -> None:
        self.names.add(name)
        self.call_on_lease_end(lease, self.remove, name)

    @command
    def remove(self, name: str) -> None:
        self.names.remove(name)


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Peers, Peer, Registry]]:
    peers, registry = {"a": free_url()}, Registry()
    with Peer("a", peers, registry, data_dir=tmp_path_factory.mktemp("data"), secret="s") as peer:
        yield peers, peer, registry


@pytest.fixture
def peers(member: tuple[Peers, Peer, Registry]) -> Peers:
    return member[0]


@pytest.fixture
def peer(member: tuple[Peers, Peer, Registry]) -> Peer:
    return member[1]


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    return str(request.node.name)


@contextlib.asynccontextmanager
async def async_client(peers: Peers) -> AsyncIterator[zmqraft.asyncio.Client]:
    async with asyncio.timeout(WAIT_TIMEOUT_S), zmqraft.asyncio.Client(peers, secret="s") as client:
        yield client


def waiters(peer: Peer, name: str) -> list[str]:
    return [waiter.label for waiter in peer.locks(name)[name].waiters]


@pytest.mark.parametrize("kind", ["peer", "observer", "client"])
def test_lifecycle(peers: Peers, peer: Peer, name: str, kind: str) -> None:
    with contextlib.ExitStack() as stack:
        caller: Peer | Client = peer
        if kind != "peer":
            caller = stack.enter_context(
                Client(peers, secret="s") if kind == "client" else Observer(peers, [], secret="s")
            )
        # The key must reach none of the calls, or the second one would be refused.
        caller = caller.options(idempotency_key="order 1")
        lock = caller.lock(name, ttl=TTL, label="me")
        assert not lock.is_held
        with pytest.raises(RuntimeError, match="not acquired"):
            lock.check()
        with lock:
            lock.check()
            holder = caller.locks()[name].holder
            assert (holder.label, holder.token, lock.is_held, lock.wait_lost(0)) == ("me", lock.token, True, False)
            with pytest.raises(LockTimeoutError, match="held by me"), caller.lock(name, timeout=0):
                pass
        assert (lock.is_held, caller.locks(name)) == (False, {})
        with pytest.raises(LeaseLostError, match="released"):
            lock.check()
        with pytest.raises(RuntimeError, match="only be used once"), lock:
            pass
        with caller.lock(name, ttl=TTL, timeout=0) as second:
            assert second.token > lock.token


def test_acquire_and_release(peers: Peers, peer: Peer, name: str) -> None:
    async def main() -> None:
        async with async_client(peers) as client:
            first, second = peer.lock(name, ttl=TTL), client.lock(name, ttl=TTL, timeout=0)
            with pytest.raises(RuntimeError, match="not acquired"):
                first.release()
            with pytest.raises(ValueError, match="timeout must be"):
                first.acquire(timeout=-1)
            assert first.acquire()
            assert not peer.lock(name).acquire(timeout=0)
            assert not await second.acquire()
            waiter = asyncio.create_task(second.acquire(timeout=WAIT_TIMEOUT_S))
            await asyncio.to_thread(wait_for, lambda: waiters(peer, name), "the waiter")
            first.release()
            assert await waiter
            assert second.token > first.token
            await second.release()
            assert not peer.locks(name)
            with pytest.raises(LeaseLostError, match="released"):
                first.release()

    asyncio.run(main())


def test_acquired_lock_needs_no_reference(peer: Peer, name: str) -> None:
    (lock := peer.lock(name, ttl=TTL)).acquire()
    keeper = lock._acquired()
    del lock
    assert not keeper.is_abandoned
    keeper.stop()


def test_release_is_refused_in_a_block(peer: Peer, name: str) -> None:
    with peer.lock(name, ttl=TTL) as lock, pytest.raises(RuntimeError, match="leave the block"):
        lock.release()


def test_lease_end_runs_bound_command(member: tuple[Peers, Peer, Registry]) -> None:
    _, peer, registry = member
    with peer.lease(ttl=TTL) as lease:
        peer.apply(registry.add, "api", lease.id)
        assert registry.names == {"api"}
    assert not registry.names
    with pytest.raises(LeaseLostError):
        peer.apply(registry.add, "api", lease.id)


def test_granted_lease_is_not_renewed(member: tuple[Peers, Peer, Registry]) -> None:
    peers, peer, registry = member

    async def grant() -> int:
        async with async_client(peers) as client:
            return await client.grant_lease(ttl=SHORT_TTL)

    def register(name: str, lease: int) -> None:
        try:
            peer.apply(registry.add, name, lease)
        except LeaseLostError:
            # After a stall, the lease has already expired.
            if time.monotonic() - start < SHORT_TTL:
                raise

    start = time.monotonic()
    register("blocking", peer.grant_lease(ttl=SHORT_TTL))
    register("asyncio", asyncio.run(grant()))
    wait_for(lambda: "blocking" not in registry.names, "the expiry")
    assert time.monotonic() - start >= SHORT_TTL
    wait_for(lambda: not registry.names, "the other expiry")


def test_waiters_get_lock_in_order(peers: Peers, peer: Peer, name: str) -> None:
    order: list[str] = []

    def take(label: str) -> None:
        with client.lock(name, ttl=TTL, label=label):
            order.append(label)

    with ThreadPoolExecutor() as pool, Client(peers, secret="s") as client:
        with peer.lock(name, ttl=TTL):
            futures = []
            for label in "cab":
                futures.append(pool.submit(take, label))
                wait_for(lambda: label in waiters(peer, name), "the waiter")  # noqa: B023
            assert (waiters(peer, name), order) == ([*"cab"], [])
        for future in futures:
            future.result(WAIT_TIMEOUT_S)
    assert order == [*"cab"]


@pytest.mark.quick
def test_holder_and_waiter_survive_leader_change(tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool, EmbeddedCluster(tmp_path) as cluster:
        cluster.start(list)
        cluster.elect("a")
        client = cluster.client()
        with client.lock("job", ttl=TTL) as first:
            waiting = pool.submit(cluster.enter_context, client.lock("job", ttl=TTL))
            wait_for(lambda: client.locks()["job"].waiters, "the waiter")
            cluster.peers["a"].close()
            assert client.locks()["job"].holder.token == first.token
        assert waiting.result(WAIT_TIMEOUT_S).token > first.token


def test_keys_protect_locks(tmp_path: Path) -> None:
    with EmbeddedCluster(tmp_path, "ab", has_keys=True) as cluster:
        for key, role in (("other", "writer"), ("admin", "admin")):
            create_key(tmp_path / "keys" / key, role)
        cluster.start(list)
        reader, writer, other, admin = map(cluster.client, ("reader", "writer", "other", "admin"))
        with pytest.raises(AccessDeniedError), reader.lock("job"):
            pass
        with pytest.raises(AccessDeniedError), reader.lease():
            pass
        with contextlib.suppress(LeaseLostError), writer.lock("job", ttl=TTL) as lock:
            for attacker in (reader.options(object=LOCKS), other.options(object=LOCKS)):
                for call in ((Locks.release, lock.id), (Locks.renew, lock.id), (Locks.grant, lock.id, 0.1)):
                    with pytest.raises(AccessDeniedError):
                        attacker.apply(*call)
                with pytest.raises(AccessDeniedError):
                    attacker.break_lock("job")
            other.options(object=LOCKS).apply(Locks.dequeue, lock.id)
            holder = reader.locks()["job"].holder
            assert (holder.token, holder.key_name, holder.is_broken) == (lock.token, "writer", False)
            assert admin.break_lock("job") == replace(holder, is_broken=True)
        # A member's key is the same whether its call goes to itself or over the network.
        cluster.elect("a")
        with cluster.peers["a"].lock("a", ttl=TTL), cluster.peers["b"].lock("b", ttl=TTL):
            cluster.elect("b")
        assert reader.locks() == {}


@pytest.mark.parametrize("force", [False, True])
def test_holder_with_long_ttl_learns_of_break_soon(peer: Peer, peers: Peers, name: str, force: bool) -> None:
    with Client(peers, secret="s") as client:
        with pytest.raises(LeaseLostError, match="an admin"), client.lock(name, ttl=TTL) as lock:  # noqa: PT012
            peer.break_lock(name, force=force)
            assert lock.wait_lost(WAIT_TIMEOUT_S)
        with peer.lock(name, timeout=WAIT_TIMEOUT_S):
            pass


def test_holder_keeps_no_read_pending(peer: Peer, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    keys: list[bytes] = []
    add = Watches.add

    def record(watches: Watches, request: PendingRequest, watch: WatchTable) -> None:
        keys.append(watch.start)
        add(watches, request, watch)

    monkeypatch.setattr(Watches, "add", record)
    with pytest.raises(LeaseLostError, match="an admin"), peer.lock(name, ttl=TTL) as lock:  # noqa: PT012
        peer.break_lock(name)
        assert lock.wait_lost(WAIT_TIMEOUT_S)
    assert encode_key(lock.id) not in keys


def test_admin_frees_lock_of_revoked_key(tmp_path: Path) -> None:
    with EmbeddedCluster(tmp_path, "a", has_keys=True) as cluster:
        create_key(tmp_path / "keys" / "admin", "admin")
        cluster.start(list)
        writer, admin = map(cluster.client, ("writer", "admin"))
        with pytest.raises(ValueError, match="to 600"):
            writer.lock("job", ttl=365 * 86400)
        locks = writer.options(object=LOCKS)
        _, holder = locks.apply(Locks.acquire, 1, TTL, "job", "holder", True)
        locks.apply(Locks.acquire, 2, TTL, "job", "waiter", True)
        path = tmp_path / "keys" / "authorized_keys"
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line for line in lines if not line.startswith("writer")))

        def is_denied() -> bool:
            try:
                locks.options(timeout=2).apply(Locks.renew, 1)
            except (AccessDeniedError, RequestTimeoutError) as error:
                # A client that is searching for the leader times out, because its probe or its handshake is refused.
                return "was removed" in str(error) or "does not accept the key" in str(error)
            return False

        wait_for(is_denied, "the revocation")
        # The cluster cannot know whether the holder has stopped.
        admin.break_lock("job")
        assert admin.locks()["job"].holder.token == holder.token
        admin.break_lock("job", force=True)
        with admin.lock("job", timeout=0) as successor:
            assert successor.token > holder.token


def test_blocking_holder_learns_of_close(peers: Peers, name: str) -> None:
    with Client(peers, secret="s") as client:
        with pytest.raises(LeaseLostError, match="closed"), client.lock(name, ttl=TTL) as lock:  # noqa: PT012
            (closing := threading.Thread(target=client.close)).start()
            assert lock.wait_lost(WAIT_TIMEOUT_S)
        closing.join()
        with pytest.raises(ClosedError), client.lock(name):
            pass


@pytest.mark.parametrize("arguments", [{"name": ""}, {"name": 1}, {"ttl": 0}, {"timeout": -1}, {"label": "\n"}])
def test_rejects_invalid_argument(peer: Peer, arguments: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=f"{next(iter(arguments))} must be"):
        peer.lock(**{"name": "job"} | arguments)  # type: ignore[arg-type]


def test_cancelled_attempts_leave_nothing_behind(peers: Peers, peer: Peer, name: str) -> None:
    async def main() -> None:
        async with async_client(peers) as client:
            for seconds in (0, 0.0005, 0.001, 0.002, 0.05):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(seconds), client.lock(name, ttl=TTL):
                        await asyncio.Future()
            async with client.lock(name, ttl=TTL):
                with pytest.raises(TimeoutError):
                    async with client.lock(name, ttl=TTL, timeout=0.1):
                        pass
            while await client.locks(name):
                await asyncio.sleep(0.01)

    asyncio.run(main())


def test_loss_cancels_block(peers: Peers, name: str) -> None:
    async def main() -> None:
        async with async_client(peers) as client:
            with pytest.raises(LeaseLostError, match="no renewal has succeeded"):  # noqa: PT012
                async with client.lock(name, ttl=SHORT_TTL):
                    time.sleep(SHORT_TTL)
                    await asyncio.Future()
            task = asyncio.current_task()
            assert task is not None
            assert not task.cancelling()

    asyncio.run(main())


def test_swallowed_cancellation_is_repeated(
    peers: Peers, name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("zmqraft.asyncio.locks._CLEANUP_FRACTION", 0)
    monkeypatch.setattr("zmqraft.asyncio.locks._CANCELLATIONS_REPORTED", 2)

    async def hold(client: zmqraft.asyncio.Client) -> int:
        with pytest.raises(LeaseLostError, match="closed"):  # noqa: PT012
            async with client.lock(name, ttl=TTL):
                await client.close()
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.Future()
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.Future()
                await asyncio.Future()
        return task.cancelling()

    async def main() -> None:
        nonlocal task
        async with async_client(peers) as client:
            await asyncio.wait([task := asyncio.create_task(hold(client))])
            assert task.result() == 0

    task: asyncio.Task[int]
    asyncio.run(main())
    assert caplog.text.count("the block is still running") == 1


class InterruptError(Exception):
    """What a signal handler raises."""


@pytest.fixture(params=["_enter", "_exit"])
def interrupt(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise right after a lock is acquired, or right before it is released."""
    enter = LeaseBase._enter

    async def interrupted(lease: LeaseBase, *_: object) -> None:
        if request.param == "_enter":
            await enter(lease)
        raise InterruptError

    monkeypatch.setattr(LeaseBase, request.param, interrupted)


@pytest.mark.usefixtures("interrupt")
def test_interrupted_lock_is_released(peer: Peer, name: str) -> None:
    lock = peer.lock(name, ttl=SHORT_TTL)
    # As in a notebook, both the lock and the traceback stay alive.
    with pytest.raises(InterruptError) as _raised, lock:
        pass
    wait_for(lambda: not peer.locks(name), "the release")
    assert not lock.is_held


@pytest.mark.usefixtures("interrupt")
def test_interrupted_asyncio_lock_is_released(peers: Peers, name: str) -> None:
    async def main() -> None:
        async with async_client(peers) as client:
            lock = client.lock(name, ttl=SHORT_TTL)
            with pytest.raises(InterruptError) as _raised:
                async with lock:
                    pass
            while await client.locks(name):
                await asyncio.sleep(0.01)

    asyncio.run(main())


def test_dropped_lock_is_released_with_warning(peer: Peer, name: str, caplog: pytest.LogCaptureFixture) -> None:
    peer.lock(name, ttl=SHORT_TTL).__enter__()
    wait_for(lambda: f"releasing the lock {name!r}" in caplog.text, "the warning")
    wait_for(lambda: not peer.locks(name), "the release")


def test_loss_is_logged_if_entering_task_has_ended(peers: Peers, name: str, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with async_client(peers) as client, contextlib.AsyncExitStack() as stack:
            await asyncio.create_task(stack.enter_async_context(client.lock(name, ttl=TTL)))
            await client.close()
            while "cannot be cancelled" not in caplog.text:
                await asyncio.sleep(0.01)

    with pytest.raises(LeaseLostError):
        asyncio.run(main())


def test_cancelled_release_completes(peers: Peers, name: str) -> None:
    async def hold(client: zmqraft.asyncio.Client) -> None:
        async with client.lock(name, ttl=TTL):
            task = asyncio.current_task()
            assert task is not None
            task.cancel()

    async def main() -> None:
        async with async_client(peers) as client:
            await asyncio.wait([task := asyncio.create_task(hold(client))])
            async with client.lock(name):
                assert task.cancelled()

    asyncio.run(main())


def test_second_attempt_of_holder_fails(peer: Peer, name: str) -> None:
    with peer.lock(name, ttl=TTL) as lock:
        with pytest.raises(LockTimeoutError), peer.lock(name, timeout=0):
            pass
        assert peer.locks(name)[name].holder.token == lock.token


def test_lock_has_holder_until_it_is_left(peer: Peer, name: str) -> None:
    with peer.lock(name, ttl=TTL) as first, contextlib.ExitStack() as stack:
        second = stack.enter_context(peer.lease(ttl=TTL))._acquired()
        assert callable(first.__exit__)
        assert (first._acquired().is_abandoned, second.is_abandoned) == (False, False)


def test_loss_does_not_swallow_other_cancellation(peers: Peers, name: str) -> None:
    async def hold(client: zmqraft.asyncio.Client) -> None:
        async with client.lock(name, ttl=TTL):
            await client.close()
            try:
                await asyncio.Future()
            finally:
                task.cancel()
                await asyncio.Future()

    async def main() -> None:
        nonlocal task
        async with async_client(peers) as client:
            await asyncio.wait([task := asyncio.create_task(hold(client))])
            assert task.cancelled()

    task: asyncio.Task[None]
    asyncio.run(main())


def test_run_on_one_restarts_after_break(peers: Peers, name: str) -> None:
    events: list[str] = []

    async def main() -> None:
        async def job() -> str:
            events.append("started")
            if len(events) > 1:
                return "done"
            try:
                await client.break_lock(name)
                return await asyncio.Future()
            finally:
                events.append("cancelled")

        async def fail() -> None:
            raise LeaseLostError("another lease")

        async with async_client(peers) as client:
            assert await client.run_on_one(name, job, ttl=SHORT_TTL) == "done"
            with pytest.raises(LeaseLostError, match="another lease"):
                await client.run_on_one(name, fail, ttl=TTL)

    asyncio.run(main())
    # After a stall, the short lease is lost again.
    assert (events[:2], {*events[2:]}) == (["started", "cancelled"], {"started"})


def test_run_on_one_stops_when_peer_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The program limits the size of files, so coverage.py would leave an invalid one.
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)
    with Process(*PYTHON, program("failing_lock_holder"), free_url(), tmp_path) as process:
        assert (process.finish(), process.output) == (0, ["cancelled", "failed"]), process


def test_four_processes_share_lock_fairly(tmp_path: Path) -> None:
    peers = {peer_id: free_url() for peer_id in "abc"}
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(Client(peers, secret="s", timeout=WAIT_TIMEOUT_S))
        command = (*PYTHON, program("lock_contender"))
        processes = [stack.enter_context(Process(*command, me, json.dumps(peers), tmp_path)) for me in "abco"]
        assert [process.readline() for process in processes] == ["ready"] * 4
        with client.lock("work", ttl=TTL):
            for process in processes:
                process.send("")
            wait_for(lambda: len(client.locks()["work"].waiters) == 4, "the waiters")
        assert [process.readline() for process in processes] == ["done"] * 4
    turns = (tmp_path / "turns").read_text()
    assert turns[::2] == turns[1::2], "two holders at once"
    assert turns == turns[:8] * 4, "not in the order of the requests"
