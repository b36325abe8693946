"""Every kind of access, from every kind of caller, with older, equal and newer code than the data.

Each version multiplies all amounts by 100, so an access that slips through the gate gets or stores a wrong amount.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, make_dataclass
from typing import Any

import pytest

from support.clusters.embedded import EmbeddedCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft import (
    JobQueue,
    KeyValue,
    Replicated,
    RequestTimeoutError,
    SchemaError,
    Table,
    command,
    query,
    timer_arguments,
)
from zmqraft.replicated.agent import owner
from zmqraft.testing import AsyncMemoryPeer, MemoryPeer


class Amounts(Replicated):
    def __init__(self) -> None:
        self.amounts: Table[str, int] = Table()

    @command
    def put(self, key: str, amount: int) -> None:
        self.amounts[key] = amount

    @command
    def put_later(self, key: str, amount: int) -> None:
        self.call_later(0, self.put, key, amount)

    @query
    def get(self, key: str) -> int | None:
        return self.amounts.get(key)


def convert(instance: Any) -> None:
    if isinstance(instance, KeyValue):
        instance.migrate(lambda _, amount: 100 * amount)
    elif isinstance(instance, JobQueue):
        instance.migrate(lambda amount: 100 * amount)
    else:
        instance.amounts.update({key: 100 * amount for key, amount in instance.amounts.items()})
        for arguments in timer_arguments(instance.put):
            arguments["amount"] *= 100


def top_level(cls: type, version: int, is_nested: bool) -> Any:
    """Return a class named App, which is or contains ``cls``."""
    namespace = {"version": version, "upgrade": lambda self, _: convert(self.inner if is_nested else self)}
    if is_nested:
        return type("App", (Replicated,), namespace | {"__init__": lambda self: setattr(self, "inner", cls())})
    return type("App", (cls,), namespace)


@dataclass
class Access:
    """A caller, and the instance or class through which it names its methods."""

    caller: Any
    target: Any
    #: 12 dollars, in the unit of its version.
    amount: int

    def is_a(self, cls: type) -> bool:
        return issubclass(self.target if isinstance(self.target, type) else type(self.target), cls)

    def query(self, method: str, *args: Any) -> Any:
        if isinstance(self.target, type):
            return self.caller.query(getattr(self.target, method), *args)
        self.caller.refresh()
        return getattr(self.target, method)(*args)

    def watch(self, timeout: float) -> Any:
        if self.is_a(KeyValue):
            return next(self.target.watch(self.caller, "tea", timeout=timeout)).value
        table = (self.target, "amounts") if isinstance(self.target, type) else (self.target.amounts,)
        return next(self.caller.watch(*table, prefix="tea", timeout=timeout)).value

    def work(self) -> Any:
        for job in self.target.consume(self.caller, wait=0, ttl=self.caller._timeout):
            with job:
                self.caller.apply(self.target.put, self.amount)
            return job.payload
        return None

    def put(self, method: str = "put") -> int:
        self.caller.apply(getattr(self.target, method), *["tea"] * (not self.is_a(JobQueue)), self.amount)
        return self.amount


#: By class: each access, which returns the amount that it has read or written.
ACCESSES: dict[type, dict[str, Callable[[Access], Any]]] = {
    Amounts: {
        "command": Access.put,
        "timer": lambda access: access.put("put_later"),
        "query": lambda access: access.query("get", "tea"),
        "watch": lambda access: access.watch(access.caller._timeout),
        "local read": lambda access: access.target.amounts["tea"],
    },
    KeyValue: {
        "command": Access.put,
        "query": lambda access: access.query("get", "tea"),
        "watch": lambda access: access.watch(access.caller._timeout),
        "local read": lambda access: access.target["tea"],
    },
    JobQueue: {
        "command": Access.put,
        "query": lambda access: access.query("counts") and access.amount,
        "job": Access.work,
    },
}


@pytest.mark.parametrize("is_nested", [False, True], ids=["top-level", "nested"])
@pytest.mark.parametrize("cls", ACCESSES, ids=lambda cls: cls.__name__)
@pytest.mark.parametrize("kind", ["client", "observer", "standby worker", "member"])
def test_code_sees_only_data_of_its_version(tmp_path: Any, kind: str, cls: type, is_nested: bool) -> None:
    codes = {version: top_level(cls, version, is_nested) for version in (1, 2, 3)}

    def access(caller: Any, version: int, instance: Any = None) -> Access:
        if instance is not None:
            return Access(caller, instance.inner if is_nested else instance, 12 * 100 ** (version - 1))
        caller, target = (caller.nested(codes[version], "inner"), cls) if is_nested else (caller, codes[version])
        return Access(caller, target, 12 * 100 ** (version - 1))

    def connect(version: int, stack: contextlib.ExitStack) -> Access:
        if kind == "client":
            return access(cluster.client(), version)
        if kind == "member":
            peer, instance = cluster.start(codes[version], "c")
        elif kind == "observer":
            peer = cluster.observer(instance := codes[version]())
        else:
            owner._local_owners.clear()  # as in another process
            peer = stack.enter_context(cluster.peer("a", instance := codes[version]()))
        return access(peer, version, instance)

    with EmbeddedCluster(tmp_path, "abc" if kind == "member" else "a") as cluster:
        peer, instance = cluster.start(codes[1])
        access(peer, 1, instance).put()
        peer, instance = cluster.start(codes[2])
        next(peer.changes(instance, timeout=WAIT_TIMEOUT_S))
        for version in (1, 3, 2):
            with contextlib.ExitStack() as stack:
                caller = connect(version, stack)
                for name, run in ACCESSES[cls].items():
                    is_local = name == "local read" or (name in ("query", "watch") and kind != "client")
                    if name == "local read" and kind == "client":
                        continue
                    if version == 2:
                        assert run(caller) == 1200, name
                    elif version == 1:
                        with pytest.raises(SchemaError, match=r"upgraded to version 2, but .* has version 1"):
                            run(caller)
                    else:
                        with pytest.raises(SchemaError if is_local else RequestTimeoutError):
                            run(caller if is_local else Access(caller.caller.options(timeout=0.15), caller.target, 0))
            if cls is JobQueue:
                assert access(peer, 2, instance).query("counts")["ready"] == 1 + (version == 2)
            else:
                assert access(peer, 2, instance).query("get", "tea") == 1200


@contextlib.contextmanager
def working(queue: Any, caller: Any, run: Callable[[Any], object]) -> Iterator[None]:
    def work() -> None:
        for job in queue.consume(caller, stop=stop):
            with job:
                run(job)

    stop = threading.Event()
    (thread := threading.Thread(target=work)).start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_workers_during_a_rollout(caplog: pytest.LogCaptureFixture) -> None:
    """The old worker finishes its job across the upgrade, and the new one waits for that upgrade."""
    old, new = (top_level(JobQueue, version, True) for version in (1, 2))
    charged: list[tuple[int, int]] = []
    is_deployed = threading.Event()

    def charge(job: Any) -> None:
        charged.append((job.payload, job.attempts))
        is_deployed.wait(WAIT_TIMEOUT_S)

    with MemoryPeer(app := old()) as peer, peer.observer(early := new()) as host:
        for dollars in (12, 34, 56):
            peer.apply(app.inner.put, dollars, attempts=1)
        with pytest.raises(SchemaError, match="waits for the new code on test"):
            early.inner.counts()
        with working(app.inner, peer, charge), working(early.inner, host, charge):
            wait_for(lambda: charged, "the first job")
            peer.deploy(late := new())
            is_deployed.set()
            wait_for(lambda: not any(late.inner.counts().values()), "all jobs")
            wait_for(lambda: "a worker is paused: the data of App was upgraded" in caplog.text, "the pause")
    assert charged == [(12, 1), (3400, 1), (5600, 1)]


@pytest.mark.parametrize("is_local", [False, True], ids=["call", "local read"])
@pytest.mark.parametrize("version", [1, 3], ids=["older", "newer"])
def test_version_mismatch_in_a_job_uses_no_attempt(version: int, is_local: bool) -> None:
    """The queue is another top-level object, so the worker can take its jobs at any version."""
    current, other = top_level(Amounts, 2, False), top_level(Amounts, version, False)
    with (
        MemoryPeer([current(), jobs := JobQueue()]) as peer,
        peer.observer([app := other(), own_jobs := JobQueue()]) as host,
        peer.client() as client,
    ):

        def work() -> None:
            for job in own_jobs.consume(host, wait=0) if is_local else JobQueue.consume(client, wait=0):
                with job:
                    if is_local:
                        app.get("tea")
                    # The timeout must not end the call before the leader has postponed it.
                    while True:
                        try:
                            client.options(timeout=0.1).apply(other.put, "tea", 12)
                        except RequestTimeoutError as error:
                            if "upgrade" in (error.problem or ""):
                                raise

        for payload in "ab":
            peer.apply(jobs.put, payload, attempts=1)
        with pytest.raises((SchemaError, RequestTimeoutError), match=f"has version {version}"):
            work()
        peer.refresh()
        assert [(job.state, job.attempts) for job in jobs._jobs.values()] == [("ready", 0)] * 2


def test_version_mismatch_is_found_in_a_task_group_and_as_a_cause() -> None:
    async def put(client: Any) -> None:
        try:
            await client.apply(top_level(Amounts, 1, False).put, "tea", 12)
        except SchemaError as error:
            raise RuntimeError("cannot charge") from error

    async def work(client: Any) -> None:
        async for job in JobQueue.consume(client, wait=0):
            async with job, asyncio.TaskGroup() as group:
                group.create_task(put(client))

    async def main() -> None:
        app = top_level(Amounts, 2, False)()
        async with AsyncMemoryPeer([app, jobs := JobQueue()]) as peer, peer.client() as client:
            await peer.apply(jobs.put, "x", attempts=1)
            with pytest.raises(SchemaError, match="was upgraded"):
                await work(client)
            await peer.refresh()
            assert [(job.state, job.attempts) for job in jobs._jobs.values()] == [("ready", 0)]

    asyncio.run(main())


def test_incompatible_worker_leaves_the_jobs_alone(caplog: pytest.LogCaptureFixture) -> None:
    old, new = make_dataclass("Email", ["to"]), make_dataclass("Email", ["to", "trace"])
    with MemoryPeer(jobs := JobQueue[old]()) as peer, peer.client() as client:  # type: ignore[valid-type]
        peer.apply(jobs.put, old("ada"), attempts=1)
        with caplog.at_level(logging.WARNING), working(JobQueue[new], client, print):  # type: ignore[valid-type]
            wait_for(lambda: "Email.trace has no constant default" in caplog.text, "the pause")
        for job in jobs.consume(peer, wait=0):
            with job:
                assert job.attempts == 1
        assert not any(jobs.counts().values())
