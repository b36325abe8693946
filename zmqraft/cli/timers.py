"""``zmqraft timers``: list, retry and cancel the timers of replicated objects."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import click

from zmqraft.backup.excerpt import Excerpt
from zmqraft.cli.history_source import backup_option, open_state
from zmqraft.cli.options import CONCURRENT_CALLS, ClusterAddress, OrderedGroup, cluster_options, json_option
from zmqraft.cli.output import Output, to_json
from zmqraft.cli.state import render_time, render_value
from zmqraft.replicated import Client
from zmqraft.replicated.client import reset_time
from zmqraft.replicated.store.locks import LOCKS, Locks
from zmqraft.replicated.store.objects import ClassCommand
from zmqraft.replicated.store.records import Store, within
from zmqraft.replicated.store.timers import FAILED, PROBLEMS, TIMERS, TimerRecord, list_timers, record_keys

_ids_argument = click.argument("timer_ids", metavar="ID...", type=click.IntRange(min=1), nargs=-1, required=True)


class _ListedTimer(NamedTuple):
    id: int
    state: str
    record: TimerRecord


@click.group(cls=OrderedGroup)
def timers() -> None:
    """List, retry and cancel the timers of replicated objects."""


@timers.command("list")
@json_option
@click.option(
    "--state", "states", type=click.Choice(["scheduled", *PROBLEMS]), multiple=True, help="Only timers in this state."
)
@backup_option
@cluster_options
def list_command(cluster: ClusterAddress, states: Sequence[str], backup: str | None, as_json: bool) -> None:
    """List the timers, in the order of their due times.

    Prints the id, the state, the due time or lease, the command with its arguments, and the last error. A timer is
    "scheduled" until its first attempt, "retrying" after its command has raised an exception, and "failed" once it is
    no longer retried. It is "waiting" if the code of the leader cannot run it, or if it needs disk space or quota.
    Requires the reader role.

    A retrying timer is retried for about three minutes. For a failed timer, fix the cause, check that the call still
    makes sense for the current data, and run 'zmqraft timers retry'. If the call is no longer needed, run
    'zmqraft timers cancel'. Until then, the timer is kept, and counts toward the quota.

    A waiting timer is kept without a time limit. Free space, deploy code that can run the timer, or cancel it.
    The timer of a JobQueue or KeyValue cannot be cancelled.

    A scheduled timer that is overdue probably belongs to an object that waits for an upgrade.
    """
    with open_state(cluster, backup, partial(_load, states=states)) as store:
        selected = [each for each in _timers_of(store) if not states or each.state in states]
        selected.sort(key=_due_order)
        output = Output()
        for each in selected:
            fields = _fields(each.id, each.state, each.record)
            if as_json:
                output.json(fields)
            else:
                output.line(_describe(fields))


@timers.command()
@_ids_argument
@cluster_options
def retry(cluster: ClusterAddress, timer_ids: Sequence[int]) -> None:
    """Run failed, retrying or waiting timers again now.

    The command runs on the current data. If it raises an exception again, it is retried for about three minutes.
    Requires the admin role. Exits with 1 if there is no such timer.
    """
    # The built-in `Locks` object also hosts the admin commands for the application's timers.
    _apply(cluster, Locks.retry_timer, timer_ids, verb="rescheduled", noun="failed, retrying or waiting timer")


@timers.command()
@_ids_argument
@cluster_options
def cancel(cluster: ClusterAddress, timer_ids: Sequence[int]) -> None:
    """Discard timers, so that their commands never run.

    Requires the admin role. Exits with 1 if there is no such timer.
    """
    _apply(cluster, Locks.cancel_timer, timer_ids, verb="cancelled", noun="timer")


@timers.command("reset-time")
@click.confirmation_option("-y", "--yes", prompt="Commands will see self.now go backward. Set the cluster time back?")
@cluster_options
def reset_time_command(cluster: ClusterAddress) -> None:
    """Set the cluster time back after wrong clocks advanced it.

    Correct the clocks first: nothing is changed unless a majority of the members and this host agree on the time.
    Requires the admin role.

    Pending timers, idempotency keys and the expiring keys of a KeyValue keep their remaining time. So if a timer was
    set before the clocks jumped a day ahead, it still fires a day early. Locks and leases are not affected.

    Timestamps that commands have stored stay wrong, and so do those in the history. So select a restore point by
    revision instead of by time.

    Timers that have fired early are not undone. 'zmqraft history' shows what they changed, if the history reaches back
    that far.
    """
    with Client(cluster.urls, timeout=cluster.timeout, **cluster.client_options) as client:
        reset_time(client)
    Output().line("the cluster time matches the clocks again")


def _apply(
    cluster: ClusterAddress, command: ClassCommand[[int], bool], timer_ids: Sequence[int], verb: str, noun: str
) -> None:
    """Run a command for each timer. ``verb`` reports a success, and ``noun`` names what a failed call did not find."""
    unknown = []
    output = Output()
    client = Client(cluster.urls, timeout=cluster.timeout, **cluster.client_options)
    with client, ThreadPoolExecutor(CONCURRENT_CALLS) as pool:
        locks = client.options(object=LOCKS)
        for start in range(0, len(timer_ids), CONCURRENT_CALLS):
            batch = timer_ids[start : start + CONCURRENT_CALLS]
            calls = [pool.submit(locks.apply, command, timer_id) for timer_id in batch]
            for timer_id, call in zip(batch, calls, strict=True):
                if call.exception() is not None:
                    continue
                if call.result():
                    output.line(f"{verb} timer {timer_id}")
                else:
                    unknown.append(str(timer_id))
            # Raise an error only now, so that the output names every timer that has changed.
            for call in calls:
                call.result()
    if unknown:
        raise click.ClickException(f"no {noun} has the id {', '.join(unknown)}; see zmqraft timers list")


def _due_order(timer: _ListedTimer) -> tuple[float, int]:
    """Return the sort key of a timer. The timers of leases have no due time, and come last."""
    due_us = timer.record.due_us
    return (math.inf if due_us is None else due_us), timer.id


def _load(excerpt: Excerpt, states: Sequence[str]) -> None:
    """Load the timers that may be in one of the states, or all timers if there are no states."""
    if not states or "failed" in states:
        excerpt.load([FAILED])
    if not states or "scheduled" in states:
        excerpt.load([TIMERS])
    else:
        indexes = [PROBLEMS[state] for state in states if state != "failed"]
        excerpt.load(indexes)
        excerpt.load_keys(TIMERS, {key for name in indexes for key in record_keys(excerpt.store.space(name))})


def _timers_of(store: Store) -> Iterator[_ListedTimer]:
    for timer_id, timer in list_timers(store.spaces, TIMERS):
        if within(timer.name, LOCKS):
            continue  # The timers of locks are internal to the library.
        if timer.is_waiting:
            state = "waiting"
        elif timer.attempts:
            state = "retrying"
        else:
            state = "scheduled"
        yield _ListedTimer(timer_id, state, timer)
    for timer_id, timer in list_timers(store.spaces, FAILED):
        yield _ListedTimer(timer_id, "failed", timer)


def _fields(timer_id: int, state: str, timer: TimerRecord) -> dict[str, Any]:
    return {
        # The id is a string, because a number could exceed the precision of jq and JavaScript.
        "id": str(timer_id),
        "state": state,
        "due": None if timer.due_us is None else render_time(timer.due_us),
        "lease": timer.lease,
        "command": timer.name,
        "arguments": render_value(timer.arguments),
        "attempts": timer.attempts,
        "error": timer.error or None,
    }


def _describe(fields: dict[str, Any]) -> str:
    due = fields["due"] or f"lease {fields['lease']}"
    call = f"{fields['command']} {to_json(fields['arguments'])}"
    line = f"{fields['id']}  {fields['state']:9}  {due:24}  {call}  {fields['error'] or ''}".rstrip()
    return line.replace("\n", "\\n")
