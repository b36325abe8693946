"""Upgrades a cluster one peer at a time, and rolls it back.

As a program, it does that without keys or loopback addresses, in new namespaces: ``rolling.py LAYER OLD DIRECTORY``.
"""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

from support.network.namespaces import NamespaceNetwork
from upgrade.cluster import PEERS, REPLICA, UpgradedCluster
from upgrade.releases import NEW, Release, previous


def upgrade_and_roll_back(cluster: UpgradedCluster, old: Release) -> None:
    cluster.start(env=old.env)
    cluster.connect("old", old)
    cluster.connect("new", NEW)
    cluster.check()
    for source, target in ((old, NEW), (NEW, old)):
        _store_files(cluster, source)
        _check_backup(cluster, source, target)
        _replace_release(cluster, source, target)
    cluster.disconnect()
    if cluster.layer == "log":
        # The subscribers have read each entry from only one peer.
        cluster.check_logs(cluster.status("1")["commitIndex"], {})
    cluster.stop()
    for peer_id in PEERS:
        old.run("data", "verify", cluster.data(peer_id))


def _store_files(cluster: UpgradedCluster, source: Release) -> None:
    """Let the peers write the files that a new cluster lacks."""
    if cluster.layer == "state_machine":
        # This stores alarm.json on each member, which the other release must not take for an alarm.
        cluster.administer(source, "alarm", "clear")
    if cluster.layer != "log":
        cluster.administer(source, "snapshot", "1")


def _replace_release(cluster: UpgradedCluster, source: Release, target: Release) -> None:
    """Move all peers from one release to the other. Meanwhile, each release leads a quorum of the other."""
    cluster.lead("1")
    cluster.restart(REPLICA, target)
    cluster.restart("2", target)

    # An election between the releases, after a crash.
    cluster.kill("1")
    cluster.resume("1", source)
    cluster.lead("1")

    cluster.restart("3", target)
    for release in (source, target):
        cluster.administer(release, "status")
        cluster.diagnose(release)
    if cluster.layer == "state_machine":
        # A space adds no word. The command fails unless the followers' results for it match the leader's.
        cluster.administer(source, "alarm", "check", " ")
    cluster.lead("3")

    # The leader's snapshot, or its whole log, goes to the other release.
    cluster.lead("1")
    cluster.restart("2", target, is_wiped=True)
    cluster.lead("2")

    # Only as the leader does the read replica show its state to the clients.
    cluster.administer(source, "member", "add", REPLICA)
    cluster.lead(REPLICA)
    cluster.administer(target, "member", "remove", REPLICA)

    cluster.restart("1", target)
    cluster.lead("1")


def _check_backup(cluster: UpgradedCluster, source: Release, target: Release) -> None:
    """Check that one release restores a backup of the other."""
    acknowledged = cluster.acknowledged()
    backup = cluster.directory / f"{source.name}.backup"
    cluster.administer(source, "backup", backup)
    with UpgradedCluster(cluster.directory / source.name, cluster.layer, ["1"]) as restored:
        target.run("restore", "--copy", "-c", restored.config, backup, "1")
        restored.start(env=target.env)
        restored.connect("restored", target)
        restored.check()
        assert restored.acknowledged() >= acknowledged, f"restored {restored.acknowledged()} of {acknowledged}"


def main(layer: str, old_directory: str, directory: str) -> None:
    with contextlib.ExitStack() as stack:
        network = NamespaceNetwork(PEERS, stack, is_isolated=True)
        cluster = stack.enter_context(UpgradedCluster(Path(directory), layer, network=network))
        upgrade_and_roll_back(cluster, previous(Path(old_directory)))


if __name__ == "__main__":
    main(*sys.argv[1:])
