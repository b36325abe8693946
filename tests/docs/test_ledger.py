"""examples/ledger passes its own tests and type checks, and its guide works as written, except for the ports."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
import sqlite3
import sys
from pathlib import Path

import httpx
import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, replace_ports
from support.docs.markdown import prose_of
from support.process import Process, pytest_command, run_checked

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "examples/ledger/README.md").read_text(encoding="utf-8")


@pytest.fixture
def ledger(tmp_path: Path) -> Path:
    return shutil.copytree(ROOT / "examples/ledger", tmp_path / "ledger")


def test_own_tests_pass(ledger: Path, tmp_path: Path) -> None:
    # These tests start five clusters in turn, which takes more than one usual timeout on a busy machine.
    timeout = 5 * WAIT_TIMEOUT_S
    output = run_checked(*pytest_command(tmp_path), "-q", cwd=ledger, env={"ZMQRAFT_CONFIG": "x"}, timeout=timeout)
    assert "8 passed" in output


def test_types(ledger: Path) -> None:
    # An editable install is invisible to mypy.
    arguments = ["--strict", "--follow-imports", "silent", "--cache-dir", "/dev/null", "."]
    # Without a cache, mypy can take minutes on a busy machine. pytest's own timeout still ends a hang.
    run_checked(sys.executable, "-m", "mypy", *arguments, cwd=ledger, env={"MYPYPATH": str(ROOT)}, timeout=None)


def test_guide(ledger: Path) -> None:
    page = replace_ports(prose_of(GUIDE))
    page = re.sub(r"\b(zmqraft|uvicorn) (?=init|alarm|--factory)", rf"{sys.executable} -m \1 ", page)
    page = page.replace("python read_model", f"{sys.executable} read_model")
    lines = [shlex.split(line) for line in re.findall(r"^    (.*)$", page, re.MULTILINE)]
    init, (_, export), *programs, deposit, transfer, balance, check = lines
    options = {"cwd": ledger, "env": dict([export.split("=")])}

    def curl(arguments: list[str]) -> object:
        method, headers = ("POST", dict([arguments[-2].split(": ")])) if "-X" in arguments else ("GET", {})
        response = httpx.request(method, f"http://{arguments[-1]}", headers=headers, timeout=WAIT_TIMEOUT_S)
        return json.loads(response.raise_for_status().text)

    def copied() -> dict[str, int]:
        with contextlib.closing(sqlite3.connect(ledger / "balances.db")) as database:
            with contextlib.suppress(sqlite3.OperationalError):  # The table does not exist yet.
                return dict(database.execute("SELECT * FROM balances"))
            return {}

    run_checked(*init, cwd=ledger)
    with contextlib.ExitStack() as stack:
        *servers, _ = [stack.enter_context(Process(*command, **options)) for command in programs]
        for server in servers:
            server.wait_logged("Uvicorn running")
        assert curl(deposit) == curl(deposit) == {"type": "Posting", "number": 1, "changes": {"ada": 100}}
        assert "All members have returned" in run_checked(*check, "--timeout", str(WAIT_TIMEOUT_S), **options)
        servers[0].close()
        curl(transfer)
        assert curl(balance) == 70
        wait_for(lambda: copied() == {"ada": 70, "bob": 30}, "the read model")
