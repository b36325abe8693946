"""The pipeline of docs/streaming.md delivers each event once and in order, or fails, and its disk usage is bounded.

To stream 1 GiB instead of 128 MiB through the example, with failing peers and consumers, and print the peak size of a
data directory (needs 5 GiB of disk space)::

    ZMQRAFT_STREAMING_FULL=1 pytest tests/docs/test_streaming.py -s --timeout 0
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import signal
import sqlite3
import subprocess
import textwrap
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import WAIT_TIMEOUT_S, replace_ports
from support.docs.markdown import code_of
from support.process import PYTHON, ZMQRAFT, Process, disk_usage_mib, run_checked
from zmqraft import ZmqRaftClient
from zmqraft.testing import LocalCluster
from zmqraft.testing.elections import repeated

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/streaming"
GUIDE = (ROOT / "docs/streaming.md").read_text(encoding="utf-8")
SUBSCRIBERS_GUIDE = (ROOT / "docs/log-subscribers.md").read_text(encoding="utf-8")

IS_FULL_SIZE = os.environ.get("ZMQRAFT_STREAMING_FULL") == "1"
KEPT_MIB = 64 if IS_FULL_SIZE else 8
TOTAL_MIB = 16 * KEPT_MIB
#: This limit shrinks less than the other sizes, because the log is always deleted in files of 32 MiB.
DIRECTORY_MIB_MAX = 256 if IS_FULL_SIZE else 96
MIB_PER_SECOND_MAX = 10
#: Larger events fill the log with less CPU time.
EVENT_SIZE = 1024 if IS_FULL_SIZE else 16 * 1024
EVENTS_PER_MIB = 2**20 // EVENT_SIZE
PRODUCERS = ("left", "right")


def event(producer: str, number: int) -> str:
    return f"{producer} {number} ".ljust(EVENT_SIZE, ".")


class Pipeline(ProcessCluster):
    """The example's peers, producers and consumers. A consumer has the name of its database."""

    def __init__(self, directory: Path) -> None:
        config = yaml.safe_load(replace_ports((EXAMPLE / "cluster.yaml").read_text(encoding="utf-8")))
        if not IS_FULL_SIZE:
            config["raft"]["data"]["compact"] |= {"keepBytes": KEPT_MIB * 2**20, "afterBytes": KEPT_MIB * 2**20 // 2}
        super().__init__(directory, {peer["id"]: peer["url"] for peer in config["raft"]["peers"]})
        self.config = directory / "cluster.yaml"
        self.config.write_text(yaml.safe_dump(config), encoding="utf-8")
        #: The number of events that each producer was given.
        self.sent: Counter[str] = Counter()
        #: The consumers that are neither paused nor down.
        self.reading: set[str] = set()
        self.peak_mib = 0.0
        self._next_write_at = 0.0

    def measure_directories(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.peak_mib = max(self.peak_mib, *(disk_usage_mib(self.data(each)) for each in self.ids))

    def leader_id(self) -> str:
        with ZmqRaftClient.from_config(self.config, timeout=WAIT_TIMEOUT_S) as client:
            return client.request_log_info().leader_id

    def start_consumer(self, name: str) -> None:
        self.adopt(name, Process(*PYTHON, EXAMPLE / "consumer.py", name))
        self.reading.add(name)

    def kill_consumer(self, name: str) -> None:
        self.check_alive()
        self.kill(name)
        self.reading.remove(name)

    def write(self, size_mib: int) -> None:
        """Feed the producers. Return with the last events still in flight, so that the next fault hits them."""
        for _ in range(size_mib):
            time.sleep(max(self._next_write_at - time.monotonic(), 0))
            if not IS_FULL_SIZE:
                # The retained entries last for less than a second, which a busy machine could take from a consumer.
                self.wait_for_consumers(lag_mib=KEPT_MIB // 2)
            self._next_write_at = time.monotonic() + 1 / MIB_PER_SECOND_MAX
            self.check_alive()
            for name in PRODUCERS:
                first = self.sent[name]
                self.sent[name] += EVENTS_PER_MIB // len(PRODUCERS)
                self.running[name].send("\n".join(event(name, number) for number in range(first, self.sent[name])))

    def wait_for_consumers(self, lag_mib: int = 0) -> None:
        self.wait_for_events(self.sent.total() - lag_mib * EVENTS_PER_MIB)

    def wait_for_events(self, count: int) -> None:
        def have_stored() -> bool:
            self.check_alive()
            return all(stored_count(name) >= count for name in self.reading)

        wait_for(have_stored, f"{count} events in each of {self.reading}")


def connect(consumer: str) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(consumer, timeout=WAIT_TIMEOUT_S))


def stored_count(consumer: str) -> int:
    with connect(consumer) as database:
        return database.execute("SELECT max(rowid) FROM events").fetchone()[0] or 0


def check_events(consumer: str) -> Counter[str]:
    """Check that a consumer has stored a prefix of each producer's events, in log order. Return their lengths."""
    counts: Counter[str] = Counter()
    previous_index = 0
    with connect(consumer) as database:
        for index, text in database.execute("SELECT log_index, CAST(data AS TEXT) FROM events ORDER BY rowid"):
            producer = text.partition(" ")[0]
            assert text == event(producer, counts[producer]) + "\n"
            assert index > previous_index
            counts[producer] += 1
            previous_index = index
    return counts


def kill_leader_and_restart_all(pipeline: Pipeline) -> None:
    leader_id = pipeline.leader_id()
    pipeline.write(1)
    pipeline.kill(leader_id)
    pipeline.write(3 * KEPT_MIB)  # The others discard entries that this peer lacks.
    pipeline.begin(leader_id)
    pipeline.write(KEPT_MIB)
    pipeline.running[leader_id].wait_ready()
    for peer_id in pipeline.ids:
        pipeline.stop(peer_id)
        pipeline.begin(peer_id)
        pipeline.write(KEPT_MIB)
        pipeline.running[peer_id].wait_ready()


def leave_consumers_behind(pipeline: Pipeline) -> None:
    """Stop two consumers for three quarters of the retention. The producers pause until both read again."""
    pipeline.wait_for_consumers()
    count_before = pipeline.sent.total()
    pipeline.running["paused"].send_signal(signal.SIGSTOP)
    pipeline.reading.remove("paused")
    pipeline.kill_consumer("crashed")
    pipeline.write(KEPT_MIB * 3 // 4)
    pipeline.wait_for_consumers()
    pipeline.running["paused"].send_signal(signal.SIGCONT)
    pipeline.reading.add("paused")
    pipeline.start_consumer("crashed")
    pipeline.wait_for_events(count_before + 1)


def test_pipeline_under_faults(tmp_path: Path) -> None:
    with (
        contextlib.chdir(tmp_path),
        Pipeline(tmp_path) as pipeline,
        repeated(pipeline.measure_directories, "directory sizes"),
    ):
        pipeline.start()
        for name in PRODUCERS:
            pipeline.adopt(name, Process(*PYTHON, EXAMPLE / "producer.py"))
        pipeline.write(1)
        for name in ("steady", "paused", "crashed", "abandoned"):
            pipeline.start_consumer(name)
        for name in pipeline.reading:
            pipeline.running[name].readline()
        pipeline.write(KEPT_MIB)
        pipeline.kill_consumer("abandoned")
        pipeline.kill_consumer("crashed")
        pipeline.start_consumer("crashed")
        pipeline.write(2 * KEPT_MIB)

        kill_leader_and_restart_all(pipeline)
        leave_consumers_behind(pipeline)

        pipeline.write(TOTAL_MIB - pipeline.sent.total() // EVENTS_PER_MIB)
        for name in PRODUCERS:
            producer = pipeline.running.pop(name)
            producer.stdin.close()
            assert producer.finish() == 0, producer
        pipeline.wait_for_consumers()
        for name in pipeline.reading:
            assert check_events(name) == pipeline.sent

        stored = check_events("abandoned")
        with Process(*PYTHON, EXAMPLE / "consumer.py", "abandoned") as abandoned:
            assert abandoned.finish() == 1
            assert abandoned.has_logged("EntriesCompactedError"), abandoned
        assert check_events("abandoned") == stored

        with Process(*PYTHON, EXAMPLE / "consumer.py", "new") as new:
            new.readline()
            # The retained size includes the headers of the entries.
            wait_for(lambda: stored_count("new") > 0.95 * KEPT_MIB * EVENTS_PER_MIB, "the retained events")

    print(f"{pipeline.sent.total()} events; the largest data directory peaked at {pipeline.peak_mib:.0f} MiB")
    assert KEPT_MIB < pipeline.peak_mib <= DIRECTORY_MIB_MAX


def blocks(language: str, page: str = GUIDE) -> list[str]:
    return code_of(page, language)


@pytest.mark.quick
def test_guide_shows_the_example() -> None:
    files = [(EXAMPLE / name).read_text(encoding="utf-8") for name in ("cluster.yaml", "producer.py", "consumer.py")]
    assert blocks("yaml") + blocks("python")[1:3] == files
    relay, transaction = blocks("python")[4:6]
    assert relay == (EXAMPLE / "relay.py").read_text(encoding="utf-8")
    assert textwrap.indent(transaction, 8 * " ") in (EXAMPLE / "orders.py").read_text(encoding="utf-8")


def test_commands_of_the_guide(tmp_path: Path) -> None:
    directory = shutil.copytree(EXAMPLE, tmp_path / "streaming", ignore=shutil.ignore_patterns("data", "*.db*"))
    (directory / "cluster.yaml").write_text(replace_ports(blocks("yaml")[0]), encoding="utf-8")
    with contextlib.chdir(directory), contextlib.ExitStack() as stack:
        for arguments in re.findall(r"^    zmqraft (.*)", GUIDE, re.MULTILINE):
            stack.enter_context(Process(*ZMQRAFT, *arguments.split())).wait_ready()
        produce, consume = re.findall(r"^    ((?:seq|python) .*)", GUIDE, re.MULTILINE)
        run_checked("sh", "-c", produce.replace("python", shlex.join(PYTHON)))
        stack.enter_context(Process(*PYTHON, *consume.split()[1:])).readline()
        wait_for(lambda: stored_count("events.db") == 1000, "all events")


def test_producer_passes_its_input_on_unchanged(tmp_path: Path) -> None:
    lines = [b"  indented\n", b"\n", b"trailing \r\n", b"\xff\x00\n", b"no newline "]
    with LocalCluster(size=1) as cluster:
        shutil.copy(cluster.config, tmp_path / "cluster.yaml")
        command = [*PYTHON, str(EXAMPLE / "producer.py")]
        subprocess.run(command, input=b"".join(lines), cwd=tmp_path, check=True, timeout=WAIT_TIMEOUT_S)
        assert [entry.data for entry in cluster.client().request_entries(0) if entry.is_state] == lines


def test_consumer_refuses_a_recreated_cluster(tmp_path: Path) -> None:
    for is_recreated in (False, True):
        with contextlib.chdir(tmp_path), LocalCluster(size=1) as cluster:
            shutil.copy(cluster.config, "cluster.yaml")
            cluster.client().request_update(b"event")
            with Process(*PYTHON, EXAMPLE / "consumer.py", "events.db") as consumer:
                if is_recreated:
                    assert consumer.finish() == 1
                    assert consumer.has_logged("HistoryLostError"), consumer
                else:
                    consumer.readline()


def test_skipping_a_gap(capsys: pytest.CaptureFixture[str]) -> None:
    names: dict[str, Any] = {}
    exec(blocks("python", SUBSCRIBERS_GUIDE)[1], names)
    with LocalCluster(size=1, settings={"data": {"compact": {"keepBytes": 0, "discard": True}}}) as cluster:
        client = cluster.client()
        client.request_update(b"discarded")
        cluster.wait_applied()
        index = cluster.leader().compact(force=True)
        client.request_update(b"kept")
        with contextlib.closing(names["entries_with_gaps"](cluster.config, 0, None)) as entries:
            assert next(entries).data == b"kept"
    assert capsys.readouterr().out == f"skipping to index {index}\n"


def test_uses_of_the_read_index() -> None:
    (lag,) = re.findall(r"measure the lag.*`(.*)`", SUBSCRIBERS_GUIDE)
    with LocalCluster(size=1) as cluster:
        client = cluster.client()
        client.request_update(b"old")
        subscriber = cluster.subscriber(last_index=client.read_index())
        assert cluster.client().request_update(b"new") == client.read_index()
        assert eval(lag) == 1
        assert subscriber.get(WAIT_TIMEOUT_S).data == b"new"
        assert eval(lag) == 0
