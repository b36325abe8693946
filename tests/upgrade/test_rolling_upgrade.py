"""A cluster of the previous release is upgraded and rolled back, while clients of both releases write."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from support.missing import missing_for_loop
from support.network.namespaces import ISOLATED, missing_for_network
from support.process import run_process
from support.storage.loop_file_system import mounted
from upgrade.cluster import LAYERS, PEERS, UpgradedCluster
from upgrade.releases import PYTHON, Release
from upgrade.rolling import upgrade_and_roll_back

# Each test starts about 40 processes, one after the other, which takes minutes on an overloaded machine.
pytestmark = pytest.mark.timeout(1200)


@pytest.mark.parametrize("layer", LAYERS)
def test_with_keys(layer: str, old: Release, tmp_path: Path) -> None:
    with UpgradedCluster(tmp_path, layer) as cluster:
        upgrade_and_roll_back(cluster, old)


def test_on_small_disks(old: Release, tmp_path: Path) -> None:
    """Only followers with little room send a DiskNotice."""
    if reason := missing_for_loop():
        pytest.skip(reason)
    with contextlib.ExitStack() as stack:
        for peer_id in PEERS:
            stack.enter_context(mounted(tmp_path / "data" / peer_id, size_mib=600)).chmod(0o700)
        upgrade_and_roll_back(stack.enter_context(UpgradedCluster(tmp_path, "state_machine")), old)


def test_without_keys_or_loopback_addresses(old: Release, tmp_path: Path) -> None:
    if reason := missing_for_network():
        pytest.skip(reason)
    result = run_process(*ISOLATED, *PYTHON, "-m", "upgrade.rolling", "objects", old.root, tmp_path, timeout=None)
    print(result.stdout)
    assert result.returncode == 0, result.stderr
