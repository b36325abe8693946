"""Upgrades a real cluster from the previous release, one member at a time, and rolls it back.

The previous release comes from git, and runs as pure Python. In a copy of the tree without ``.git``, set
``ZMQRAFT_REPOSITORY`` to a clone.
"""

from __future__ import annotations

import os
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S
from support.process import Env, Process, program, run_checked, run_process
from zmqraft.cli.keys import create_key
from zmqraft.protocol import Protocols

#: A tag or a commit. The release checklist in CONTRIBUTING.md moves it.
PREVIOUS_RELEASE = "17b93329005cbde74ecd1c8b7ea35c02af348da1"

#: Without -P, the zmqraft in the working directory would hide that of the release.
PYTHON = (sys.executable, "-P")
ZMQRAFT = (*PYTHON, "-m", "zmqraft")
APP = program("upgraded_app")
RUN_ARGUMENTS = {"log": ("run", "--state-machine", f"{APP}:Words"), "objects": ("kv", "run")}
#: A busy machine should not replace the leader that the test has chosen.
TIMEOUTS_MS = {"electionTimeoutMin": 3000, "electionTimeoutMax": 4000}


@dataclass
class Release:
    name: str
    env: Env = None

    def run(self, *arguments: str | Path) -> None:
        run_checked(*ZMQRAFT, *arguments, env=self.env, timeout=2 * WAIT_TIMEOUT_S)


NEW = Release("new")


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Release:
    directory = tmp_path_factory.mktemp("previous")
    archive = directory / "package.tar"
    repository = os.environ.get("ZMQRAFT_REPOSITORY", Path(__file__).parents[2])
    # In a container, the clone may belong to another user.
    git = ("git", "-C", repository, "-c", "safe.directory=*")
    result = run_process(*git, "archive", "--output", archive, PREVIOUS_RELEASE, "zmqraft")
    assert result.returncode == 0, f"{result.stderr}In a shallow clone, run git fetch --unshallow --tags."
    run_checked("tar", "-xf", archive, "-C", directory)
    env = {"PYTHONPATH": str(directory), "ZMQRAFT_NO_EXTENSIONS": "1", "ZMQRAFT_REQUIRE_EXTENSIONS": None}
    assert run_checked(*PYTHON, "-c", "import zmqraft; print(zmqraft.__file__)", env=env).startswith(str(directory))
    return Release("old", env)


class UpgradedCluster(ProcessCluster):
    """Members and clients of two releases. ``words`` has the acknowledged writes."""

    def __init__(self, directory: Path, layer: str, size: int) -> None:
        directory.mkdir()
        super().__init__(directory, size, has_keys=True, **TIMEOUTS_MS)
        create_key(self.keys / "admin", "admin")
        self.command = (*ZMQRAFT, *RUN_ARGUMENTS[layer])
        self.words: list[str] = []
        self._layer = layer
        self._clients: list[Process] = []
        self.callback(self._print_logs)

    def connect(self, release: Release) -> None:
        command = (*PYTHON, APP, self._layer, SECRET, self.keys / "writer", *self.endpoints)
        self._clients.append(self.enter_context(Process(*command, env=release.env)))

    def administer(self, release: Release, *arguments: str | Path) -> None:
        release.run(*arguments, "-c", self.config, "--keys", self.keys / "admin", "--timeout", str(WAIT_TIMEOUT_S))

    def status(self, peer_id: str) -> dict[str, Any]:
        self.check_alive()
        with self.peer_client(peer_id) as client:
            (status,) = client.request(Protocols.PEER_STATUS)
        return status

    def write(self) -> None:
        """Write through each client, and check that it reads all writes so far."""
        for client in self._clients:
            self.words.append(f"{len(self.words):03}")
            client.send(self.words[-1])
            assert client.readline().split() == self.words

    def restart(self, peer_id: str, release: Release, *, is_wiped: bool = False) -> None:
        """Restart a member, which misses some writes. Then let it lead, so that the clients read its state."""
        self.stop(peer_id)
        if is_wiped:
            shutil.rmtree(self.data(peer_id))
        self.write()
        index = max(self.status(each)["commitIndex"] for each in self.running)
        self.start(peer_id, env=release.env)

        def has_caught_up() -> bool:
            status = self.status(peer_id)
            return status["admission"] is None and status["lastApplied"] >= index

        wait_for(has_caught_up, f"{peer_id} to catch up with the {release.name} release (wiped: {is_wiped})")
        self.administer(release, "member", "transfer", peer_id)
        self.write()
        if self._layer == "log":
            # The result of each entry is the whole state, to which a space adds nothing.
            self.administer(release, "alarm", "check", " ")

    def _print_logs(self) -> None:
        """Print the end of each log, which pytest shows if the test has failed."""
        for processes in self.history.values():
            print(*processes, sep="\n")


@pytest.mark.parametrize("layer", RUN_ARGUMENTS)
def test_upgrade_and_rollback(layer: str, old: Release, tmp_path: Path) -> None:
    with UpgradedCluster(tmp_path / "cluster", layer, 3) as cluster:
        cluster.start(env=old.env)
        cluster.connect(old)
        cluster.connect(NEW)
        cluster.write()
        for source, target in ((old, NEW), (NEW, old)):
            if layer == "log":
                # This stores alarm.json on each member, which the other release must not take for an alarm.
                cluster.administer(source, "alarm", "clear")
            cluster.restart("1", target)
            for peer_id in cluster.ids:
                cluster.administer(source, "snapshot", peer_id)
            # Member 1 leads, so the snapshot goes from one release to the other, and then back for the backup.
            cluster.restart("2", source, is_wiped=True)
            backup = tmp_path / f"{target.name}.backup"
            cluster.administer(target, "backup", backup)

            with UpgradedCluster(tmp_path / target.name, layer, 1) as restored:
                target.run("restore", "--copy", "-c", restored.config, backup, "1")
                restored.words += cluster.words
                restored.start(env=source.env)
                restored.connect(source)
                restored.write()

            cluster.restart("2", target)
            cluster.restart("3", target)
        cluster.stop()
        for peer_id in cluster.ids:
            old.run("data", "verify", cluster.data(peer_id))
