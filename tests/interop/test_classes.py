"""docs/zmq-raft-names.md lists zmq-raft's public names. The example of docs/from-zmq-raft.md runs on both sides."""

from __future__ import annotations

import sys
from pathlib import Path

from support.command import replace_ports
from support.docs.markdown import code_of
from support.process import Process
from support.zmq_raft.node import NodeProcess
from support.zmq_raft.page import DOCS, code_in, read_tables


def test_docs_list_all_classes_and_members() -> None:
    with NodeProcess("classes.js") as node:
        classes: dict[str, list[str]] = node.call("classes")
    assert "client.ZmqRaftClient" in classes
    tables = [{code for left, _ in table for code in code_in(left)} for table in read_tables()]
    missing = {}
    for name, members in classes.items():
        named = next((table for table in tables if name in table), None)
        if named is None or not named.issuperset(members):
            missing[name] = sorted(set(members) - (named or set()))
    assert missing == {}


def test_example_runs_in_mixed_cluster(tmp_path: Path) -> None:
    """One peer runs the Node.js version, and two run the Python version."""
    page = replace_ports((DOCS / "from-zmq-raft.md").read_text(encoding="utf-8"))
    for language, name in (("js", "votes.js"), ("python", "votes.py")):
        (source,) = code_of(page, language)
        (tmp_path / name).write_text(source, encoding="utf-8")
    with (
        Process("node", "votes.js", "a", cwd=tmp_path) as a,
        Process(sys.executable, "votes.py", "b", cwd=tmp_path) as b,
        Process(sys.executable, "votes.py", "c", cwd=tmp_path) as c,
    ):
        for count, voter in enumerate((a, b, c), 1):
            voter.send("Ada")
            assert [peer.readline() for peer in (a, b, c)] == [f"Ada {count}"] * 3
