"""The Kubernetes commands in docs/deployment.md keep every acknowledged sale. Use ``-s`` to see the progress."""

from __future__ import annotations

import contextlib
import json
import shlex
import shutil
import time
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import pytest

from deploy.kubernetes import ROOT, Image, Kubernetes
from support.docs.markdown import code_of
from support.docs.tickets import EXAMPLE, Buyers, price_of
from support.network.namespaces import missing_for_network
from support.process import ZMQRAFT, run_checked


class Rehearsal:
    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.cluster = Kubernetes(directory, stack)
        self.buyers = Buyers(lambda: self.cluster.endpoints("tickets") if self.cluster.pods else [])
        self._started_at = time.monotonic()
        shutil.copy(EXAMPLE / "kubernetes.yaml", directory)
        for tag in "12":
            self.cluster.images[f"tickets:{tag}"] = Image.build(EXAMPLE / "Dockerfile", directory / f"image-{tag}")
        source = directory / "image-2" / "box_office.py"
        source.write_text(source.read_text().replace('"25.00"', '"30.50"'))
        stack.enter_context(self.buyers.buying())

    def follow(self, heading: str) -> None:
        """Run the commands in a section of the documentation."""
        section = (ROOT / "docs/deployment.md").read_text().partition(f"\n### {heading}\n")[2]
        for line in code_of(section, "sh")[0].replace("\\\n", "").splitlines():
            program, _, arguments = line.partition(" ")
            if program == "zmqraft":
                run_checked(*ZMQRAFT, *shlex.split(arguments), cwd=self.cluster.directory)
            else:
                self.cluster.kubectl(arguments)

    def members(self) -> tuple[str, list[str]]:
        """Return the leader and the members."""
        info = json.loads(self.cluster.pods[min(self.cluster.pods)].execute("zmqraft", "member", "list", "--json"))
        return info["leaderId"], sorted(peer_id for peer_id, _ in info["peers"])

    def check(self, step: str, size: int) -> str:
        """Check that sales continue, that every pod has them all, and that ``size`` are members. Return the leader."""
        self.cluster.wait_ready(*self.cluster.pods)
        self.buyers.check([(pod.address, pod.port("http")) for pod in self.cluster.pods.values()])
        leader, members = self.members()
        assert members == [f"tickets-{ordinal}" for ordinal in range(size)]
        assert not self.cluster.errors
        print(
            f"{time.monotonic() - self._started_at:5.1f} s  {step}: {len(self.cluster.pods)} pods, {size} members, "
            f"all {len(self.buyers.sold)} acknowledged sales on every pod"
        )
        return leader


@pytest.fixture
def rehearsal(tmp_path: Path) -> Iterator[Rehearsal]:
    if reason := missing_for_network() or (not shutil.which("bwrap") and "run: apt-get install bubblewrap"):
        pytest.fail(reason)
    with contextlib.ExitStack() as stack:
        rehearsal = Rehearsal(tmp_path, stack)
        yield rehearsal
    for number, pod in enumerate(rehearsal.cluster.history):
        (tmp_path / f"{number:02}-{pod.name}.log").write_text("\n".join(pod.process.log))


def test_commands_work_on_read_only_root(rehearsal: Rehearsal) -> None:
    rehearsal.follow("First start")
    rehearsal.check("first start", 3)
    for command in ("state", "history", "jobs list", "timers list", "check box_office:BoxOffice"):
        rehearsal.cluster.kubectl(f"exec tickets-0 -- zmqraft {command}")


def test_stateful_set_keeps_every_acknowledged_sale(rehearsal: Rehearsal) -> None:
    cluster = rehearsal.cluster
    print(f"\nThe logs of the pods will be in {cluster.directory}")
    rehearsal.follow("First start")
    rehearsal.check("first start", 3)
    assert cluster.kubectl("exec tickets-0 -- id -u") != "0\n"
    assert cluster.kubectl("exec tickets-0 -- cat /proc/net/route").count("eth0") == 1, "a route to the outside"

    rehearsal.follow("Rolling update")
    leader = rehearsal.check("rolling update", 3)
    assert {price_of(ticket) for ticket in rehearsal.buyers.sold.copy().values()} == {25, Decimal("30.50")}

    cluster.crash(leader)
    cluster.reconcile()
    rehearsal.check("leader crashed, and moved to a new address", 3)

    (marker := cluster.directory / "data-tickets-1" / "marker").touch()
    rehearsal.follow("Lost volume")
    rehearsal.check("lost volume", 3)
    assert not marker.exists()

    rehearsal.follow("Scaling up")
    rehearsal.check("scaled up", 5)
    # Only with the votes of both new members and the recovered one is there a quorum.
    cluster.crash("tickets-0", "tickets-2")
    rehearsal.check("two nodes down", 5)
    cluster.reconcile()
    cluster.wait_ready(*cluster.pods)

    rehearsal.follow("Scaling down")
    rehearsal.check("scaled down", 3)

    cluster.crash(*cluster.pods)
    cluster.reconcile()
    rehearsal.check("all pods crashed, and moved to new addresses", 3)

    rehearsal.follow("Scaling up")
    rehearsal.check("scaled up again, with the old volumes", 5)
