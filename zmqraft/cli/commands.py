"""The root command group, and the mapping from exceptions to error messages and exit statuses."""

from __future__ import annotations

import contextvars
import difflib
import importlib
import sys
import traceback
from collections.abc import Sequence

import click

from zmqraft.cli.output import IS_LOG_JSON, Output, describe_version, discard_output, print_error
from zmqraft.errors import ConfigurationError, ZmqRaftError

_STATUS_FAILED = 1
_STATUS_USAGE = 2
#: Shell exit status of a process killed by SIGINT.
_STATUS_INTERRUPTED = 130
#: Shell exit status of a process killed by SIGPIPE.
_STATUS_BROKEN_PIPE = 141

#: The commands with their summaries. These repeat the docstrings, so that ``--help`` need not import every command.
_SECTIONS = {
    "Run a cluster": {
        "demo": "Try a local three-peer cluster with a leader failure.",
        "init": "Create the configuration and keys of a new cluster.",
        "run": "Run a peer until it receives SIGTERM, SIGINT or SIGHUP.",
        "bootstrap": "Start a new cluster without waiting for all peers.",
    },
    "Monitor": {
        "status": "Show the role and log indexes of every peer.",
        "doctor": "Diagnose problems and suggest fixes.",
        "scrub": "Verify the files of running members and read replicas.",
        "alarm": "Clear or confirm the alarm about diverged replicas.",
    },
    "Read and write": {
        "state": "Print the data of the replicated objects.",
        "history": "Print who changed the replicated objects, and when.",
        "kv": "Run and use a replicated key-value store.",
        "log": "Append to and read the replicated log.",
        "console": "Run commands in an interactive shell.",
    },
    "Administer": {
        "check": "Check that new code fits the stored data.",
        "member": "List and change the members, or transfer leadership.",
        "keys": "Manage keys for encryption and access control.",
        "locks": "Inspect and break distributed locks.",
        "jobs": "List, retry and cancel the jobs of job queues.",
        "timers": "List, retry and cancel the timers of replicated objects.",
        "snapshot": "Force a snapshot on one running member or read replica.",
        "backup": "Back up a running cluster to FILE.",
        "restore": "Create a new cluster from a backup.",
        "data": "Inspect and repair the data directory of a peer.",
    },
}
#: Raised by click 8.2 and later for a group without a subcommand. Older versions print the help themselves. For
#: those, this is an empty tuple, which `isinstance` never matches.
_NO_SUBCOMMAND = getattr(click.exceptions, "NoArgsIsHelpError", ())


class _LazyGroup(click.Group):
    """Imports each command's module on first use, so that client commands start fast."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [name for names in _SECTIONS.values() for name in names]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        names = self.list_commands(ctx)
        if cmd_name in names:
            return _load(cmd_name)
        if ctx.resilient_parsing:
            return None  # During shell completion, an unknown command is not an error.
        if similar := difflib.get_close_matches(cmd_name, names, n=1, cutoff=0.75):
            ctx.fail(f"No such command {cmd_name!r}. Did you mean {similar[0]!r}?")
        return None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.list_commands(ctx)))
        for title, summaries in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in summaries.items()])


def preload(name: str) -> None:
    """Import a command, if one has this name."""
    if any(name in names for names in _SECTIONS.values()):
        _load(name)


def _load(name: str) -> click.Command:
    """Import a command. Each one is defined in the module of the same name."""
    module = importlib.import_module(f"zmqraft.cli.{name}")
    command: click.Command = getattr(module, name)
    return command


@click.command(
    cls=_LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Run 'zmqraft COMMAND --help' for details.",
)
@click.version_option(describe_version(), message="%(version)s")
def zmqraft_group() -> None:
    """Run, monitor and administer Raft clusters."""


def run_command(arguments: Sequence[str] | None) -> int:
    """Run a command and return its exit status. Errors are printed as one line on standard error."""
    # What a command sets, such as its log format, must not apply to the console's next command.
    context = contextvars.copy_context()
    try:
        return context.run(_run_command, arguments)
    except Exception:
        if not context.get(IS_LOG_JSON):
            raise
        context.run(print_error, traceback.format_exc().rstrip())
        return _STATUS_FAILED


def _run_command(arguments: Sequence[str] | None) -> int:
    stdout = sys.stdout
    try:
        status = zmqraft_group.main(
            arguments,
            prog_name="zmqraft",
            standalone_mode=False,
            # click would expand variables and wildcards in keys and values, even in quoted ones.
            windows_expand_args=False,
            # ``zmqraft console`` gets this function as ``ctx.obj``, and calls it for each line of input.
            obj=run_command,
        )
        if sys.stdout is not None:
            Output().flush()
        return status if isinstance(status, int) else 0
    except click.Abort:
        return _STATUS_INTERRUPTED
    except (BrokenPipeError, SystemExit) as error:
        # On a broken pipe, click replaces sys.stdout with a wrapper that hides further errors, and raises
        # SystemExit. So if sys.stdout is unchanged, the exit has another cause, and must propagate.
        if isinstance(error, SystemExit) and sys.stdout is stdout:
            raise
        discard_output()
        return _STATUS_BROKEN_PIPE
    except click.UsageError as error:
        if isinstance(error, _NO_SUBCOMMAND):
            error.show()
            return _STATUS_USAGE
        command = error.ctx.command_path if error.ctx is not None else "zmqraft"
        return _fail(f"{error.format_message()} (see {command} --help)", _STATUS_USAGE, command)
    except click.ClickException as error:
        return _fail(error.format_message(), error.exit_code)
    except (ZmqRaftError, OSError) as error:
        status = _STATUS_USAGE if isinstance(error, ConfigurationError) else _STATUS_FAILED
        return _fail(str(error) or type(error).__name__, status)


def _fail(message: str, status: int, command: str = "zmqraft") -> int:
    one_line = " ".join(message.split())
    print_error(f"{command}: {one_line}")
    return status
