"""Checks the Spin model of admission exhaustively, within small bounds."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from support.process import run_checked

pytestmark = pytest.mark.spin

MODEL = Path(__file__).with_name("admission.pml")
_FIVE = "PEERS=5 ENTRIES=2 OLD=31 NEW=31 RETURNS=1"
#: The model's header explains these bounds. Peer 0 is the first leader, and the lowest bit of each set.
BOUNDS = {
    "three members": "PEERS=3 TERMS=3 ENTRIES=3 WIPES=2 OLD=7 NEW=7 VICTIMS=7 RIVALS=7",
    "a removed peer campaigns": "PEERS=4 TERMS=2 ENTRIES=4 WIPES=1 OLD=15 NEW=7 VICTIMS=2 RIVALS=8",
    "a new peer is added": "PEERS=3 TERMS=2 ENTRIES=4 WIPES=1 OLD=3 NEW=7 VICTIMS=7 RIVALS=7",
    "two of five disks are lost": "PEERS=5 TERMS=2 ENTRIES=2 WIPES=2 OLD=31 NEW=31 VICTIMS=6 RIVALS=3",
    "an older disk returns": "PEERS=3 TERMS=3 ENTRIES=3 WIPES=1 OLD=7 NEW=7 VICTIMS=7 RIVALS=7 RETURNS=2",
    "an older disk among five": f"{_FIVE} TERMS=2 WIPES=1 VICTIMS=2 RIVALS=8",
    "two elections among five": f"{_FIVE} TERMS=3 WIPES=1 VICTIMS=2 RIVALS=8 LAST_RIVALS=16 EARLY=1",
    "a witness among five is readmitted": f"{_FIVE} TERMS=2 WIPES=2 VICTIMS=6 RIVALS=8 EARLY=1",
}


def search(directory: Path, definitions: str) -> str:
    """Return the verifier's output."""
    shutil.copy(MODEL, directory)
    macros = [f"-D{definition}" for definition in definitions.split()]
    run_checked("spin", *macros, "-a", MODEL.name, cwd=directory)
    run_checked("gcc", "-w", "-O1", "-DSAFETY", "-DNOREDUCE", "-o", "pan", "pan.c", cwd=directory, timeout=None)
    return run_checked(directory / "pan", "-n", cwd=directory, timeout=None)


@pytest.mark.parametrize("name", BOUNDS)
def test_admission_is_safe(tmp_path: Path, name: str) -> None:
    output = search(tmp_path, f"{BOUNDS[name]} MARGIN=1")
    assert "errors: 0" in output
    assert "Search not completed" not in output
    assert "max search depth too small" not in output


@pytest.mark.parametrize("name", ["three members", "a removed peer campaigns"])
def test_admission_without_a_new_entry_is_unsafe(tmp_path: Path, name: str) -> None:
    assert "assertion violated" in search(tmp_path, f"{BOUNDS[name]} MARGIN=0")


def test_admission_without_witnesses_is_unsafe(tmp_path: Path) -> None:
    assert "assertion violated" in search(tmp_path, f"{BOUNDS['an older disk returns']} MARGIN=1 WITNESSES=0")


@pytest.mark.parametrize(
    ("name", "rule"),
    [
        ("an older disk among five", "CHECKS_VOTES"),
        ("an older disk among five", "LEADER_FIRST"),
        ("two elections among five", "SAME_TERM"),
    ],
)
def test_five_members_need_each_rule(tmp_path: Path, name: str, rule: str) -> None:
    assert "assertion violated" in search(tmp_path, f"{BOUNDS[name]} MARGIN=1 {rule}=0")
