"""Fixed sequences of the drill: the orders that have failed before, and each procedure at least once."""

from __future__ import annotations

from pathlib import Path

import pytest

from drill.procedures import PROCEDURES
from drill.run import Step, replay
from support.process import PYTHON, Process

SEQUENCES = {
    "move while one is down": "plain 3 keys / start:d stop:c move:b@a start:c move:abc fill_disks:abc",
    "move two of four": "objects 4 keys snapshots / move:cd@a start:e deploy snapshot:e upgrade recover:e",
    "ask a removed member after moves": (
        "machine 5 keys / replace:cg@a scrub@a blackout@a rotate:d@g burst@g snapshot:g@g snapshot:a@g snapshot:g@g "
        "rotate:e@g remove:e@g replace_disk:b@g standby:c@g scrub@g move:dg@g move:ab@a"
    ),
    "restart a spare after moves": "plain 3 keys / remove:a standby:a move:bc roll move:b move:c blackout",
    "add a spare after rotations": "plain 3 keys / standby:e rotate:a@b burst rotate:c@b burst add:d@c add:e@a",
    "add a replica after a rotation": "machine 3 keys / start:d rotate:a@b add:d@a scrub",
    "resync a former member": "machine 3 keys / start:d add:d burst remove:d burst resync:d revoke:d",
    "add a former member": "plain 3 keys / stop:b remove:b@a remove:c@a burst add:c remove:a add:b",
    "add a revoked replica": "plain 1 keys / replace:ac start:b revoke:b rotate:c add:b",
    "replica knows no key": "plain 2 keys / start:c stop:c rotate:a@a rotate:b@a start:c",
    "rollback": "machine 3 keys snapshots bootstrap / snapshot:a start:d deploy backup compact:b rollback restore",
    "enable encryption": "objects 3 / start:d join:f replace:ad encrypt deploy rollback replace_disk:b",
    "one member": "machine 1 / move_only_member:a grow:d set_members:ab second_disk:b transfer:d",
    "restore needs a new secret": "plain 3 bootstrap / restore",
    "undo a write": "objects 1 keys / start:b undo rotate:a blackout roll rotate_client",
}


@pytest.mark.parametrize("name", SEQUENCES)
def test_sequence(name: str, tmp_path: Path) -> None:
    report = replay(SEQUENCES[name], tmp_path)
    if report.failure is not None:
        pytest.fail(report.failure, pytrace=False)


def test_command_uses_the_tested_package(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checkout's package may lack the compiled modules, which CI requires."""
    monkeypatch.chdir(Path(__file__).parents[2])
    with Process(*PYTHON, "-m", "tests.drill", "--replay", "plain 1 / burst") as drill:
        assert drill.wait() == 0, (drill.output, drill.log)


def test_sequences_have_every_procedure() -> None:
    steps = [step for sequence in SEQUENCES.values() for step in sequence.partition("/")[2].split()]
    assert {Step.parse(step).name for step in steps} == PROCEDURES.keys()
