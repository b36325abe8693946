"""Finds the commands and turns exceptions into error messages and exit statuses.

Each command's module is imported only when the command runs, so a peer does not load the modules of the clients.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence

import click

from zmqraft.cli import STATUS_INTERRUPTED, STATUS_USAGE
from zmqraft.cli.output import Output, OutputClosed, describe_version
from zmqraft.errors import ConfigurationError, ZmqRaftError

STATUS_FAILED = 1
#: The status that a shell reports for a process killed by SIGPIPE.
STATUS_OUTPUT_CLOSED = 141

#: The module of each command.
_COMMANDS = {
    "run": "run",
    "update": "update",
    "read": "read",
    "subscribe": "read",
    "info": "members",
    "top": "top",
    "doctor": "doctor",
    "config": "members",
    "inspect": "files",
    "list": "files",
    "dump": "dump",
    "verify": "files",
    "compact": "offline",
    "recover": "offline",
    "skip": "offline",
    "init": "keys",
    "bootstrap": "bootstrap",
    "keys": "keys",
    "demo": "demo",
    "kv": "kv",
    "console": "console",
}


class _LazyGroup(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return None
        module = importlib.import_module(f"zmqraft.cli.{_COMMANDS[cmd_name]}")
        command: click.Command = getattr(module, "list_files" if cmd_name == "list" else cmd_name)
        return command


@click.command(
    cls=_LazyGroup,
    no_args_is_help=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(describe_version(), message="%(version)s")
def zmqraft_group() -> None:
    """Run a peer of a Raft cluster, send updates to a cluster, read its log, or inspect a peer's files."""


def run_command(arguments: Sequence[str] | None) -> int:
    """Run the command and return its exit status. Print an error as one line on standard error."""
    stdout = sys.stdout
    try:
        status = zmqraft_group.main(arguments, prog_name="zmqraft", standalone_mode=False)
        if sys.stdout is not None:
            Output().flush()
        return status if isinstance(status, int) else 0
    except click.Abort:
        return STATUS_INTERRUPTED
    except (OutputClosed, BrokenPipeError):
        _discard_output()
        return STATUS_OUTPUT_CLOSED
    except SystemExit:
        # On a broken pipe, click replaces sys.stdout with a wrapper that hides further errors, and exits by itself.
        if sys.stdout is stdout:
            raise
        _discard_output()
        return STATUS_OUTPUT_CLOSED
    except click.UsageError as error:
        command = error.ctx.command_path if error.ctx is not None else "zmqraft"
        return _fail(f"{error.format_message()} (see {command} --help)", STATUS_USAGE, command)
    except click.ClickException as error:
        return _fail(error.format_message(), error.exit_code)
    except (ZmqRaftError, OSError) as error:
        status = STATUS_USAGE if isinstance(error, ConfigurationError) else STATUS_FAILED
        return _fail(str(error) or type(error).__name__, status)


def _fail(message: str, status: int, command: str = "zmqraft") -> int:
    # Without a standard error, print would write to standard output instead.
    click.echo(f"{command}: {' '.join(message.split())}", err=True)
    return status


def _discard_output() -> None:
    """Redirect standard output to /dev/null after its reader has gone. Otherwise flushing the buffer at exit would fail
    again."""
    if sys.stdout is None:
        return
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)
