"""One chaos run: start a cluster and its clients, inject the faults of a seed, let the cluster recover, and check it.

    python -m chaos.run --seed N --seconds S --directory DIRECTORY [--proxies] [--scrub]

`chaos.command` starts each run like this, in its own network namespaces if the machine allows them. The result is in
``report.json``.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import os
import shutil
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from random import Random

from chaos.cluster import ChaosCluster, ChaosError, ChaosTimeoutError, Clients, wait_until
from chaos.faults import Clock, FaultInjector, clock_environment, missing_for
from chaos.history import THROUGH_PEER, check_store, check_updates, value_of
from chaos.network import CLIENTS, Network, ProxyNetwork
from chaos.schedule import KINDS, Fault, draw_faults, draw_has_keys, draw_size, draw_workload
from simulator.histories import HistoryError, Operation, check_key_values
from support.clusters.process_cluster import SECRET
from support.network.namespaces import NamespaceNetwork
from support.storage.loop_file_system import mounted
from zmqraft import Client, DiskFullError, KeyValue
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import LogEntry, new_request_id

OK, VIOLATION, INVALID = "ok", "violation", "invalid"
#: A run does not count if there were fewer updates per second before its first fault.
RATE_MIN = 50.0
_WARMUP_S = 3.0
_START_S = 60.0
#: How long after the last fault the cluster may take to recover.
_HEAL_S = 60.0
#: How long the load continues without faults at the end.
_TAIL_S = 1.0
#: The size of a disk that fills up, per second of the run. It must hold the whole log, which is never compacted.
_DISK_MIB_PER_S = 2
_DISK_MIB_MIN = 64


@dataclass
class Report:
    """The result of a run."""

    seed: int
    size: int
    topology: str
    seconds: float
    outcome: str = VIOLATION
    message: str = "did not finish"
    rate: float = 0.0
    faults: dict[str, int] = field(default_factory=dict)
    acknowledged: int = 0
    unknown: int = 0
    store_operations: int = 0
    reads: int = 0
    entries: int = 0
    terms: int = 0
    scrubs: int = 0
    compactions: int = 0
    healed_s: float = 0.0
    checked_s: float = 0.0

    def __str__(self) -> str:
        faults = ", ".join(f"{count} {kind}" for kind, count in sorted(self.faults.items()))
        log = f"{self.entries} entries, {self.terms} terms"
        if self.scrubs:
            log = f"{self.scrubs} scrubs, {self.compactions} compactions"
        keys = "keys" if draw_has_keys(self.seed) else "no keys"
        return (
            f"seed {self.seed}: {self.outcome}; {self.size} peers, {draw_workload(self.seed)}, {keys}, "
            f"{self.topology}, {self.seconds:g} s; "
            f"{self.rate:.0f} updates/s before the first fault; {sum(self.faults.values())} faults: {faults}; "
            f"{self.acknowledged} updates acknowledged, {self.unknown} operations unknown, {self.store_operations} of "
            f"the store, {self.reads} reads; {log}; healed in {self.healed_s:.1f}"
            f" s, checked in {self.checked_s:.1f} s{'; ' + self.message if self.message else ''}"
        )

    @classmethod
    def read(cls, directory: Path) -> Report:
        return cls(**json.loads((directory / "report.json").read_text()))

    def write(self, directory: Path) -> None:
        (directory / "report.json").write_text(json.dumps(asdict(self)))


class _InvalidError(Exception):
    """The run does not count."""


def supported_kinds(*, namespaces: bool) -> tuple[list[str], dict[str, str]]:
    """Return the kinds of faults that this machine supports, and reason it does not support the others."""
    missing = {kind: reason for kind in KINDS if (reason := missing_for(kind, namespaces=namespaces)) is not None}
    return [kind for kind in KINDS if kind not in missing], missing


class Run:
    """One run, with everything that it starts."""

    def __init__(
        self,
        seed: int,
        seconds: float,
        directory: Path,
        stack: contextlib.ExitStack,
        *,
        proxies: bool,
        scrub: bool = False,
    ) -> None:
        self.report = Report(seed, draw_size(seed), "proxies" if proxies else "namespaces", seconds)
        kinds, _ = supported_kinds(namespaces=not proxies)
        if scrub:
            kinds.remove("missing log")  # That is real damage.
        self._faults = draw_faults(seed, seconds - _WARMUP_S - _TAIL_S, kinds)
        self._directory = directory
        self._stack = stack
        self._began = time.monotonic()
        self._timeline = stack.enter_context((directory / "timeline").open("w", buffering=1))
        self._failed = threading.Event()
        self._errors: list[BaseException] = []
        self._report_lock = threading.Lock()
        #: The active faults, and until when each needs the full load.
        self._active: dict[Fault, float] = {}
        self._own_operations: list[Operation] = []

        members = [str(number) for number in range(1, self.report.size + 1)]
        changes = sum(fault.kind in ("membership change", "edited peer list") for fault in self._faults)
        spares = [str(self.report.size + number) for number in range(1, changes + 1)]
        nodes = [*members, *spares, *CLIENTS]
        self._network: Network = (
            ProxyNetwork(nodes, stack) if proxies else NamespaceNetwork(nodes, stack, is_isolated=True)
        )
        disks = {victim: self._mount(victim) for victim in self._victims("full disk")}
        clocks = {victim: Clock(directory / f"clock-{victim}") for victim in self._victims("clock step")}
        self._cluster = ChaosCluster(
            directory,
            self._network,
            members,
            spares,
            {victim: clock_environment(clock.file) for victim, clock in clocks.items()},
            index_file_capacity=Random(f"{seed} files").choice((64, 256) if disks else (64, 256, 1024)),
            workload=draw_workload(seed),
            has_keys=draw_has_keys(seed),
            is_scrubbed=scrub,
        )
        stack.enter_context(self._cluster)
        stack.callback(self._cluster.seal)
        self._cluster.begin(*members)
        try:
            wait_until(self._cluster.leader, time.monotonic() + _START_S, "a leader")
        except ChaosTimeoutError as error:
            raise _InvalidError(f"0 updates/s before the first fault: {error}") from None
        self._clients = Clients(self._network, self._cluster, seed)
        self._injector = FaultInjector(self._cluster, self._clients, self._network, disks, clocks, self._record)
        self._record(f"{self.report.size} peers, {len(self._faults)} faults")
        for fault in self._faults:
            self._record(f"scheduled: {fault}")

    def _mount(self, victim: str) -> Path:
        """Mount a disk as the data directory of a peer. Keep a copy of its content if the run fails."""
        path = self._directory / "data" / victim
        size_mib = max(_DISK_MIB_MIN, int(_DISK_MIB_PER_S * self.report.seconds))
        disk = self._stack.enter_context(mounted(path, size_mib=size_mib))

        def keep() -> None:
            if self.report.outcome != OK:
                shutil.copytree(disk, self._directory / f"disk-{victim}")

        self._stack.callback(keep)
        return disk

    def _victims(self, kind: str) -> set[str]:
        return {fault.victim for fault in self._faults if fault.kind == kind and fault.victim is not None}

    def _record(self, text: str) -> None:
        self._timeline.write(f"{time.monotonic() - self._began:8.3f} {text}\n")

    def run(self) -> None:
        """Run from the first update to the result. Raise ChaosError, HistoryError or _InvalidError."""
        self._warm_up()
        if self._cluster.is_scrubbed:
            self._cluster.keep_scrubbing()
        self._inject_faults()
        entries = self._heal()
        self._verify(entries)

    def _warm_up(self) -> None:
        wait_until(self._clients.history, time.monotonic() + _START_S, "a first update")
        began, before = time.monotonic(), len(_updates(self._clients.history()))
        time.sleep(_WARMUP_S)
        self._clients.check()
        done = len(_updates(self._clients.history())) - before
        self.report.rate = done / (time.monotonic() - began)
        self._record(f"{self.report.rate:.0f} updates/s")
        if self.report.rate < RATE_MIN:
            raise _InvalidError(f"{self.report.rate:.0f} updates/s before the first fault, not {RATE_MIN:.0f}")

    def _inject_faults(self) -> None:
        began = time.monotonic()
        for _, storm in itertools.groupby(self._faults, lambda fault: fault.storm):
            faults = list(storm)
            removed = {*self._cluster.alive()} - {*self._cluster.members} - self._victims("clock step")
            lanes = {fault.lane: [other for other in faults if other.lane == fault.lane] for fault in faults}
            threads = [
                threading.Thread(target=self._run_lane, args=(lane, began), name=f"lane {number}", daemon=True)
                for number, lane in lanes.items()
            ]
            for thread in threads:
                thread.start()
            while not self._failed.is_set() and any(thread.is_alive() for thread in threads):
                self._cluster.alive()
                self._clients.check()
                # At full load, each wait for a recovery would grow the log, and so make the next one longer.
                self._clients.throttle(time.monotonic() > max(self._active.copy().values(), default=math.inf))
                time.sleep(0.05)
            if self._errors:
                raise self._errors[0]
            self._clients.throttle(False)
            # Removed peers get one whole storm to disrupt the cluster. If they piled up, the members would starve.
            for peer_id in removed:
                self._cluster.kill(peer_id)
            # If this storm took longer than planned, delay the next ones, to preserve the quiet period.
            planned = began + max(fault.at + fault.duration for fault in faults)
            began += max(0.0, time.monotonic() - planned)

    def _run_lane(self, faults: Sequence[Fault], began: float) -> None:
        for fault in faults:
            if self._failed.wait(max(0.0, began + fault.at - time.monotonic())):
                return
            # A bandwidth limit has no effect on a light load.
            self._active[fault] = math.inf if fault.kind == "limited bandwidth" else time.monotonic() + fault.duration
            try:
                self._injector.inject(fault)
            except BaseException as error:
                self._record(f"{fault}: {error!r}")
                self._errors.append(ChaosError(f"{fault}: {error}"))
                self._failed.set()
                return
            del self._active[fault]
            with self._report_lock:
                self.report.faults[fault.kind] = self.report.faults.get(fault.kind, 0) + 1

    def _heal(self) -> dict[str, list[LogEntry]]:
        """Wait until the cluster commits an entry and all members have the same log. Return the logs of all members."""
        began = time.monotonic()
        self._record("all faults are over")
        self._cluster.begin(*self._cluster.members)
        while True:
            try:
                index = self._write(began + _HEAL_S)
                break
            except DiskFullError:
                # The leader may not have heard yet that a follower has free space again.
                time.sleep(0.2)
                if time.monotonic() > began + _HEAL_S:
                    raise
        self._record(f"commit {index}")
        time.sleep(_TAIL_S)
        self._clients.stop()
        self._cluster.wait_admitted(began + _HEAL_S)
        last = self._cluster.wait_equal(index, began + _HEAL_S)
        self.report.healed_s = time.monotonic() - began - _TAIL_S
        self._record(f"all peers applied {last}")
        if self._cluster.workload == "log":
            wait_until(self._cluster.compared_count, time.monotonic() + _HEAL_S, "a comparison of results")
            self._record(f"{self._cluster.compared_count()} results compared")
        self._cluster.stop_all()
        if self._cluster.is_scrubbed:
            return {peer_id: [] for peer_id in self._cluster.members}  # The logs are compacted.
        logs = {peer_id: self._cluster.entries(peer_id) for peer_id in self._cluster.with_data()}
        first, *others = self._cluster.members
        for peer_id in self._cluster.members:
            if len(logs[peer_id]) < last:
                raise ChaosError(f"peer {peer_id} has {len(logs[peer_id])} entries, but had applied {last}")
        for other in others:
            for entry, other_entry in zip(logs[first][:last], logs[other][:last], strict=True):
                if entry != other_entry:
                    raise ChaosError(f"peers {first} and {other} differ: {entry!r}, {other_entry!r}")
        for peer_id, log in logs.items():
            _check_matching(first, logs[first], peer_id, log)
        return {peer_id: log[:last] for peer_id, log in logs.items() if peer_id in self._cluster.members}

    def _write(self, until: float) -> int:
        """Make one more write. Return a log index that includes it."""
        operation = Operation("operator", new_request_id(), (), time.monotonic())
        self._own_operations.append(operation)
        endpoints = self._cluster.endpoints
        keys = self._cluster.writer_key
        with ZmqRaftClient(endpoints, secret=SECRET, keys=keys) as client:
            if self._cluster.workload == "log":
                index = client.request_update(operation.request_id, b"healed", timeout=until - time.monotonic())
                operation.finish(time.monotonic(), index)
                return index
            operation.command = ("put", "healed", value_of(operation.request_id))
            with Client(endpoints, secret=SECRET, keys=keys, timeout=until - time.monotonic()) as store:
                revision = store.apply(KeyValue.put, *operation.command[1:])
            operation.finish(time.monotonic(), revision)
            return client.read_index(timeout=until - time.monotonic())

    def _verify(self, logs: dict[str, list[LogEntry]]) -> None:
        began = time.monotonic()
        entries = logs[self._cluster.members[0]]
        history = self._clients.history() + self._own_operations
        report = self.report
        report.acknowledged = len(_updates(history))
        report.unknown = sum(not operation.is_done for operation in history)
        report.store_operations = sum(bool(operation.command) for operation in history)
        report.reads = sum(operation.command[:1] == ("get",) and operation.is_done for operation in history)
        report.entries = len(entries)
        report.terms = len({entry.term for entry in entries})
        if self._cluster.is_scrubbed:
            self._verify_scrubs()
            check_key_values(each for each in history if each.command and (each.is_done or each.request_id))
        else:
            (check_store if self._cluster.workload == "store" else check_updates)(history, entries)
        has_peer_queries = any(each.is_done and each.client.endswith(THROUGH_PEER) for each in history)
        if self._cluster.workload == "log" and not has_peer_queries:
            raise ChaosError("no peer has answered a query from its own copy")
        counts = Counter(fault.kind for fault in self._faults)
        if counts != Counter(report.faults):
            raise ChaosError(f"not all faults were injected: {report.faults}, not {dict(counts)}")
        report.checked_s = time.monotonic() - began

    def _verify_scrubs(self) -> None:
        self.report.scrubs = len(self._cluster.scrubs)
        self.report.compactions = len(self._cluster.compactions)
        for name, peer_ids in (("scrub", self._cluster.scrubs), ("compaction", self._cluster.compactions)):
            if len(set(peer_ids)) < self.report.size:
                raise ChaosError(f"only the peers {sorted(set(peer_ids))} have finished a {name}")


def _updates(history: Sequence[Operation]) -> list[Operation]:
    return [operation for operation in history if operation.request_id and operation.is_done]


def _check_matching(first: str, log: list[LogEntry], second: str, other: list[LogEntry]) -> None:
    """Check the Log Matching property (section 5.3).

    If two logs have an entry with the same index and term, they are identical up to that index.
    """
    for position in range(min(len(log), len(other)) - 1, -1, -1):
        if log[position].term == other[position].term:
            if log[: position + 1] != other[: position + 1]:
                raise ChaosError(
                    f"peers {first} and {second} have the same term at index {position + 1}, but differ below"
                )
            return


@contextlib.contextmanager
def _cleanup_on_sigterm() -> Iterator[None]:
    """On SIGTERM, leave this context once, and then kill all remaining processes of the run.

    The signal may arrive while a process is starting but not registered yet. If the parent exits, it arrives once
    for each of the parent's threads.
    """
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    interrupted = False

    def interrupt(*_: object) -> None:
        nonlocal interrupted
        if not interrupted:
            interrupted = True
            sys.exit(1)

    signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        if interrupted:
            os.killpg(0, signal.SIGKILL)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--proxies", action="store_true")
    parser.add_argument("--scrub", action="store_true")
    arguments = parser.parse_args()
    report = Report(arguments.seed, draw_size(arguments.seed), "", arguments.seconds)
    with _cleanup_on_sigterm(), contextlib.ExitStack() as stack:
        try:
            run = Run(
                arguments.seed,
                arguments.seconds,
                arguments.directory,
                stack,
                proxies=arguments.proxies,
                scrub=arguments.scrub,
            )
            report = run.report
            run.run()
            report.outcome, report.message = OK, ""
        except _InvalidError as error:
            report.outcome, report.message = INVALID, str(error)
        except (ChaosError, HistoryError) as error:
            report.outcome, report.message = VIOLATION, str(error)
        except Exception as error:
            report.outcome, report.message = VIOLATION, repr(error)
            raise
        finally:
            report.write(arguments.directory)


if __name__ == "__main__":
    main()
