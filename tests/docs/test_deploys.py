"""The examples of docs/deploys.md and docs/upgrades.md, deployed to three processes under load."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.applications import KeyValueCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url
from support.docs.markdown import code_of
from support.process import NEW_CLUSTER_WARNING, PYTHON, program_text, run_process

DOCS = Path(__file__).parents[2] / "docs"
PROGRAM, EXPAND, SWITCH, CONTRACT = code_of((DOCS / "deploys.md").read_text(encoding="utf-8"), "python")
UPGRADE, _ = code_of((DOCS / "upgrades.md").read_text(encoding="utf-8"), "python")  # test_objects.py runs the other.
BROKEN = UPGRADE.replace("self.charges.migrate(convert)", "pass")


def application(*changes: str) -> str:
    """Return the first program with later blocks, each of which replaces `Price`, and may add members to `Shop`."""
    head, _, members = PROGRAM.partition("\nshop = ")[0].partition("class Shop(Replicated):\n")
    for change in changes:
        top, _, added = change.partition("class Shop(Replicated):\n")
        head, members = head + top, members + added
    return f"{head}class Shop(Replicated):\n{members}"


class Hosts(KeyValueCluster):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.monitors = {node: free_url().replace("tcp", "http") for node in "abc"}
        self.call_timeout: float = WAIT_TIMEOUT_S
        self._events: list[list[object]] = []
        (directory / "events").touch()

    def deploy(self, nodes: str, *changes: str) -> None:
        """Restart some hosts together, and wait until each has run its startup code."""
        for node in [each for each in nodes if each in self.running]:
            self.evaluate(node, "end()")
        for node in [each for each in nodes if each in self.running]:
            self.kill(node)
        constants = {
            "EVENTS": str(self.directory / "events"),
            "TIMEOUT": self.call_timeout,
            "WAIT_TIMEOUT_S": WAIT_TIMEOUT_S,
        }
        source = f"globals().update({constants})\n" + application(*changes) + program_text("fragments/shop_load")
        for node in nodes:
            self.launch(node, code=source, www=self.monitors[node])
        if not self.events("read"):
            self.evaluate("a", "peer.apply(shop.sell, 'tea', 12)")
            # A job that is pending during every deploy.
            self.evaluate("a", "peer.apply(shop.charges.put, Price(7), delay=3600)")
        for node in nodes:
            self.evaluate(node, "begin()")

    def events(self, kind: str, node: str = "") -> list[list[object]]:
        lines = (self.directory / "events").read_text(encoding="utf-8").split("\n")[:-1]
        # The tests poll this, so parse only the new lines.
        self._events += map(json.loads, lines[len(self._events) :])
        return [rest for each, name, *rest in self._events if name == kind and node in ("", each)]

    def wait_for_more(self, kind: str, nodes: str) -> None:
        for node, count in [(node, len(self.events(kind, node))) for node in nodes]:
            wait_for(lambda: len(self.events(kind, node)) > count + 2, f"{kind} on {node}")  # noqa: B023

    def is_ready(self, node: str) -> bool:
        try:
            with urllib.request.urlopen(f"{self.monitors[node]}/readyz", timeout=WAIT_TIMEOUT_S):
                return True
        except urllib.error.HTTPError as error:
            error.close()
            return False

    def check(self) -> None:
        """Check that all hosts serve, that no value was wrong, and that every sale was charged its amount."""
        self.wait_for_more("read", "abc")
        sold = {cents for (cents,) in self.events("sold")}
        wait_for(lambda: sold <= {cents for (cents,) in self.events("charged")}, "all jobs")
        charged = {cents for (cents,) in self.events("charged")}
        self.evaluate("a", "peer.refresh()")
        assert charged <= {*self.evaluate("a", "[100 * int(item[1:]) for item in shop.prices if item != 'tea']"), 1200}
        assert [each for each in self.events("read") if each[0] != each[1]] == []
        assert 700 in self.evaluate("a", "[each.in_cents() for each in shop.charges._payloads.values()]")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path) as hosts:
        yield hosts


def test_first_program(tmp_path: Path) -> None:
    result = run_process(*PYTHON, "-W", "error", "-c", PROGRAM, cwd=tmp_path)
    assert (result.stdout, NEW_CLUSTER_WARNING.sub("", result.stderr)) == ("1200\n", "")


def test_fill_converts_a_table_that_exceeds_one_transaction(tmp_path: Path) -> None:
    source = application(EXPAND) + program_text("fragments/grown_shop")
    result = run_process(*PYTHON, "-c", source, cwd=tmp_path)
    assert result.stdout == "{500}\n", result.stderr


def test_expand_and_contract_serves_every_call(hosts: Hosts) -> None:
    hosts.deploy("abc")
    for changes in ([EXPAND], [EXPAND, SWITCH], [CONTRACT]):
        for node in "abc":
            hosts.deploy(node, *changes)
            hosts.wait_for_more("read", "abc")
        if changes == [EXPAND]:
            start = hosts.evaluate("a", "peer.apply(shop.fill)")
            while start is not None:
                start = hosts.evaluate("a", f"peer.apply(shop.fill, {start!r})")
    hosts.check()
    assert hosts.events("error") == []


@pytest.mark.parametrize("groups", [["abc"], ["a", "b", "c"]], ids="+".join)
def test_upgrade(hosts: Hosts, groups: list[str]) -> None:
    hosts.call_timeout = 2
    hosts.deploy("abc")
    for number, nodes in enumerate(groups):
        hosts.wait_for_more("read", "".join(groups[number:]))
        hosts.deploy(nodes, UPGRADE)
        wait_for(lambda: all(map(hosts.is_ready, nodes)), "readiness")  # noqa: B023
    hosts.check()
    assert {name for name, _ in hosts.events("error")} <= {"SchemaError", "RequestTimeoutError", "OutcomeUnknownError"}


@pytest.mark.parametrize("remedy", [[], [UPGRADE]], ids=["rollback", "fix"])
def test_failed_upgrade(hosts: Hosts, remedy: list[str]) -> None:
    hosts.call_timeout = 2
    hosts.deploy("abc")
    hosts.wait_for_more("read", "abc")
    hosts.deploy("abc", BROKEN)
    wait_for(lambda: not any(map(hosts.is_ready, "abc")), "the failure")
    for node in "abc":
        assert "Shop.upgrade failed" in hosts.evaluate(node, "error_of(peer.apply, shop.sell, 'tea', 1)")
    for node in "abc":
        hosts.deploy(node, *remedy)
        wait_for(lambda: hosts.is_ready(node), "readiness, without which a rolling deploy stops")  # noqa: B023
    hosts.check()
