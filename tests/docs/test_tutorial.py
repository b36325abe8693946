"""The commands of docs/tutorial.md print what it shows, except for ports and for values that differ between runs.

This is also the end-to-end test of undoing a command with ``zmqraft history``, ``backup`` and ``restore``.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, replace_ports
from support.docs.markdown import blocks_of, code_of
from support.process import Process

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/tickets"
PAGE = (ROOT / "docs/tutorial.md").read_text(encoding="utf-8")
#: Ticket codes, times, revisions, sizes, paths, and the results of elections.
VARIABLE = re.compile(
    r"[0-9a-f-]{36}|^\d+  \S+Z|revision \d+|\d+ bytes|\S+(?=/tickets/)|Leader: \w"
    r"|(leader|follower)( +\d+){5} +[\d.]+ (Ki)?B",
    re.MULTILINE,
)


def steps(text: str) -> Iterator[tuple[str, str]]:
    """Yield each command with its output. An ``sh`` block is one command that prints nothing."""
    for language, block, _ in blocks_of(text):
        if language == "sh":
            # The tests already run in an environment with these packages.
            yield re.sub(r"^(python3 -m venv|pip install) .*\n", "", block, flags=re.MULTILINE), ""
        elif language == "console":
            yield from re.findall(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", block, re.MULTILINE)


def words(output: str) -> list[str]:
    return VARIABLE.sub("*", output).split()


def run(shell: Process, command: str) -> tuple[int, str]:
    """Return the exit status and the output of a command."""
    shell.send(f"{{ {command}\n}} 2>&1 </dev/null; echo exit status $?")
    lines = []
    while "exit status" not in (line := shell.readline(3 * WAIT_TIMEOUT_S)):
        lines.append(line)
    last, _, status = line.rpartition("exit status")
    # Readers do not run the tutorial as root, but CI may.
    return int(status), "\n".join(line for line in [*lines, last] if "the data belongs to root" not in line)


def check(shell: Process, command: str, expected: str) -> None:
    # These report the health of the moment, which on a busy machine includes a slow disk or an election.
    is_polled = command in ("zmqraft status", "zmqraft doctor")
    if command == "zmqraft doctor":
        expected = expected.removesuffix(" No problems found.\n")
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    status, output = run(shell, command)
    if not is_polled:
        assert (status, words(output)) == (0, words(expected)), f"{command}\n{output}"
        return
    while any(" ".join(words(line)) not in " ".join(words(output)) for line in expected.splitlines()):
        assert time.monotonic() < deadline, f"{command}\n{output}"
        _, output = run(shell, command)


def has_address(host: str) -> bool:
    try:
        socket.create_server((host, 0)).close()
    except OSError:
        return False
    return True


@pytest.mark.skipif(not (shutil.which("curl") and has_address("127.0.0.3")), reason="needs curl and 127.0.0.3")
def test_commands_print_what_is_shown(tmp_path: Path) -> None:
    ports: dict[int, int] = {}

    def adapt(text: str) -> str:
        """Use free ports, and a timeout that an overloaded machine can meet."""
        text = re.sub(
            r"((?:Peer\.local|Peer\.from_env|Client\.from_config)\(.*?)\)", rf"\1, timeout={WAIT_TIMEOUT_S})", text
        )
        return replace_ports(text, ports)

    example = shutil.copytree(EXAMPLE, tmp_path / "examples/tickets")
    for file in (example / "hosts.sh", example / "app.py"):
        file.write_text(adapt(file.read_text(encoding="utf-8")), encoding="utf-8")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = {"HOME": str(tmp_path), "PATH": path, "ZMQRAFT_TIMEOUT": str(WAIT_TIMEOUT_S), "no_proxy": "*"}
    with Process("sh", cwd=tmp_path, env=env, group=True) as shell:
        for section in adapt(PAGE).split("\n## "):
            server = None
            try:
                for command, expected in steps(section):
                    if "uvicorn" in command:
                        # It occupies its terminal until the reader stops it, at the end of the section.
                        server = Process("sh", "-c", command, cwd=tmp_path / "tickets", env=env, group=True)
                        server.wait_logged(expected.splitlines()[-1])
                    else:
                        check(shell, command, expected)
            finally:
                if server:
                    server.close()
    assert "replacing the log" not in (tmp_path / "tickets/host-b/log").read_text(encoding="utf-8")


def test_excerpts_match_example() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in EXAMPLE.glob("*.py"))
    excerpts = code_of(PAGE, "python")
    parts = [part.strip() for excerpt in excerpts for part in excerpt.split("...\n")]
    assert parts
    assert [part for part in parts if part not in source] == []
