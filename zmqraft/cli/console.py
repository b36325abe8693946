"""``zmqraft console``: runs the other commands without repeating the address of the cluster.

On a terminal, it has a prompt with history and completion, which needs the extra ``console``. It can also read commands
from a pipe.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from zmqraft.cli.options import ClusterAddress, cluster_options


@click.command()
@cluster_options
@click.pass_context
def console(ctx: click.Context, cluster: ClusterAddress) -> int:
    """Run other commands for this cluster, one per line, such as info, read --from 5, or kv get KEY.

    Type help for a list, and quit or Ctrl-D to leave. Ctrl-C ends a running command. Commands can also come from a
    pipe. Then the exit status is 1 if one of them fails.
    """
    from zmqraft.cli.commands import run_command

    if sys.stdin is None:
        raise click.ClickException("standard input is closed")
    # The options of the commands have these defaults.
    os.environ["ZMQRAFT_URL"] = " ".join(cluster.urls)
    os.environ["ZMQRAFT_SECRET"] = os.fsdecode(cluster.secret)
    if cluster.keys is not None:
        os.environ["ZMQRAFT_KEYS"] = cluster.keys
    os.environ["ZMQRAFT_TIMEOUT"] = str(cluster.timeout)
    group, is_terminal, has_failed = ctx.find_root().command, sys.stdin.isatty(), False
    names = group.list_commands(ctx) if isinstance(group, click.Group) else []
    for line in prompted_lines(names) if is_terminal else sys.stdin:
        try:
            words = shlex.split(line, comments=True)
            if words == ["quit"]:
                break
            has_failed |= bool(words) and run_command(["--help"] if words == ["help"] else words) != 0
        except ValueError as error:  # a quote is missing
            click.echo(f"zmqraft: {error}", err=True)
            has_failed = True
        except KeyboardInterrupt:
            continue
    return int(has_failed and not is_terminal)


def prompted_lines(names: Sequence[str], **settings: Any) -> Iterator[str]:
    """Yield the lines that the user types, until Ctrl-D. ``names`` are completed. ``settings`` go to PromptSession."""
    try:
        from prompt_toolkit import PromptSession
        from prompt_toolkit.completion import WordCompleter
        from prompt_toolkit.history import FileHistory
    except ModuleNotFoundError:
        raise click.ClickException(
            "the prompt needs another library; install it with: pip install 'zmqraft[console]'"
        ) from None
    directory = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "zmqraft"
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
