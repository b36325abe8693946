"""The alarm and the remedy of docs/log-deploys.md, "Replicas have diverged", on real processes with keys."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import WAIT_TIMEOUT_S, run_command
from support.process import ZMQRAFT, program
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient

ROOT = Path(__file__).parents[3]
_GUIDE = (ROOT / "docs/log-deploys.md").read_text(encoding="utf-8")
_PROCEDURE = _GUIDE.partition("### Repairing diverged replicas")[2].partition("\n#")[0]
TRANSFER, SNAPSHOT, CLEAR, CHECK = re.findall(r"Run `zmqraft (.*?)`", _PROCEDURE)


def run(cluster: ProcessCluster, command: str, *arguments: str | Path) -> subprocess.CompletedProcess[bytes]:
    """Run a command of the guide, whose peer "a" is our "1"."""
    words = [{"cluster.yaml": cluster.config, "a": "1"}.get(word, word) for word in command.split()]
    return run_command(*words, *arguments)


def succeed(cluster: ProcessCluster, command: str) -> None:
    """Run a command until it succeeds, because a busy machine can cause an election at any time."""
    wait_for(lambda: run(cluster, command).returncode == 0, command)


def problems(cluster: ProcessCluster) -> set[str]:
    return set(re.findall(r'"problem": ?"(.*?)"', run(cluster, "doctor --json -c cluster.yaml").stdout.decode()))


def has_alarm(cluster: ProcessCluster) -> bool:
    return "diverged replicas" in problems(cluster)


def restart(cluster: ProcessCluster, peer_id: str, **environment: str) -> None:
    cluster.stop(peer_id)
    cluster.start(peer_id, env=environment)
    wait_until_settled(cluster)


def wait_until_settled(cluster: ProcessCluster) -> None:
    # The restarts of this test cause elections, and the disk is shared.
    expected = {"diverged replicas", "many elections", "slow disk", "disk filling"}
    wait_for(lambda: problems(cluster) <= expected, "nothing but the alarm")


def resync(cluster: ProcessCluster, client: ZmqRaftClient, peer_id: str) -> bool:
    """Return whether peer 1 was the leader throughout. Otherwise, the peer may have copied a wrong state."""
    succeed(cluster, TRANSFER)
    before = client.request_log_info()
    cluster.stop(peer_id)
    shutil.rmtree(cluster.data(peer_id))
    cluster.start(peer_id)
    wait_until_settled(cluster)
    return before.leader_id == "1" and client.request_log_info().term == before.term


def test_commands_tell_a_false_alarm_from_a_real_one(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, 3, has_keys=True) as cluster:
        cluster.command = (*ZMQRAFT, "run", "--state-machine", f"{program('drifting_total')}:Total")
        create_key(cluster.keys / "admin", "admin")
        cluster.start()
        client = cluster.client()
        client.apply(b"5")
        succeed(cluster, CHECK)
        as_writer = ("--keys", cluster.keys / "writer")
        wait_for(lambda: b"admin" in run(cluster, CLEAR, *as_writer).stderr, "the denial")
        assert run(cluster, CLEAR, *as_writer).returncode == 1

        # A deploy changes only the format of a result.
        restart(cluster, "3", FORMAT="+%d")
        wait_for(lambda: client.apply(b"1") and has_alarm(cluster), "the false alarm")
        for peer_id in "12":
            restart(cluster, peer_id, FORMAT="+%d")
        assert has_alarm(cluster)
        succeed(cluster, CLEAR)
        succeed(cluster, CHECK)
        for peer_id in "123":
            restart(cluster, peer_id, FORMAT="+%d")
        succeed(cluster, CHECK)
        assert not has_alarm(cluster)

        # One replica goes wrong, and snapshots hide the entry that has caused it.
        succeed(cluster, TRANSFER)
        succeed(cluster, "snapshot -c cluster.yaml 3")
        restart(cluster, "3", FORMAT="+%d", DRIFT="1000")
        wait_for(lambda: client.apply(b"1") and has_alarm(cluster), "the real alarm")
        for peer_id in "123":
            succeed(cluster, f"snapshot -c cluster.yaml {peer_id}")
        for peer_id in "123":
            cluster.kill(peer_id)
            cluster.start(peer_id, env={"FORMAT": "+%d"})
            wait_until_settled(cluster)
            assert has_alarm(cluster)
        _check_backup_warns(cluster, tmp_path / "suspect.backup")

        cluster.stop("3")
        wait_for(lambda: b"not cleared on 3" in run(cluster, CLEAR).stderr, "a clear under a leader")
        assert run(cluster, CLEAR).returncode == 1
        wait_for(
            lambda: b"was not compared on 3" in run(cluster, CHECK, "--timeout", "2").stderr or has_alarm(cluster),
            "an incomplete check",
        )
        cluster.start("3", env={"FORMAT": "+%d"})
        wait_for(lambda: b"have diverged" in run(cluster, CHECK).stdout, "the failed check")
        succeed(cluster, CLEAR)
        wait_for(lambda: b"have diverged" in run(cluster, CHECK).stdout, "the alarm to return")
        assert has_alarm(cluster)

        # The remedy.
        succeed(cluster, TRANSFER)
        succeed(cluster, SNAPSHOT)
        wait_for(lambda: resync(cluster, client, "2"), "a resync of 2 from 1")
        wait_for(lambda: resync(cluster, client, "3"), "a resync of 3 from 1")
        # The resynced peer 3 has no alarm of its own, although it could have copied a wrong state.
        _check_backup_warns(cluster, tmp_path / "resynced/suspect.backup")
        restart(cluster, "1")
        succeed(cluster, CLEAR)
        succeed(cluster, CHECK)
        succeed(cluster, f"backup -c cluster.yaml {tmp_path}/good.backup")


def test_clear_reaches_a_removed_member(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, 3, has_keys=True) as cluster:
        cluster.command = (*ZMQRAFT, "run", "--state-machine", f"{program('drifting_total')}:Total")
        create_key(cluster.keys / "admin", "admin")
        cluster.start("1", "2")
        cluster.start("3", env={"FORMAT": "+%d"})
        client = cluster.client()
        wait_for(lambda: client.apply(b"1") and (cluster.data("3") / "alarm.json").exists(), "the alarm")
        succeed(cluster, "member remove -c cluster.yaml 3")
        succeed(cluster, CLEAR)
        assert problems(cluster) & {"not a member", "diverged replicas"} == {"not a member"}
        succeed(cluster, CHECK)
        cluster.stop("2")
        wait_for(lambda: b"there is no leader" in run(cluster, CLEAR).stderr, "the refusal")


def _check_backup_warns(cluster: ProcessCluster, file: Path) -> None:
    file.parent.mkdir(exist_ok=True)

    def back_up() -> bool:
        file.unlink(missing_ok=True)
        succeed(cluster, "member transfer -c cluster.yaml 3")
        result = run(cluster, f"backup -c cluster.yaml --timeout {WAIT_TIMEOUT_S}", file)
        return result.returncode == 3 and b"diverged replicas" in result.stderr

    wait_for(back_up, "a backup of the wrong replica")
    copy = file.with_name("copy")
    assert run(cluster, "init", copy, "127.0.0.1:1").returncode == 0
    for result in (
        run(cluster, "data verify", file),
        run_command("restore", "--copy", "-c", copy / "cluster.yaml", file, "a"),
    ):
        assert (result.returncode, b"diverged replicas" in result.stderr) == (0, True)
