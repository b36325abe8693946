"""``zmqraft`` itself: version, help and usage errors."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

import zmqraft
from support.command import assert_fails_in_one_line, printed, run_command
from support.process import run_process
from zmqraft._accel import BUILD, EXTENSIONS, PURE_REASON
from zmqraft.cli.commands import zmqraft_group
from zmqraft.cli.options import find_config_file
from zmqraft.errors import ConfigurationError


def test_version_reports_build() -> None:
    build = BUILD if EXTENSIONS else f"pure Python: {PURE_REASON}"
    assert printed("--version").decode() == f"zmqraft {zmqraft.__version__} ({build})\n"


def test_help_fits_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")

    def check(command: click.Command, *path: str) -> None:
        text = printed(*path, "--help").decode()
        assert max(map(len, text.splitlines())) <= 80, text
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                child = command.get_command(context, name)
                assert child is not None
                summary = str(child.help).splitlines()[0]
                assert re.search(rf"^  {name} +{re.escape(summary)}$", text, re.MULTILINE), text
                check(child, *path, name)

    check(zmqraft_group)


@pytest.mark.parametrize("group", [[], ["member"]])
def test_group_without_command_prints_help(group: list[str]) -> None:
    result = run_command(*group)
    assert result.stdout + result.stderr == printed(*group, "--help")


@pytest.mark.parametrize("command", ["status", "member", "log", "data"])
def test_command_does_not_import_server_runtime(command: str) -> None:
    imports = run_process(sys.executable, "-X", "importtime", "-m", "zmqraft", command, "--help").stderr
    assert "zmqraft.cli.options" in imports
    assert not re.search(r"zmqraft\.(server\.runtime|replicated)| rich$", imports, re.MULTILINE)


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (["runn"], "zmqraft: No such command 'runn'. Did you mean 'run'?"),
        (["log", "append", "--request-id", "A" * 16], "--request-id identifies a single entry"),
        (["log", "append", "--request-id", "x", "y"], "--request-id: not a request id: 'x'"),
        (["run"], "no configuration file: pass one with -c"),
        (["run", "--port", "1"], "(see zmqraft run --help)"),
        (["log", "append", ""], "DATA must not be empty"),
        (["log", "append", "-u", "ipc://x", "y"], "--url: invalid url 'ipc://x'"),
        (["log", "append", "-c", "/nowhere.yaml", "y"], "/nowhere.yaml: No such file or directory"),
        (["log", "read", "--json", "--raw"], "--json and --raw cannot be combined"),
        (["log", "read", "--from", "0"], "0 is not in the range"),
        (["status", "--timeout", "0"], "is not in the range"),
        (["member", "update", "-u", "host"], "a configuration file is required"),
        (["demo", "/nowhere"], "'/nowhere' does not exist"),
    ],
)
def test_usage_error_is_one_line(arguments: list[str], line: str) -> None:
    result = run_command(*arguments)
    assert_fails_in_one_line(result, line)
    assert result.returncode == 2


def test_missing_click_suggests_extra(tmp_path: Path) -> None:
    code = "import sys; sys.modules['click'] = None; import zmqraft.cli; sys.exit(zmqraft.cli.main(['--version']))"
    package = str(Path(zmqraft.__file__).parents[1])
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, env={"PYTHONPATH": package}, check=False, cwd=tmp_path
    )
    assert_fails_in_one_line(result, "pip install '.[cli]'")
    assert result.returncode == 2


def test_default_config_file(tmp_path: Path) -> None:
    assert find_config_file(tmp_path) is None
    (tmp_path / "cluster.yaml").touch()
    assert find_config_file(tmp_path) == tmp_path / "cluster.yaml"
    (tmp_path / "zmqraft.hjson").touch()
    assert find_config_file(tmp_path) == tmp_path / "zmqraft.hjson"
    (tmp_path / "zmqraft.toml").touch()
    with pytest.raises(ConfigurationError, match="several configuration files"):
        find_config_file(tmp_path)
