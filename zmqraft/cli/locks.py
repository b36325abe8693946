"""``zmqraft locks``: inspect and break distributed locks."""

from __future__ import annotations

import click

from zmqraft.cli.options import ClusterAddress, OrderedGroup, cluster_options, json_option
from zmqraft.cli.output import Output
from zmqraft.replicated import Client, LockRequest
from zmqraft.replicated.store.locks import check_text

_COLUMNS = ("name", "state", "token", "label", "key", "ttl", "since")


def _check_name(ctx: click.Context, param: click.Parameter, name: str | None) -> str | None:
    try:
        if name is not None:
            check_text("name", name)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return name


@click.group(cls=OrderedGroup)
def locks() -> None:
    """Inspect and break distributed locks."""


@locks.command("list")
@json_option
@click.argument("name", required=False, callback=_check_name)
@cluster_options
def list_locks(cluster: ClusterAddress, name: str | None, as_json: bool) -> None:
    """List the holders and waiters of all locks, or of NAME.

    Waiters are listed in the order in which they will get the lock.
    """
    with Client(cluster.urls, timeout=cluster.timeout, **cluster.client_options) as client:
        rows = []
        for lock in client.locks(name).values():
            rows += [_row(request) for request in (lock.holder, *lock.waiters)]
    output = Output()
    if as_json:
        for row in rows:
            output.json(dict(zip(_COLUMNS, row, strict=True)))
    elif rows:
        headers = [column.upper() for column in _COLUMNS]
        output.table(headers, [_cells(row) for row in rows])


@locks.command("break")
@click.option("--force", is_flag=True, help="Pass the lock on now. Unsafe if the holder is still running.")
@click.argument("name", callback=_check_name)
@cluster_options
def break_lock(cluster: ClusterAddress, name: str, force: bool) -> None:
    """Take the lock NAME away from its holder.

    The holder's renewals are refused. The next waiter gets the lock once the holder has released it, or its lease has
    expired. Requires the admin role. Exits with 1 if the lock is free.

    With --force, a holder that is still running overlaps with the next one, and only fencing tokens protect your
    resources. Waiters with the holder's key lose their place in the queue.
    """
    with Client(cluster.urls, timeout=cluster.timeout, **cluster.client_options) as client:
        holder = client.break_lock(name, force=force)
        if holder is None:
            raise click.ClickException(f"the lock {name!r} is not held")
    outcome = "the holder may still be running" if force else f"it expires within {holder.ttl:g} s"
    Output().line(f"broke the lock of {holder.label} (token {holder.token}); {outcome}")


def _cells(row: tuple[str | float, ...]) -> list[str]:
    return [str(value) or "-" for value in row]


def _row(request: LockRequest) -> tuple[str | float, ...]:
    """Return the values of `_COLUMNS` for the holder of a lock, or for a waiter."""
    if request.is_broken:
        state = "broken"
    elif request.is_held:
        state = "held"
    else:
        state = "waiting"
    since = request.since.isoformat(timespec="seconds")
    return request.name, state, request.token, request.label, request.key_name, request.ttl, since
