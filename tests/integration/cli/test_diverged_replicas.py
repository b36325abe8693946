"""The alarm and the remedy of docs/troubleshooting.md, "Replicas have diverged", on real processes with keys."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, run_command
from support.local_cluster import wait_for
from support.process import ZMQRAFT
from support.process_cluster import ProcessCluster
from zmqraft.cli.keys import create_key

ROOT = Path(__file__).parents[3]
_GUIDE = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
_PROCEDURE = _GUIDE.partition("### Replicas have diverged")[2].partition("\n#")[0]
TRANSFER, SNAPSHOT, CLEAR, CHECK = re.findall(r"Run `zmqraft (.*?)`", _PROCEDURE)


class TotalCluster(ProcessCluster):
    """The peers "1" to "3", of which "1" is the guide's "a"."""

    command = (*ZMQRAFT, "run", "--state-machine", f"{ROOT}/tests/programs/drifting_total.py:Total")

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 3, has_keys=True)
        create_key(self.keys / "admin", "admin")

    def run(self, command: str, *arguments: str | Path) -> subprocess.CompletedProcess[bytes]:
        words = [{"cluster.yaml": self.config, "a": "1"}.get(word, word) for word in command.split()]
        return run_command(*words, *arguments)

    def succeed(self, command: str) -> None:
        """Run a command until it succeeds, because a busy machine can cause an election at any time."""
        wait_for(lambda: self.run(command).returncode == 0, command)

    def problems(self) -> set[str]:
        return set(re.findall(r'"problem": ?"(.*?)"', self.run("doctor --json -c cluster.yaml").stdout.decode()))

    def has_alarm(self) -> bool:
        return "diverged replicas" in self.problems()

    def restart(self, peer_id: str, **environment: str) -> None:
        self.stop(peer_id)
        self.start(peer_id, env=environment)
        self.wait_until_settled()

    def wait_until_settled(self) -> None:
        # The restarts of this test cause elections, and the disk is shared.
        expected = {"diverged replicas", "many elections", "slow disk", "disk filling"}
        wait_for(lambda: self.problems() <= expected, "nothing but the alarm")


@pytest.mark.slow
def test_commands_tell_a_false_alarm_from_a_real_one(tmp_path: Path) -> None:
    with TotalCluster(tmp_path) as cluster:
        cluster.start()
        client = cluster.client()
        client.apply(b"5")
        cluster.succeed(CHECK)
        rejected = cluster.run(CLEAR, "--keys", cluster.keys / "writer")
        assert (rejected.returncode, b"admin" in rejected.stderr) == (1, True)

        # A deploy changes only the format of a result.
        cluster.restart("3", FORMAT="+%d")
        wait_for(lambda: client.apply(b"1") and cluster.has_alarm(), "the false alarm")
        for peer_id in "12":
            cluster.restart(peer_id, FORMAT="+%d")
        assert cluster.has_alarm()
        cluster.succeed(CLEAR)
        cluster.succeed(CHECK)
        for peer_id in "123":
            cluster.restart(peer_id, FORMAT="+%d")
        cluster.succeed(CHECK)
        assert not cluster.has_alarm()

        # One replica goes wrong, and snapshots hide the entry that has caused it.
        cluster.succeed(TRANSFER)
        cluster.succeed("snapshot -c cluster.yaml 3")
        cluster.restart("3", FORMAT="+%d", DRIFT="1000")
        wait_for(lambda: client.apply(b"1") and cluster.has_alarm(), "the real alarm")
        for peer_id in "123":
            cluster.succeed(f"snapshot -c cluster.yaml {peer_id}")
        for peer_id in "123":
            cluster.kill(peer_id)
            cluster.start(peer_id, env={"FORMAT": "+%d"})
            cluster.wait_until_settled()
            assert cluster.has_alarm()
        _check_backup_warns(cluster, tmp_path / "suspect.backup")

        cluster.stop("3")
        incomplete = cluster.run(CLEAR)
        assert (incomplete.returncode, b"not cleared on 3" in incomplete.stderr) == (1, True)
        assert b"was not compared on 3" in cluster.run(CHECK, "--timeout", "2").stderr or cluster.has_alarm()
        cluster.start("3", env={"FORMAT": "+%d"})
        wait_for(lambda: b"have diverged" in cluster.run(CHECK).stdout, "the failed check")
        cluster.succeed(CLEAR)
        wait_for(lambda: b"have diverged" in cluster.run(CHECK).stdout, "the alarm to return")
        assert cluster.has_alarm()

        # The remedy.
        cluster.succeed(TRANSFER)
        cluster.succeed(SNAPSHOT)
        for peer_id in "23":
            cluster.succeed(TRANSFER)
            cluster.stop(peer_id)
            cluster.data(peer_id).rename(tmp_path / f"old-{peer_id}")
            cluster.start(peer_id)
            cluster.wait_until_settled()
        # The resynced peer 3 has no alarm of its own, although it could have copied a wrong state.
        _check_backup_warns(cluster, tmp_path / "resynced/suspect.backup")
        cluster.restart("1")
        cluster.succeed(CLEAR)
        cluster.succeed(CHECK)
        cluster.succeed(f"backup -c cluster.yaml {tmp_path}/good.backup")


def _check_backup_warns(cluster: TotalCluster, file: Path) -> None:
    file.parent.mkdir(exist_ok=True)

    def back_up() -> bool:
        file.unlink(missing_ok=True)
        cluster.succeed("member transfer -c cluster.yaml 3")
        result = cluster.run(f"backup -c cluster.yaml --timeout {WAIT_TIMEOUT_S}", file)
        return result.returncode == 3 and b"diverged replicas" in result.stderr

    wait_for(back_up, "a backup of the wrong replica")
    copy = file.with_name("copy")
    assert cluster.run("init", copy, "127.0.0.1:1").returncode == 0
    for result in (
        cluster.run("data verify", file),
        run_command("restore", "--copy", "-c", copy / "cluster.yaml", file, "a"),
    ):
        assert (result.returncode, b"diverged replicas" in result.stderr) == (0, True)
