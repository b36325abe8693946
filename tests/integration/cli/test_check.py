"""``zmqraft check`` against a cluster and a backup."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, free_ports, run_command, write_config
from support.process import ZMQRAFT, Process
from zmqraft import Client, Replicated, command

APP = """
from dataclasses import dataclass
from zmqraft import Replicated, Table, command, timer_arguments, unknown_fields

@dataclass
class Hold:
    user: str
    note: str = ""

@dataclass(frozen=True)
class Ban:
    pass

class Office(Replicated):
    def __init__(self):
        self.seats = Table({"A1": Hold("ada")})
        self.banned = {Ban()}

    @command
    def remind(self, seat: str):
        self.call_later(86400, self.remind, seat)
"""
REQUIRED = APP.replace("user: str", "user: str\n    email: str").replace('"ada"', '"ada", ""')
UPGRADE = """
    version = 2
    def upgrade(self, old_version):
        self.seats["A1"].email = unknown_fields(self.seats["A1"]).%s("email")
"""


class Office(Replicated):
    """What a client needs of `APP`."""

    @command
    def remind(self, seat: str) -> None: ...


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    url, directory = f"tcp://127.0.0.1:{free_ports(1)[0]}", tmp_path_factory.mktemp("office")
    path = write_config(directory, [["1", url]], secret="office")
    (directory / "office.py").write_text(APP)
    with Process(*ZMQRAFT, "run", "--object", f"{directory}/office.py:Office", "-c", path, "1") as process:
        assert process.readline() == url
        with Client.from_config(path, timeout=WAIT_TIMEOUT_S) as client:
            client.apply(Office.remind, "A1")
        assert run_command("backup", "-c", path, directory / "backup").returncode == 0
        yield path


@pytest.mark.parametrize(
    ("source", "options", "status", "text"),
    [
        (APP, ["--strict"], 0, "ok: the code fits the data"),
        (
            REQUIRED,
            [],
            1,
            "error: the code of this process is incompatible with the code of Office",
        ),
        (REQUIRED + UPGRADE % "get", [], 0, "ok: the code fits the data"),
        (REQUIRED + UPGRADE % "__getitem__", [], 1, "error: Office.upgrade failed, and changed nothing: KeyError"),
        (
            APP.replace("self.seats", "seats"),
            ["--strict"],
            1,
            "warning: the code lacks the stored attribute Office.seats",
        ),
        (REQUIRED + UPGRADE % "get", ["--upgrade-timeout", "1e-9"], 1, "error: the upgrade took"),
        (APP.replace("frozen=True", "").replace("{Ban()}", "set()"), [], 1, "error: cannot read Office.banned"),
    ],
    ids=[
        "same",
        "required field",
        "upgrade",
        "failing upgrade",
        "removed attribute",
        "slow upgrade",
        "unhashable",
    ],
)
def test_check(config: Path, tmp_path: Path, source: str, options: list[str], status: int, text: str) -> None:
    # The command runs in this process, so each version needs a module of its own.
    (tmp_path / f"{tmp_path.name}.py").write_text(source)
    data = ["--backup", config.parent / "backup"] if status else ["-c", config]
    result = run_command("check", f"Office={tmp_path.name}:Office", "--app-dir", tmp_path, *data, *options)
    assert (result.returncode, result.stderr) == (status, b"")
    assert result.stdout.decode().startswith(text)


@pytest.mark.parametrize(
    ("source", "hint"),
    [
        (APP, None),
        (
            APP.replace('note: str = ""', ""),
            "hint: the code lacks the stored field Hold.note in Office. Edits and copies",
        ),
        (APP + "    version = 2", "hint: upgrade() has not looked at the arguments of 1 timer(s) for Office.remind."),
        (APP + "    version = 2\n    def upgrade(self, _): timer_arguments(self.remind)", None),
    ],
    ids=["same", "lacking field", "unconverted timer", "converted timer"],
)
def test_hints_stop_nothing(config: Path, tmp_path: Path, source: str, hint: str | None) -> None:
    (tmp_path / f"{tmp_path.name}.py").write_text(source)
    result = run_command("check", f"{tmp_path.name}:Office", "--app-dir", tmp_path, "-c", config, "--strict")
    verdict, *hints = result.stdout.decode().splitlines()
    assert (result.returncode, verdict[:3]) == (0, "ok:")
    if "version = 2" in source:
        assert re.match(r"hint: the upgrade took \d+\.\d s .* pauses all writes", hints.pop())
    assert [line[: len(hint or "")] for line in hints] == ([hint] if hint else [])


def test_refuses_backup_in_unknown_format(config: Path, tmp_path: Path) -> None:
    backup = (config.parent / "backup").read_bytes()
    (tmp_path / "old").write_bytes(re.sub(rb"backup \d+", b"backup 2", backup, count=1))
    result = run_command("check", f"{config.parent}/office.py:Office", "--backup", tmp_path / "old")
    assert (result.returncode, b"has format 2, but" in result.stderr) == (1, True)
