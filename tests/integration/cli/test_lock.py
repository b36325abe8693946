"""``zmqraft lock`` and ``zmqraft locks``."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_url, printed, run_command
from support.local_cluster import wait_for
from support.process import ZMQRAFT, Process
from zmqraft import Peer

URL = free_url()
CLUSTER = ("-u", URL, "-k", "s")
#: Ignores SIGTERM, and so does its grandchild, which has left the session and lost its parent. Prints both ids.
STUBBORN = "trap '' TERM; (setsid sleep 600 & echo $!); echo $$; exec sleep 600"


@pytest.fixture(scope="module", autouse=True)
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    with Peer("a", {"a": URL}, [], data_dir=tmp_path_factory.mktemp("data"), secret="s") as peer:
        yield peer


def start(name: str, script: str, ttl: float = 600) -> Process:
    return Process(*ZMQRAFT, "lock", *CLUSTER, "--ttl", str(ttl), name, "--", "sh", "-c", script, group=True)


def is_alive(pid: str) -> bool:
    return Path("/proc", pid).exists()


@pytest.mark.parametrize(
    ("command", "status"),
    [(["true"], 0), (["sh", "-c", "exit 7"], 7), (["sh", "-c", "kill -9 $$"], 137), (["/missing"], 127), (["/"], 126)],
)
def test_passes_on_exit_status(peer: Peer, command: list[str], status: int) -> None:
    assert run_command("lock", *CLUSTER, "status", "--", *command).returncode == status
    assert peer.locks("status") == {}


def test_gives_up_or_skips_if_held(peer: Peer, tmp_path: Path) -> None:
    command = ("held", "--", "touch", tmp_path / "ran")
    with peer.lock("held", ttl=600, label="first"):
        assert printed("lock", *CLUSTER, "--skip-if-held", *command) == b""
        result = run_command("lock", *CLUSTER, "--wait", "0", *command)
        assert_fails_in_one_line(result, "held by first")
        assert (result.returncode, (tmp_path / "ran").exists()) == (75, False)
    printed("lock", *CLUSTER, "--skip-if-held", *command)
    assert (tmp_path / "ran").exists()


def test_does_not_skip_if_cluster_is_down() -> None:
    result = run_command("lock", "-u", free_url(), "--timeout", "0.1", "--skip-if-held", "job", "--", "true")
    assert_fails_in_one_line(result, "Timed out")


def test_lists_waits_and_forwards_signal(peer: Peer) -> None:
    script = "trap 'read line; exit $line' TERM; echo $ZMQRAFT_LOCK_TOKEN; while :; do sleep 0.05; done"
    with start("queue", script) as holder:
        token = int(holder.readline())
        with start("queue", "true") as waiter:
            wait_for(lambda: peer.locks()["queue"].waiters, "the waiter")
            rows = [json.loads(line) for line in printed("locks", "list", *CLUSTER, "--json", "queue").splitlines()]
            labels = [(row["state"], int(row["label"].rpartition(":")[2])) for row in rows]
            assert (labels, rows[0]["token"]) == ([("held", holder.pid), ("waiting", waiter.pid)], token)
            assert printed("locks", "list", *CLUSTER, "queue").split()[7:10] == [b"queue", b"held", b"%d" % token]
            assert waiter.stop() == 130
        holder.send_signal(signal.SIGTERM)
        holder.send("3")
        assert holder.finish() == 3
    wait_for(lambda: not peer.locks("queue"), "the release")
    assert_fails_in_one_line(run_command("locks", "break", *CLUSTER, "queue"), "not held")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt its descendants")
@pytest.mark.parametrize("fault", ["break", "SIGKILL", "SIGSTOP"])
def test_stops_all_processes_before_next_holder(peer: Peer, fault: str) -> None:
    with start(fault, STUBBORN, ttl=3) as wrapper:
        pids = [wrapper.readline(), wrapper.readline()]
        assert all(map(is_alive, pids))
        if fault == "break":
            assert b"broke the lock" in printed("locks", "break", *CLUSTER, fault)
        else:
            wrapper.send_signal(signal.Signals[fault])
        with peer.lock(fault, timeout=WAIT_TIMEOUT_S):
            assert not any(map(is_alive, pids))
        if fault != "SIGKILL":
            assert wrapper.stop(signal.SIGCONT) == 124
            assert wrapper.has_logged("no longer held")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt its descendants")
def test_stops_leftover_processes(tmp_path: Path) -> None:
    printed("lock", *CLUSTER, "leftover", "--", "sh", "-c", f"sleep 600 & echo $! > {tmp_path}/pid")
    assert not is_alive((tmp_path / "pid").read_text().strip())
