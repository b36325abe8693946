"""Three Patroni nodes with PostgreSQL survive faults under a continuous write load. Use ``-s`` to see the progress.

Each node is a container of its own: a network namespace, and a PID namespace whose processes die together. The test
reaches PostgreSQL through Unix sockets, so it also writes to a primary that is cut off from the other nodes.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, NamedTuple

import psutil
import psycopg2
import pytest
import yaml

from support.network.namespaces import PORT, NamespaceNetwork, missing_for_network
from support.process import ZMQRAFT, Process, run_checked, run_process

NODES = ("a", "b", "c")
#: The shortest ``ttl`` that Patroni accepts, and a ``retry_timeout`` that tolerates a busy machine.
TIMEOUTS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 8}
#: PostgreSQL refuses to run as root, so a user namespace maps root to another user.
CONTAINER = "setpriv --pdeathsig KILL unshare --map-user=nobody --ipc --pid --kill-child --mount-proc"
PATRONICTL = (sys.executable, "-c", "from patroni.ctl import ctl; ctl()")
_INSERT = "INSERT INTO rows VALUES (%s) RETURNING pg_walfile_name(pg_current_wal_lsn())"
_WAIT_TIMEOUT_S = 180


class Commit(NamedTuple):
    """An acknowledged insert. The times are monotonic."""

    row: int
    node: str
    timeline: int
    is_synchronous: bool
    sent_at: float
    acknowledged_at: float


class PatroniCluster:
    """The hosts of the drill, each in its own network namespace."""

    def __init__(self, directory: Path, bin_dir: Path, stack: contextlib.ExitStack) -> None:
        self.directory = directory
        self.network = NamespaceNetwork(NODES, stack)
        self.commits: list[Commit] = []
        self._rows = itertools.count()
        self._running: dict[str, Process] = {}
        self._sockets = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # their paths must be short
        run_checked(*ZMQRAFT, "init", directory, *(f"{self.network.address(node)}:{PORT}" for node in NODES))
        peers = yaml.safe_load((directory / "cluster.yaml").read_text())["raft"]["peers"]
        for node in NODES:
            (self._sockets / node).mkdir()
            config = self._config(node, {peer["id"]: peer["url"] for peer in peers}, bin_dir)
            (directory / f"{node}.yml").write_text(yaml.safe_dump(config))

    def _config(self, node: str, peers: dict[str, str], bin_dir: Path) -> dict[str, Any]:
        home, address = self.directory / node, self.network.address(node)
        return {
            "scope": "drill",
            "name": node,
            "zmqraft": {"peers": peers, "keys": f"{self.directory}/keys/{node}", "data_dir": f"{home}/zmqraft"},
            "restapi": {"listen": f"{address}:8008", "connect_address": f"{address}:8008"},
            "bootstrap": {
                "dcs": TIMEOUTS | {"synchronous_mode": True, "synchronous_mode_strict": True},
                "initdb": ["data-checksums", "no-sync", {"locale": "C"}],
            },
            "postgresql": {
                "listen": f"{address}:5432",
                "connect_address": f"{address}:5432",
                "bin_dir": str(bin_dir),
                "data_dir": f"{home}/postgresql",
                "pgpass": f"{home}.pgpass",
                "use_pg_rewind": True,
                "basebackup": [{"checkpoint": "fast"}],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["local all all trust", "host all all samenet trust", "host replication all samenet trust"],
                "parameters": {
                    "unix_socket_directories": str(self._sockets / node),
                    "shared_buffers": "8MB",
                    # A killed server would leave files in /dev/shm.
                    "dynamic_shared_memory_type": "sysv",
                    "wal_retrieve_retry_interval": "500ms",
                },
            },
            "watchdog": {"mode": "off"},
        }

    def start(self, *nodes: str) -> None:
        for node in nodes:
            command = (sys.executable, "-m", "patroni", self.directory / f"{node}.yml")
            self._running[node] = Process(*self.network.prefix(node), *CONTAINER.split(), *command)

    def kill(self, *nodes: str) -> None:
        """Send SIGKILL to Patroni and PostgreSQL."""
        processes = {node: self._running.pop(node) for node in nodes}
        for process in processes.values():
            process.kill()
        for node, process in processes.items():
            process.close()
            with (self.directory / f"{node}.log").open("a") as file:
                print(*process.log, "--- stopped ---", sep="\n", file=file)

    def stop(self, *nodes: str) -> None:
        """Send SIGTERM to Patroni, and wait until it has shut down."""
        for node in nodes:
            psutil.Process(self._running[node].pid).children()[0].terminate()
        assert [self._running[node].finish() for node in nodes] == [0] * len(nodes)
        self.kill(*nodes)

    def close(self) -> None:
        self.kill(*self._running)

    def patronictl(self, *arguments: str) -> str:
        return self.network.run("a", *PATRONICTL, "-c", f"{self.directory}/a.yml", *arguments)

    def zmqraft(self, command: str) -> CompletedProcess[str]:
        return run_process(
            *self.network.prefix("a"), *ZMQRAFT, command, "-c", self.directory / "cluster.yaml", "--json"
        )

    def raft_leader(self) -> str:
        def leaders() -> list[str]:
            peers = map(json.loads, self.zmqraft("status").stdout.splitlines())
            return [peer["id"] for peer in peers if peer.get("isLeader")]

        return self.wait_for(leaders, "a Raft leader")[0]

    @contextlib.contextmanager
    def _cursor(self, node: str) -> Iterator[Any]:
        connection = psycopg2.connect(host=str(self._sockets / node), user="postgres", connect_timeout=10)
        with contextlib.closing(connection):
            connection.autocommit = True
            yield connection.cursor()

    def query(self, node: str, sql: str) -> list[Any] | None:
        """Return the first column of the result, or None if the server is unavailable."""
        with contextlib.suppress(psycopg2.OperationalError), self._cursor(node) as cursor:
            cursor.execute(sql)
            return [row[0] for row in cursor]
        return None

    def primaries(self) -> list[str]:
        return [node for node in NODES if self.query(node, "SELECT pg_is_in_recovery()") == [False]]

    def wait_for(self, condition: Callable[[], Any], what: str) -> Any:
        deadline = time.monotonic() + _WAIT_TIMEOUT_S
        while not (value := condition()):
            assert time.monotonic() < deadline, f"timed out waiting for {what}; the logs are in {self.directory}"
            assert all(process.poll() is None for process in self._running.values()), self._running
            time.sleep(0.25)
        return value

    def wait_healthy(self) -> str:
        """Return the primary, once two standbys stream from it and Patroni knows the synchronous one."""

        def primary() -> str | None:
            if len(found := self.primaries()) != 1:
                return None
            sql = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
            is_healthy = self.query(found[0], sql) == ["async", "sync"] and "Sync Standby" in self.roles()
            return found[0] if is_healthy else None

        return self.wait_for(primary, "a primary with two standbys")

    def wait_demoted(self, node: str) -> None:
        # Its shutdown waits for the unreachable standbys, but it already refuses connections.
        self.wait_for(lambda: node not in self.primaries(), f"the demotion of {node}")

    def roles(self) -> dict[str, str]:
        """Return a node for each role that ``patronictl list`` shows."""
        return {member["Role"]: member["Member"] for member in json.loads(self.patronictl("list", "--format", "json"))}

    def wait_commits(self, *nodes: str) -> None:
        """Wait until one of some nodes has committed new rows synchronously."""
        start, now = len(self.commits), time.monotonic()

        def count() -> int:
            return sum(new.is_synchronous and new.node in nodes and new.sent_at > now for new in self.commits[start:])

        self.wait_for(lambda: count() >= 10, f"commits on one of {nodes}")

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Write to all nodes concurrently, whatever their roles.

        Synchronous replication alone would stop an old primary from committing, and hide a broken leader key. So each
        node has a second writer that does not wait for a standby. Its rows may be lost.
        """
        stopped = threading.Event()
        with ThreadPoolExecutor(2 * len(NODES)) as pool:
            writers = [pool.submit(self._write, node, mode, stopped) for node in NODES for mode in (True, False)]
            try:
                yield
            except BaseException:
                self.close()  # a writer may be waiting for a standby
                raise
            finally:
                stopped.set()
        for writer in writers:
            writer.result()

    def _write(self, node: str, is_synchronous: bool, stopped: threading.Event) -> None:
        while not stopped.wait(0.25):
            with contextlib.suppress(psycopg2.DatabaseError), self._cursor(node) as cursor:
                cursor.execute("SET synchronous_commit = %s", ["on" if is_synchronous else "local"])
                while not stopped.wait(0.05):
                    row, sent_at = next(self._rows), time.monotonic()
                    with contextlib.suppress(psycopg2.errors.ReadOnlySqlTransaction):
                        cursor.execute(_INSERT, [row])
                        timeline = int(cursor.fetchone()[0][:8], 16)
                        self.commits.append(Commit(row, node, timeline, is_synchronous, sent_at, time.monotonic()))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[PatroniCluster]:
    assert missing_for_network() is None
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    assert servers, "PostgreSQL is not installed (apt-get install postgresql)"
    with contextlib.ExitStack() as stack:
        yield stack.enter_context(contextlib.closing(PatroniCluster(tmp_path, servers[-1].parent, stack)))


