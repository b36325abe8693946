"""The types of attributes, which the previous release does not record, never keep either release from starting."""

from __future__ import annotations

from pathlib import Path

from upgrade.releases import NEW, Release

PROGRAM = """
import sys
from zmqraft import Peer, Queue, Replicated, SchemaError, Table, command

class Shop(Replicated):
    def __init__(self) -> None:
        self.orders: Table[str, {0}] = Table()
        self.line: Queue[{0}] = Queue()
        self.mode: {0} | None = None
        self.starts = 0

    @command
    def start(self) -> int:
        self.starts += 1
        return self.starts

try:
    with Peer.local(shop := Shop(), sys.argv[1], timeout=60) as peer:
        print(peer.apply(shop.start))
except SchemaError as error:
    print(error)
"""


def test_types_can_change_during_a_rollback(old: Release, tmp_path: Path) -> None:
    def deploy(release: Release, annotation: str) -> str:
        (path := tmp_path / "shop.py").write_text(PROGRAM.format(annotation))
        return release.python(path, tmp_path / "data").strip()

    steps = [(old, "str"), (NEW, "str"), (old, "str | int"), (old, "int"), (NEW, "int")]
    assert [deploy(*step) for step in steps] == ["1", "2", "3", "4", "5"]
    refusal = deploy(NEW, "bytes")
    for name in ("orders[value]", "line[value]", "mode"):
        assert f"Shop.{name} changes its type from int to bytes" in refusal
    assert [deploy(old, "int"), deploy(NEW, "int")] == ["6", "7"]
