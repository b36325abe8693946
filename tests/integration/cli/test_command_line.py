"""``zmqraft`` itself: version, help, and one clear line for each mistake on the command line."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import zmqraft
from support.command import assert_fails_in_one_line, printed, run_command
from zmqraft._accel import EXTENSIONS, PURE_REASON
from zmqraft.cli.options import find_config_file
from zmqraft.errors import ConfigurationError


def test_the_version_says_which_build_it_is() -> None:
    build = "compiled" if EXTENSIONS else f"pure Python: {PURE_REASON}"
    assert printed("--version").decode() == f"zmqraft {zmqraft.__version__} ({build})\n"


def test_every_command_has_help() -> None:
    commands = re.findall(r"^  (\w+)  ", printed("--help").decode(), re.MULTILINE)
    assert set(commands) == set(sys.modules["zmqraft.cli.commands"]._COMMANDS)
    for command in commands:
        assert f"Usage: zmqraft {command}" in printed(command, "-h").decode()


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ([], "zmqraft: Missing command. (see zmqraft --help)"),
        (["runn"], "zmqraft: No such command 'runn'. (see zmqraft --help)"),
        (["update", "--request-id", "A" * 16], "--request-id belongs to a single update"),
        (["update", "--request-id", "x", "y"], "--request-id: not a request id: 'x'"),
        (["--verbose"], "No such option"),
        (["run", "--port", "1"], "(see zmqraft run --help)"),
        (["run", "a", "b"], "unexpected extra argument (b)"),
        (["run", "--log-level", "loud"], "'loud' is not one of 'debug', 'info', 'warning', 'error'"),
        (["update", "--file", "/nowhere"], "'/nowhere' does not exist"),
        (["update", "x", "--file", __file__], "DATA and --file cannot be combined"),
        (["update", ""], "DATA is empty"),
        (["update", "-u", "ipc://x", "y"], "--url: invalid url 'ipc://x'"),
        (["update", "-c", "/nowhere.yaml", "y"], "/nowhere.yaml: No such file or directory"),
        (["update", "--in-flight", "0", "x"], "0 is not in the range"),
        (["read", "--json", "--raw"], "--json and --raw cannot be combined"),
        (["read", "--from", "0"], "0 is not in the range"),
        (["read", "--encoding", "rot13"], "'rot13' is not one of"),
        (["subscribe", "--count", "x"], "'x' is not a valid integer range"),
        (["info", "--timeout", "0"], "is not in the range"),
        (["demo", "--input", "/nowhere"], "'/nowhere' does not exist"),
    ],
)
def test_a_mistake_is_one_line(arguments: list[str], line: str) -> None:
    result = run_command(*arguments)
    assert_fails_in_one_line(result, line)
    assert result.returncode == 2


def test_without_its_libraries_the_command_says_what_to_install(tmp_path: Path) -> None:
    code = "import sys; sys.modules['click'] = None; import zmqraft.cli; sys.exit(zmqraft.cli.main(['--version']))"
    package = str(Path(zmqraft.__file__).parents[1])
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, env={"PYTHONPATH": package}, check=False, cwd=tmp_path
    )
    assert_fails_in_one_line(result, "pip install 'zmqraft[cli]'")
    assert result.returncode == 2


def test_the_configuration_file_of_the_working_directory_is_used(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="no configuration file: name one with -c"):
        find_config_file(tmp_path)
    (tmp_path / "zmqraft.hjson").touch()
    assert find_config_file(tmp_path) == tmp_path / "zmqraft.hjson"
    (tmp_path / "zmqraft.toml").touch()
    with pytest.raises(ConfigurationError, match="several configuration files"):
        find_config_file(tmp_path)
