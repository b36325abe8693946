"""The diagnostics tell a host that is cut off from a cluster that is down."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from support.command import write_config
from support.network.namespaces import NamespaceNetwork
from support.process import ZMQRAFT, run_process

pytestmark = pytest.mark.network


def test_missing_route_is_no_proof_of_an_outage(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        network = NamespaceNetwork("abc", stack)
        config = write_config(tmp_path, [(node, network.direct_url(node)) for node in "abc"], secret="secret")

        def diagnose() -> str:
            result = run_process(*network.prefix("a"), *ZMQRAFT, "doctor", "-c", config)
            assert result.returncode == 3, result
            return result.stdout

        # The hosts refuse the connections, so no peer is running there.
        assert diagnose().startswith("No quorum: 0 of 3 members are up.")
        network.run("a", "ip", "link", "set", "eth0", "down")
        output = diagnose()
        assert output.startswith("No quorum in reach: 0 of 3 members respond to this host.")
        assert "The cluster may work without this host" in output
        assert "The host of b is unreachable" in output