def others(node: str) -> list[str]:
    return [other for other in NODES if other != node]


# --- faults -----------------------------------------------------------------------------------------------------------


def switchover(cluster: PatroniCluster, primary: str) -> None:
    candidate = cluster.roles()["Sync Standby"]
    cluster.patronictl("switchover", "--force", "--candidate", candidate)
    cluster.wait_commits(candidate)


def switchover_to_raft_leader(cluster: PatroniCluster, primary: str) -> None:
    """Let the next fault hit both leaders at once."""
    while primary != cluster.raft_leader():
        switchover(cluster, primary)
        primary = cluster.wait_healthy()


def kill_primary(cluster: PatroniCluster, primary: str) -> None:
    cluster.kill(primary)
    cluster.wait_commits(*others(primary))
    cluster.start(primary)


def partition_primary(cluster: PatroniCluster, primary: str) -> None:
    cut = cluster.network.block([route for other in others(primary) for route in ((primary, other), (other, primary))])
    cluster.wait_commits(*others(primary))
    cluster.wait_demoted(primary)
    cut.lift()


def wipe_primary(cluster: PatroniCluster, primary: str) -> None:
    """Kill the primary, and restart it without the data of PostgreSQL and zmqraft."""
    cluster.kill(primary)
    shutil.rmtree(cluster.directory / primary)
    cluster.wait_commits(*others(primary))
    cluster.start(primary)
    cluster.wait_healthy()
    # The next fault may need its vote.
    cluster.wait_for(lambda: "not admitted" not in cluster.zmqraft("doctor").stdout, "the admission of the wiped peer")


