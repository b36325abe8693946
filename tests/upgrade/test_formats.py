"""Checks against the golden files of the previous release. Those come from git, so nobody can record them again."""

from __future__ import annotations

import ast
import json
import shutil
from pathlib import Path

from upgrade.releases import NEW, Release
from upgrade.upgrade_steps import Name, require_steps

GOLDEN = "tests/golden/data"
#: The other text files follow the steps of `golden/history.py`, so a new step changes their samples.
SAMPLE_FILES = ["backends", "digests", "log_messages", "names", "object_messages", "small_files", "values"]


def samples(path: Path) -> dict[str, object]:
    lines = path.read_text(encoding="ascii").splitlines()
    return {key: ast.literal_eval(value) for key, _, value in (line.partition(": ") for line in lines)}


def extends(new: object, old: object) -> bool:
    """Return whether a sample is the same, except for further frames or keys."""
    if isinstance(old, list) and isinstance(new, list):
        return new[: len(old)] == old
    if isinstance(old, dict) and isinstance(new, dict):
        return old.items() <= new.items()
    return new == old


def test_samples_are_only_extended(old: Release, tmp_path: Path) -> None:
    NEW.python("-m", "golden", tmp_path)
    broken = []
    for file in SAMPLE_FILES:
        new = samples(tmp_path / f"{file}.txt")
        for key, value in samples(old.root / GOLDEN / f"{file}.txt").items():
            if key not in new or not extends(new[key], value):
                broken.append(Name((key.removeprefix("status key "),), f"in {GOLDEN}/{file}.txt"))
    require_steps(broken, old)


def test_data_directories_are_read_alike(old: Release, tmp_path: Path) -> None:
    golden = shutil.copytree(old.root / GOLDEN, tmp_path / "data")
    directories = [path.parent for path in golden.rglob("raft.pers")]
    assert len(directories) >= 2
    for directory in directories:
        NEW.run("data", "verify", directory)
        for path in (directory, directory / "snap", directory / "raft.pers"):
            assert_same_values(old, "data", "dump", "--json", path)


def test_backup_is_read_alike(old: Release) -> None:
    backup = old.root / GOLDEN / "objects.backup"
    NEW.run("data", "verify", backup)
    for command in ("state", "history"):
        assert_same_values(old, command, "--json", "--backup", backup)


def assert_same_values(old: Release, *command: str | Path) -> None:
    expected, actual = ([*map(json.loads, release.run(*command).splitlines())] for release in (old, NEW))
    assert expected
    for old_line, new_line in zip(expected, actual, strict=True):
        assert extends(new_line, old_line)
