"""One run of the drill: a new cluster, and a sequence of steps on it."""

from __future__ import annotations

import contextlib
import logging
import random
import re
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from drill.application import Application
from drill.cluster import DrillCluster
from drill.procedures import MEMBERS_MAX, PROCEDURES, Operator
from support.command import releasing_ports

LAYERS = ("plain", "machine", "objects")
#: The settings with which each layer compacts its log every few steps.
_FREQUENT_SNAPSHOTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "machine": {"data": {"compact": {"afterEntries": 100}}},
    "objects": {"objectLimits": {"historySize": 1 << 20}},
}


@dataclass(frozen=True)
class Setup:
    """A new cluster. As text, it is ``LAYER SIZE [keys] [snapshots] [bootstrap]``."""

    layer: str
    size: int
    has_keys: bool
    has_frequent_snapshots: bool
    #: Whether a member is absent at first, so that the cluster needs ``zmqraft bootstrap``.
    lacks_one: bool

    @classmethod
    def parse(cls, text: str) -> Setup:
        layer, size, *flags = text.split()
        return cls(layer, int(size), "keys" in flags, "snapshots" in flags, "bootstrap" in flags)

    def __str__(self) -> str:
        flags = {"keys": self.has_keys, "snapshots": self.has_frequent_snapshots, "bootstrap": self.lacks_one}
        return " ".join([self.layer, str(self.size), *filter(flags.get, flags)])


@dataclass(frozen=True)
class Step:
    """A procedure, its peers, and the leader at its start. As text, it is ``NAME[:IDS][@LEADER]``."""

    name: str
    ids: str = ""
    leader_id: str = ""

    @classmethod
    def parse(cls, text: str) -> Step:
        return cls(*re.fullmatch(r"(\w+):?(\w*)@?(\w?)", text).groups())

    def __str__(self) -> str:
        return f"{self.name}:{self.ids}".rstrip(":") + f"@{self.leader_id}"


@dataclass
class Report:
    setup: Setup
    steps: list[Step] = field(default_factory=list)
    advice_counts: Counter[str] = field(default_factory=Counter)
    failure: str | None = None

    @property
    def sequence(self) -> str:
        """The argument of `replay`."""
        return f"{self.setup} / {' '.join(map(str, self.steps))}"


def run_seed(seed: int, step_count: int, directory: Path) -> Report:
    """Run random steps."""
    rng = random.Random(seed)
    size = rng.choice([3, rng.randint(1, MEMBERS_MAX)])
    setup = Setup(
        LAYERS[seed % 3],
        size,
        has_keys=rng.random() < 0.75,
        has_frequent_snapshots=rng.random() < 0.4,
        lacks_one=size > 2 and rng.random() < 0.15,
    )

    def draw_steps(operator: Operator) -> Iterator[Step]:
        for _ in range(step_count):
            choices = {name: sorted(each.choices(operator)) for name, each in PROCEDURES.items()}
            names = [name for name in choices if choices[name]]
            (name,) = rng.choices(names, [PROCEDURES[name].weight for name in names])
            yield Step(name, rng.choice(choices[name]))

    return _run(setup, draw_steps, directory)


def replay(sequence: str, directory: Path) -> Report:
    """Run ``SETUP / STEP...``. If a step names a leader, that member first gets the leadership."""
    setup, steps = sequence.split("/")
    return _run(Setup.parse(setup), lambda _: map(Step.parse, steps.split()), directory)


def _run(setup: Setup, make_steps: Callable[[Operator], Iterable[Step]], directory: Path) -> Report:
    report = Report(setup)
    settings = _FREQUENT_SNAPSHOTS[setup.layer] if setup.has_frequent_snapshots else {}
    directory.mkdir(parents=True, exist_ok=True)
    with (
        releasing_ports(),
        _logging_to(directory / "clients.log"),
        DrillCluster(directory, setup.layer, settings) as cluster,
        contextlib.closing(Application(setup.layer)) as application,
    ):
        operator = Operator(cluster, application)
        report.advice_counts = operator.advice_counts
        try:
            operator.found(setup.size, has_keys=setup.has_keys, lacks_one=setup.lacks_one)
            operator.check()
            for step in make_steps(operator):
                _run_step(operator, step, report)
        except Exception:
            report.failure = f"{traceback.format_exc()}The logs are in {directory}. To replay:\n"
            report.failure += f"    python -m tests.drill --replay '{report.sequence}'"
            cluster.attempt("doctor", "-c", cluster.config)
            cluster.attempt("status", "-c", cluster.config)
    return report


def _run_step(operator: Operator, step: Step, report: Report) -> None:
    procedure = PROCEDURES[step.name]
    assert step.ids in procedure.choices(operator), f"the guides do not permit {step} now"
    leader_id = operator.cluster.leader()
    if step.leader_id not in ("", leader_id):
        leader_id = step.leader_id
        operator.transfer(leader_id)
    report.steps.append(replace(step, leader_id=leader_id))
    operator.cluster.note(f"===== {report.steps[-1]}")
    procedure.run(operator, *step.ids)
    operator.check()


@contextlib.contextmanager
def _logging_to(path: Path) -> Iterator[None]:
    """Write the warnings of this process's clients to a file."""
    logger = logging.getLogger("zmqraft")
    with contextlib.closing(logging.FileHandler(path)) as handler:
        handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
        logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)
