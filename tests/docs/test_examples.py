"""The programs in examples/ work as written, except for ports and paths."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.command import free_url, replace_ports, run_command
from support.process import NEW_CLUSTER_WARNING, PYTHON, run_process
from zmqraft.testing import LocalCluster

EXAMPLES = Path(__file__).parents[2] / "examples"


def run(name: str, ports: dict[int, int], directory: Path, *arguments: str | Path, **env: str) -> list[str]:
    """Run an example, and return the lines that it prints. ``ports`` is passed to `replace_ports`."""
    program = directory / name
    program.write_text(replace_ports((EXAMPLES / name).read_text(encoding="utf-8"), ports), encoding="utf-8")
    result = run_process(*PYTHON, program, *arguments, cwd=directory, env=env)
    assert (result.returncode, NEW_CLUSTER_WARNING.sub("", result.stderr)) == (0, ""), result.stderr
    return result.stdout.splitlines()


def test_all_examples_are_covered() -> None:
    tests = "".join(path.read_text(encoding="utf-8") for path in Path(__file__).parent.glob("test_*.py"))
    assert [path.name for path in EXAMPLES.glob("*.py") if f'"{path.name}"' not in tests] == []


def test_embedded_peer(tmp_path: Path) -> None:
    ports: dict[int, int] = {}
    for _ in range(2):
        assert run("embed_a_peer.py", ports, tmp_path) == ["Ada left b'library'", "Ada is in b'garden'"]


def test_lock(tmp_path: Path) -> None:
    ports: dict[int, int] = {}
    tokens = [[int(line.split()[-1]) for line in run("lock.py", ports, tmp_path)] for _ in range(2)]
    assert tokens[0][0] == tokens[0][1] < tokens[1][0] == tokens[1][1]


def test_log_import_resumes(tmp_path: Path) -> None:
    assert run_command("init", tmp_path / "new", free_url()).returncode == 0

    def import_from(old: LocalCluster) -> list[str]:
        return run("import_a_log.py", {}, tmp_path, old.config, ZMQRAFT_CONFIG="new/cluster.yaml", ZMQRAFT_ID="a")

    with LocalCluster() as cluster:
        for names, counts in ([b"Ada"] * 1500, {"Ada": 1500}), ([b"Bob", b"Ada"], {"Ada": 1501, "Bob": 1}):
            with cluster.producer() as producer:
                for name in names:
                    producer.send(name)
            assert import_from(cluster) == [str(counts)]
    with LocalCluster() as recreated:
        with recreated.producer() as producer:
            for _ in range(1600):
                producer.send(b"Eve")
        with pytest.raises(AssertionError, match="HistoryLostError"):
            import_from(recreated)
