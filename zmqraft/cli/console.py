"""``zmqraft console``: an interactive shell for the other commands. The prompt requires the ``console`` extra."""

from __future__ import annotations

import os
import shlex
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from zmqraft.cli.options import CONSOLE_NAMESPACE, ClusterAddress, cluster_options


@click.command()
@cluster_options
@click.pass_context
def console(ctx: click.Context, cluster: ClusterAddress) -> int:
    """Run commands in an interactive shell.

    Commands such as 'status' or 'kv get KEY' use the connection options given here. Type 'help' for a list, and 'quit'
    or Ctrl-D to exit. Ctrl-C interrupts the current command.

    Commands can also be piped in. The exit status is then 1 if any of them fails, and Ctrl-C skips the rest.
    """
    # `zmqraft.cli.commands.run_command` passes itself in the context.
    run_command: Callable[[Sequence[str]], int] = ctx.obj

    if sys.stdin is None:
        raise click.ClickException("standard input is closed")
    # Commands read their default options from the environment.
    os.environ["ZMQRAFT_URL"] = " ".join(cluster.urls)
    if cluster.config is not None:
        path, namespace = cluster.config
        os.environ["ZMQRAFT_CONFIG"] = path
        os.environ[CONSOLE_NAMESPACE] = namespace
    os.environ["ZMQRAFT_SECRET"] = os.fsdecode(cluster.secret)
    if cluster.keys is not None:
        os.environ["ZMQRAFT_KEYS"] = cluster.keys
    os.environ["ZMQRAFT_TIMEOUT"] = str(cluster.timeout)
    group = ctx.find_root().command
    is_terminal = sys.stdin.isatty()
    names = group.list_commands(ctx) if isinstance(group, click.Group) else []
    lines = prompted_lines(names) if is_terminal else sys.stdin
    return _run_lines(lines, run_command, is_terminal)


def _run_lines(lines: Iterable[str], run_command: Callable[[Sequence[str]], int], is_terminal: bool) -> int:
    """Run each line as a command, and return the console's exit status."""
    has_failed = False
    for line in lines:
        try:
            words = shlex.split(line, comments=True)
            if words == ["quit"]:
                break
            if words == ["help"]:
                words = ["--help"]
            status = run_command(words) if words else 0
            if status == 128 + signal.SIGINT and not is_terminal:
                return status
            if status != 0:
                has_failed = True
        except ValueError as error:  # unbalanced quotes
            click.echo(f"zmqraft: {error}", err=True)
            has_failed = True
        except KeyboardInterrupt:
            if not is_terminal:
                raise
    return 1 if has_failed and not is_terminal else 0


def prompted_lines(names: Sequence[str], **settings: Any) -> Iterator[str]:
    """Yield input lines until Ctrl-D, with completion of ``names``. ``settings`` are passed to PromptSession."""
    try:
        from prompt_toolkit import PromptSession
        from prompt_toolkit.completion import WordCompleter
        from prompt_toolkit.history import FileHistory
    except ModuleNotFoundError:
        raise click.ClickException("prompt_toolkit is not installed; run: pip install 'zmqraft[console]'") from None
    state_home = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state"
    directory = Path(state_home) / "zmqraft"
    directory.mkdir(parents=True, exist_ok=True)
    history = FileHistory(str(directory / "console_history"))
    session: PromptSession[str] = PromptSession(completer=WordCompleter([*names]), history=history, **settings)
    while True:
        try:
            yield session.prompt("zmqraft> ")
        except KeyboardInterrupt:
            continue
        except EOFError:
            return
