"""The owner of a data directory."""

from __future__ import annotations

from io import BytesIO
from pathlib import Path

from zmqraft import KeyValue
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.agent.owner import Candidate


def test_holds_resource_while_owning(tmp_path: Path) -> None:
    resource = BytesIO()
    with Candidate("a", "tcp://a:1", tmp_path, catalog_of(KeyValue())).owning(resource):
        assert not resource.closed
    assert resource.closed
