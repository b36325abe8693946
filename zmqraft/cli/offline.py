"""``zmqraft compact``, ``recover`` and ``skip``: change the data of a peer that is not running."""

from __future__ import annotations

import sys

import click

from zmqraft.cli.options import data_path, json_option, peer_options
from zmqraft.cli.output import Output, configure_logging, remark
from zmqraft.cli.peer_lists import describe_peers, parse_peers
from zmqraft.errors import ConfigurationError, RequestError
from zmqraft.server.config.settings import DataSettings, Settings
from zmqraft.server.runtime.offline import (
    RecoveryPlan,
    compact_offline,
    load_state_machine,
    recover_offline,
    skip_entries,
)
from zmqraft.server.runtime.skipped_entries import describe_entry


@click.command()
@peer_options
@click.option(
    "-s",
    "--state-machine",
    metavar="MODULE:CLASS",
    help="The class of the state machine, also as FILE.py:CLASS [default: data.compact.state.path]. "
    "data.compact.state.options are its keyword arguments.",
)
@click.option(
    "--index",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="The last entry to compact, at most the commit index that zmqraft info shows.",
)
@click.option("--force", is_flag=True, help="Also compact entries whose request ids are still remembered.")
@click.option("--prune", is_flag=True, help="Delete the index files that are no longer needed.")
def compact(settings: Settings, state_machine: str | None, index: int | None, force: bool, prune: bool) -> None:
    """Compact the log of the stopped peer ID.

    This restores the state machine from the last snapshot, applies the entries after it, and writes a new snapshot that
    replaces them. Then it prints the index files that are no longer needed, one per line. Only --prune deletes them.
    """
    state = settings.data.compact.state
    name = state_machine or state.path
    if name is None:
        raise ConfigurationError("no state machine: use --state-machine, or set data.compact.state.path")
    result = compact_offline(
        settings, lambda: load_state_machine(name, state.options), index=index, force=force, prune=prune
    )
    output = Output()
    for file in result.removable_files:
        output.line(file)
    what = "wrote a snapshot" if result.is_new else "nothing to compact: there is a snapshot"
    remark(f"{what} up to index {result.index}, term {result.term}, {result.size} bytes")
    if result.removable_files:
        what = "deleted index files" if prune else "index files that --prune would delete"
        remark(f"{what}: {len(result.removable_files)}")


@click.command()
@peer_options
@click.option(
    "--peers",
    multiple=True,
    metavar="PEERS",
    help="The new members, which must have their data: tcp://host:port/id, separated by commas [default: only ID].",
)
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option("the result")
def recover(settings: Settings, peers: tuple[str, ...], yes: bool, as_json: bool) -> None:
    """Make the stopped peer ID the only member of its cluster.

    This is the last resort, if a majority of the members is lost for good. If one of them can still come back, wait for
    it. Entries that only the lost peers had are gone, even if they were acknowledged. If several peers are left, choose
    the one with the highest last term in its log. If these are equal, choose the longest log. Never start the other
    peers with their old data again. Once this peer runs, it adds the listed peers that start with empty directories.

    This also repairs a snapshot that refuses all request ids because it was taken while the clocks were ahead.

    This copies every file before changing it, and prints the paths of the copies.
    """
    recovery = recover_offline(settings, parse_peers(peers) if peers else None, lambda plan: _agrees(plan, yes))
    if recovery is None:
        raise RequestError("nothing was changed, because the change was not confirmed; to skip the question, use --yes")
    output = Output()
    if as_json:
        copies = [{"path": path, "copy": copy} for path, copy in recovery.copies]
        output.json({"index": recovery.index, "term": recovery.term, "changed": recovery.is_new, "copies": copies})
    else:
        for _, copy in recovery.copies:
            output.line(copy)
    if recovery.is_new:
        remark(
            f"entry {recovery.index} of term {recovery.term} has the new members. Start them with their data, and "
            "all other peers without. Those in the configuration file join again, unless they were ever removed"
        )
    else:
        remark("nothing to change: these are already the members")


def _agrees(plan: RecoveryPlan, yes: bool) -> bool:
    """Say what may be lost, and ask whether to go on."""
    click.echo(_warning(plan), err=True)
    if yes:
        return True
    if sys.stdin is None:
        return False
    try:
        return click.confirm("Change the members?", err=True)
    except click.Abort:
        click.echo("", err=True)
        return False


def _warning(plan: RecoveryPlan) -> str:
    old, before = plan.before.old, describe_peers(plan.before.peers)
    lines = [
        "This is a last resort. Use it only if a majority of the cluster is lost for good.",
        f"The members are {before}."
        if old is None
        else f"The members are changing from {describe_peers(old)} to {before}.",
        f"The log of peer {plan.peer_id!r} ends with entry {plan.last_index} of term {plan.last_term}.",
        " - Entries that only the other peers had are lost, even if they were acknowledged.",
        f" - {f'Entries above {plan.committed}' if plan.committed else 'Some entries'} may never have been committed. "
        "From now on, they count as committed."
        if plan.committed < plan.last_index
        else " - All entries in this log are known to be committed.",
        " - Old members that are not among the new ones must never run again with their old data.",
    ]
    if plan.peer_id not in plan.before:
        lines.append(f" - {plan.peer_id!r} is not a member, so its log may be far behind.")
    if plan.future_snapshots:
        lines.append(
            " - The snapshot refuses request ids up to a time in the future. That limit is reset to the present, so "
            "check this machine's clock. Old updates with later ids could be applied twice if they are retried."
        )
    lines.append("The new members:")
    return "\n".join([*lines, *(f"   {peer_id}  {url}" for peer_id, url in plan.after.peers)])


@click.command()
@data_path
@click.argument("indexes", metavar="INDEX...", nargs=-1, required=True, type=click.IntRange(min=1))
def skip(path: str, indexes: tuple[int, ...]) -> None:
    """Let the state machine of a stopped peer skip entries.

    PATH is the peer's data directory. Use this if a cluster cannot run because its state machine raises an exception on
    an entry. The peers log the index of that entry. Stop all peers, run this for the data directory of each, and start
    them again. If one peer does not skip the entry, its state will differ from that of the others. The same applies to
    a peer that is added later and gets the entry from the log instead of a snapshot.

    The state machine starts from the last snapshot and gets an empty entry instead. The entry itself stays in the log,
    where clients still see it. To undo this before the peers are started, delete skipped.json in PATH.
    """
    configure_logging()
    for entry in skip_entries(DataSettings(path), indexes):
        remark(f"{path}: the state machine will skip {describe_entry(entry)}")
