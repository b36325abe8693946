"""``zmqraft lock`` and ``zmqraft locks``."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import assert_fails_in_one_line, free_url, printed, run_command
from support.local_cluster import wait_for
from support.process import PYTHON, ZMQRAFT, Process, run_checked
from zmqraft import Peer
from zmqraft.cli import supervisor
from zmqraft.replicated.node import clock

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
    assert_fails_in_one_line(result, " 0.1 s: ")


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
        # The holder would only notice at its next renewal.
        assert b"broke the lock" in printed("locks", "break", *CLUSTER, "queue")
        assert peer.locks()["queue"].holder.is_broken
        holder.send_signal(signal.SIGTERM)
        holder.send("3")
        assert holder.finish() == 3
    wait_for(lambda: not peer.locks("queue"), "the release")
    assert_fails_in_one_line(run_command("locks", "break", *CLUSTER, "queue"), "not held")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt its descendants")
@pytest.mark.parametrize("fault", ["break", "SIGKILL", "SIGSTOP"])
def test_stops_all_processes_before_next_holder(peer: Peer, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lease cannot expire until they are gone. The next two tests show that this is before it normally would."""
    monkeypatch.setattr(clock, "UPTIME_STEP_MAX", 0)
    with start(fault, STUBBORN, ttl=4) as wrapper:
        pids = [wrapper.readline(), wrapper.readline()]
        assert all(map(is_alive, pids))
        if fault == "break":
            assert peer.break_lock(fault)
        else:
            wrapper.send_signal(signal.Signals[fault])
        wait_for(lambda: not peer.locks(fault) or not any(map(is_alive, pids)), "the end of the processes")
        assert not any(map(is_alive, pids)), "the lock was released first"
        monkeypatch.undo()
        if fault != "SIGKILL":
            assert wrapper.stop(signal.SIGCONT) == 124
            # A paused wrapper may still hold the lock, by a renewal that it had not passed on to the supervisor.
            assert fault == "SIGSTOP" or wrapper.has_logged("no longer held")
            wait_for(lambda: not peer.locks(fault), "the release")


def test_tells_supervisor_when_lease_expires(tmp_path: Path) -> None:
    fake = tmp_path / "supervisor.py"
    fake.write_text("import os, sys; print(sys.argv[2], os.read(int(sys.argv[1]), 8).hex())")
    main = f"from zmqraft.cli import supervisor; supervisor.__file__ = {str(fake)!r}; import runpy; "
    main += "runpy.run_module('zmqraft', run_name='__main__')"
    started_at = supervisor.boot_time()
    ttl, message = run_checked(*PYTHON, "-c", main, "lock", *CLUSTER, "--ttl", "600", "fake", "--", "true").split()
    expires_at, _ = supervisor.MESSAGE.unpack(bytes.fromhex(message) + bytes(8))
    assert float(ttl) == 600
    assert started_at <= expires_at - 600 <= supervisor.boot_time()


@pytest.mark.parametrize(("remaining", "on_sigterm"), [(0.2, "echo stopped; exit"), (0.1, "")])
def test_supervisor_signals_ahead_of_expiry(remaining: float, on_sigterm: str) -> None:
    """A tenth of this ttl is longer than any wait, so a signal that is due later fails the test."""
    ttl, (reader, writer) = 1e6, os.pipe()
    script = f"trap '{on_sigterm}' TERM; echo started; while :; do sleep 0.05; done"
    command = (*PYTHON, "-I", supervisor.__file__, str(reader), str(ttl), "sh", "-c", script)
    with open(reader, "rb"), open(writer, "wb", 0) as pipe, Process(*command, group=True, pass_fds=[reader]) as process:
        pipe.write(supervisor.MESSAGE.pack(supervisor.boot_time() + ttl, 0))
        assert process.readline() == "started"
        pipe.write(supervisor.MESSAGE.pack(supervisor.boot_time() + remaining * ttl, 0))
        assert (process.finish(), process.output[1:]) == (124, ["stopped"] if on_sigterm else [])


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt its descendants")
def test_stops_leftover_processes(tmp_path: Path) -> None:
    printed("lock", *CLUSTER, "leftover", "--", "sh", "-c", f"sleep 600 & echo $! > {tmp_path}/pid")
    assert not is_alive((tmp_path / "pid").read_text().strip())
