"""zmq-raft for Node.js."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import click

from bench.harness.options import DIRECTORY
from bench.harness.processes import BenchError, run
from bench.harness.toolchain import missing_tools
from bench.systems.zmqraft import ZmqRaft

_EXECUTABLE = "node_modules/.bin/zmq-raft"
_INSTALL_TIMEOUT_S = 600.0
#: zmq-raft depends on a version of zeromq that does not build on Node 20. Its CLI also needs ``debug``, which is
#: missing from its dependencies.
_PACKAGE = {"private": True, "dependencies": {"zmq-raft": "0.5.0", "debug": "^4"}, "overrides": {"zeromq": "5.3.1"}}


class NodeZmqRaft(ZmqRaft):
    """zmq-raft, installed in ``prefix`` by `install_zmq_raft`. It takes the same config file and clients as zmqraft."""

    name = "zmq-raft (Node)"

    def __init__(self, prefix: Path | None, **settings: object) -> None:
        super().__init__(**settings)
        self.command = () if prefix is None else (prefix.resolve() / _EXECUTABLE,)

    def missing_dependency(self) -> str | None:
        if self.command and shutil.which(str(self.command[0])) and shutil.which("node"):
            return None
        return "needs node, and --zmq-raft DIRECTORY (see: python -m bench install-zmq-raft)"


@click.command()
@click.argument("directory", type=DIRECTORY)
def install_zmq_raft(directory: Path) -> None:
    """Install zmq-raft from npm, for --zmq-raft DIRECTORY.

    Requires node, npm, pkg-config, a C++ compiler and libzmq's headers.
    """
    for tool in ("node", "npm", "pkg-config"):
        if shutil.which(tool) is None:
            raise BenchError(f"zmq-raft requires {tool}, which is not installed")
    if missing := missing_tools():
        raise BenchError(missing)
    directory = directory.resolve()
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "package.json").write_text(json.dumps(_PACKAGE, indent=2) + "\n")
    install = ["npm", "install", "--no-audit", "--no-fund", "--prefix", directory]
    run(install, directory / "install.log", _INSTALL_TIMEOUT_S, npm_config_zmq_external="true")
    run([directory / _EXECUTABLE, "--help"], directory / "check.log", _INSTALL_TIMEOUT_S)
    print(directory / _EXECUTABLE)