def lose_quorum(cluster: PatroniCluster, primary: str) -> None:
    cluster.kill(*others(primary))
    cluster.wait_demoted(primary)
    cluster.start(*others(primary))


def kill_all(cluster: PatroniCluster, primary: str) -> None:
    cluster.kill(*NODES)
    cluster.start(*NODES)


def restart_all(cluster: PatroniCluster, primary: str) -> None:
    cluster.stop(*NODES)
    cluster.start(*NODES)


SHORT = [switchover, wipe_primary, partition_primary, kill_all]
FULL = [
    *(switchover, kill_primary, partition_primary, wipe_primary),
    *(switchover_to_raft_leader, kill_primary, switchover_to_raft_leader, partition_primary),
    *(lose_quorum, kill_all, restart_all),
]


# --- checks -----------------------------------------------------------------------------------------------------------


def check_one_primary(commits: list[Commit]) -> None:
    """Each promotion starts a timeline. Only one node commits on it, and only until the next one has a commit."""
    key = attrgetter("timeline")
    timelines = [[*group] for _, group in itertools.groupby(sorted(commits, key=key), key)]
    for timeline in timelines:
        assert len({commit.node for commit in timeline}) == 1, f"two primaries on timeline {timeline[0].timeline}"
    for old, new in itertools.pairwise(timelines):
        last, first = max(old, key=attrgetter("sent_at")), min(new, key=attrgetter("acknowledged_at"))
        assert last.sent_at < first.acknowledged_at, f"two primaries: {last} was sent after {first}"


def downtime(commits: list[Commit], start: float) -> float:
    """Return the longest time without a synchronous commit since ``start``."""
    times = sorted(max(commit.acknowledged_at, start) for commit in commits if commit.is_synchronous)
    return max(later - earlier for earlier, later in itertools.pairwise(times))


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("faults", [SHORT, FULL], ids=["short", "full"])
def test_drill(cluster: PatroniCluster, faults: list[Callable[[PatroniCluster, str], None]]) -> None:
    start = time.monotonic()
    cluster.start(*NODES)
    primary = cluster.wait_healthy()
    assert cluster.query(primary, "CREATE TABLE rows (id bigint PRIMARY KEY); SELECT 1")
    print(f"\nbootstrap: {time.monotonic() - start:.0f} s")

    with cluster.writing():
        cluster.wait_commits(primary)
        for fault in faults:
            print(f"{fault.__name__} (primary {primary}, Raft leader {cluster.raft_leader()}): ", end="", flush=True)
            start = time.monotonic()
            fault(cluster, primary)
            primary = cluster.wait_healthy()
            cluster.wait_commits(primary)
            print(f"{time.monotonic() - start:.0f} s, {downtime(cluster.commits, start):.1f} s without commits")
            check_one_primary(cluster.commits)

    acknowledged = {commit.row for commit in cluster.commits if commit.is_synchronous}

    def missing(node: str) -> set[int]:
        return acknowledged - {*(cluster.query(node, "SELECT id FROM rows") or ())}

    assert not missing(primary), "acknowledged rows are lost"
    cluster.wait_for(lambda: not any(map(missing, NODES)), "all rows on the standbys")
    timelines = {commit.timeline for commit in cluster.commits}
    print(f"{len(acknowledged)} synchronous and {len(cluster.commits) - len(acknowledged)} local commits", end=" ")
    print(f"on {len(timelines)} timelines")
