"""A peer that stands by for one with other code refuses to start, or says so."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.clusters.local_cluster import wait_for
from support.command import free_url
from support.process import PYTHON, Process
from zmqraft import ConfigurationError, Peer
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.agent.owner import Candidate, code_digest

APP = """
import dataclasses, functools, os
from zmqraft import Replicated, command

STEP = 1
pid = os.getpid()

@dataclasses.dataclass
class Amount:
    value: int = 0

@functools.cache
def step(factor=2):
    return STEP * factor - 1 if pid and "a" in {"a", "b", "c"} else Amount().value

class Counter(Replicated):
    def __init__(self):
        self.total = 0

    @command
    def add(self):
        self.total += sum(step() for _ in range(1))
        return self.total
"""
WORKER = f"""{APP}
import sys, zmqraft
with zmqraft.Peer("a", dict(a=sys.argv[1]), Counter(), data_dir=sys.argv[2], secret="s"):
    print(pid, flush=True)
    input()
"""
NEW_APP = APP.replace("STEP = 1", "STEP = 100")


def counter_class(source: str) -> Any:
    exec(compile(source, "app.py", "exec", dont_inherit=True), scope := dict[str, Any](__name__="__main__"))
    return scope["Counter"]


@pytest.mark.parametrize(
    ("old", "new"),
    [("+=", "-="), ("STEP = 1", "STEP = 2"), ("factor=2", "factor=3"), ('"c"', '"d"'), ("int = 0", "int = 1")],
)
@pytest.mark.quick
def test_digest_covers_what_commands_use(old: str, new: str) -> None:
    assert code_digest(counter_class(APP)) != code_digest(counter_class(APP.replace(old, new)))


@pytest.mark.quick
def test_digest_ignores_layout_and_variables() -> None:
    assert code_digest(counter_class(APP)) == code_digest(counter_class("\n" + APP.replace("os.getpid()", "1  # one")))


def test_redefined_class_is_refused(tmp_path: Path) -> None:
    peers, options = {"a": free_url()}, dict[str, Any](data_dir=tmp_path, secret="s")
    old, new = counter_class(APP), counter_class(NEW_APP)
    message = "already runs the peer 'a' .* another definition of Counter"
    with Peer("a", peers, counter := old(), **options) as peer:
        with pytest.raises(ConfigurationError, match=message):
            Peer("a", peers, new(), **options).start()
        with pytest.raises(ConfigurationError, match=message):
            asyncio.run(zmqraft.asyncio.Peer("a", peers, new(), **options).start())
        assert peer.apply(counter.add) == 1
    with Peer("a", peers, counter := new(), **options) as peer:
        assert peer.apply(counter.add) == 200


@pytest.mark.quick
def test_killed_owner_is_not_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "owner.json").write_text('{"pid": 1, "created": 0, "code": {}}')
    Candidate("a", "tcp://a:1", tmp_path, catalog_of(counter_class(APP)())).check_owner()
    assert "other code" not in caplog.text


def test_worker_reports_other_code(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, options = free_url(), dict[str, Any](data_dir=tmp_path, secret="s")
    with Process(*PYTHON, "-c", WORKER, url, tmp_path) as old:
        pid = old.readline()
        with Peer("a", {"a": url}, counter_class(APP)(), **options):
            assert "other code" not in caplog.text
        with Peer("a", {"a": url}, counter := counter_class(NEW_APP)(), **options) as peer:
            assert f"process {pid} runs this peer with other code for Counter" in caplog.text
            assert f"({os.getpid()})" in caplog.text
            assert f"{pid} is the older one" in caplog.text
            monkeypatch.setattr("zmqraft.replicated.agent.owner._WARNING_INTERVAL", 0)
            wait_for(lambda: caplog.text.count("other code") > 1, "another warning")
            old.send("")
            assert old.finish() == 0
            assert peer.apply(counter.add) == 199
