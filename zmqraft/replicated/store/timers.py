"""Durable timers and leases, as records in the store.

A timer is due at a cluster time, or when a lease ends. A lease expires by `Store.uptime_us`, so neither an outage nor a
step of the wall clock ends it. Indexes in key order let the leader find the next due item in O(log n).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgpack

from zmqraft.errors import LeaseLostError, shown
from zmqraft.replicated.store.records import Space, WriteSet, within

#: `TimerRecord` by timer id.
TIMERS: Final = "#timers"
#: Keys: due time and timer id.
SCHEDULE: Final = "#timers.schedule"
#: Keys: the ids of the timers whose last attempt failed.
FAILING: Final = "#timers.failing"
#: `LeaseRecord` by lease id.
LEASES: Final = "#leases"
#: Keys: expiry time and lease id. An ended lease stays here until all its timers are scheduled.
EXPIRY: Final = "#leases.expiry"
#: Keys: lease id and timer id.
BINDINGS: Final = "#leases.timers"

#: Size of a time or lease id in a key, in bytes.
_SIZE: Final = 8
_TIMER_ID_SIZE: Final = 12
#: The longest delay or lease, in seconds: about 300 years.
_DURATION_MAX: Final = 1e10
#: The delays between attempts of a failing timer, in microseconds.
_BACKOFF_MIN_US, _BACKOFF_MAX_US = 250_000, 60_000_000
_ERROR_LENGTH_MAX: Final = 500


class TimerRecord(NamedTuple):
    """A pending call."""

    name: str
    arguments: bytes
    #: The cluster time at which the call is due, or None while it waits for the end of ``lease``.
    due_us: int | None
    lease: int | None = None
    #: The number of failed attempts, and the error of the last one, with and without application data.
    attempts: int = 0
    error: str = ""
    summary: str = ""


class LeaseRecord(NamedTuple):
    """A lease that has not ended."""

    #: The public key of the holder, or "" without keys.
    owner: str
    ttl_us: int
    expires_us: int


def microseconds(name: str, seconds: float) -> int:
    """Convert a duration. Raises ValueError if it is not a reasonable number."""
    if type(seconds) not in (int, float) or not abs(seconds) <= _DURATION_MAX:
        raise ValueError(f"{name} must be a finite number of seconds, not {shown(seconds)}")
    return max(round(seconds * 1e6), 0)


def next_due_us(index: Space) -> float:
    """Return the earliest time in `SCHEDULE` or `EXPIRY`, or infinity."""
    return int.from_bytes(next(index.keys())[:_SIZE]) if index.length else math.inf


def due_ids(index: Space, now_us: int) -> Iterator[int]:
    """Iterate over the ids in `SCHEDULE` or `EXPIRY` that are due, earliest first."""
    return (int.from_bytes(key[_SIZE:]) for key, _ in index.items(None, (now_us + 1).to_bytes(_SIZE)))


# --- timers -----------------------------------------------------------------------------------------------------------


def read_timer(timers: Space, timer_id: int) -> TimerRecord | None:
    """Return a record of `TIMERS`, or None if the timer has run or was cancelled."""
    data = timers.get(timer_id.to_bytes(_TIMER_ID_SIZE)) if 0 <= timer_id < 256**_TIMER_ID_SIZE else None
    return None if data is None else TimerRecord(*msgpack.unpackb(data))


def _index_timer(writes: WriteSet, key: bytes, timer: TimerRecord, data: bytes | None) -> None:
    if timer.due_us is not None:
        writes.put(SCHEDULE, timer.due_us.to_bytes(_SIZE) + key, data)
    elif timer.lease is not None:
        writes.put(BINDINGS, timer.lease.to_bytes(_SIZE) + key, data)
    if timer.attempts:
        writes.put(FAILING, key, data)


def add_timer(writes: WriteSet, timer_id: int, timer: TimerRecord) -> None:
    """Add a timer. Raises LeaseLostError if it waits for a lease that has ended."""
    if timer.lease is not None and read_lease(writes.space(LEASES), timer.lease) is None:
        raise LeaseLostError(f"lease {shown(timer.lease)} has expired or was released")
    key = timer_id.to_bytes(_TIMER_ID_SIZE)
    writes.put(TIMERS, key, msgpack.packb(timer))
    _index_timer(writes, key, timer, b"")


def remove_timer(writes: WriteSet, timer_id: int) -> TimerRecord | None:
    """Remove a timer, and return it if it was pending."""
    if (timer := read_timer(writes.space(TIMERS), timer_id)) is not None:
        key = timer_id.to_bytes(_TIMER_ID_SIZE)
        writes.put(TIMERS, key, None)
        _index_timer(writes, key, timer, None)
    return timer


def retry_timer(writes: WriteSet, timer_id: int, now_us: int, error: str, summary: str) -> None:
    """Record a failed attempt, and schedule the next one with exponential backoff."""
    if (timer := remove_timer(writes, timer_id)) is not None:
        due_us = now_us + min(_BACKOFF_MIN_US << min(timer.attempts, 16), _BACKOFF_MAX_US)
        error, summary = error[:_ERROR_LENGTH_MAX], summary[:_ERROR_LENGTH_MAX]
        retry = timer._replace(due_us=due_us, attempts=timer.attempts + 1, error=error, summary=summary)
        add_timer(writes, timer_id, retry)


def remove_timers_of(writes: WriteSet, path: str) -> None:
    """Remove all timers of an object."""
    for key, data in writes.space(TIMERS).items():
        if within(msgpack.unpackb(data)[0], path):
            remove_timer(writes, int.from_bytes(key))


# --- leases -----------------------------------------------------------------------------------------------------------


def read_lease(leases: Space, lease_id: int) -> LeaseRecord | None:
    """Return a record of `LEASES`, or None if the lease has ended."""
    is_valid = type(lease_id) is int and 0 <= lease_id < 256**_SIZE
    data = leases.get(lease_id.to_bytes(_SIZE)) if is_valid else None
    return None if data is None else LeaseRecord(*msgpack.unpackb(data))


def is_ending(expiry: Space, lease_id: int) -> bool:
    """Return whether a lease has ended, but `expire_leases` is not done with it. Its id must not be used until then."""
    return expiry.get(bytes(_SIZE) + lease_id.to_bytes(_SIZE)) is not None


def write_lease(writes: WriteSet, lease_id: int, lease: LeaseRecord | None) -> None:
    """Grant or renew a lease, or end it if ``lease`` is None."""
    key = lease_id.to_bytes(_SIZE)
    if (old := read_lease(writes.space(LEASES), lease_id)) is not None:
        writes.put(EXPIRY, old.expires_us.to_bytes(_SIZE) + key, None)
    writes.put(LEASES, key, None if lease is None else msgpack.packb(lease))
    writes.put(EXPIRY, (0 if lease is None else lease.expires_us).to_bytes(_SIZE) + key, b"")


def expire_leases(writes: WriteSet, uptime_us: int, count_max: int) -> None:
    """End the leases that have expired, and make their timers due. Handles at most ``count_max`` of both."""
    for lease_id in due_ids(writes.space(EXPIRY), uptime_us):
        write_lease(writes, lease_id, None)
        key = lease_id.to_bytes(_SIZE)
        for binding, _ in islice(writes.space(BINDINGS).items(key, key + b"\xff" * (_TIMER_ID_SIZE + 1)), count_max):
            timer_id = int.from_bytes(binding[_SIZE:])
            if (timer := remove_timer(writes, timer_id)) is not None:
                add_timer(writes, timer_id, timer._replace(due_us=0, lease=None))
            count_max -= 1
        if not count_max:
            return
        writes.put(EXPIRY, bytes(_SIZE) + key, None)
        count_max -= 1
        if not count_max:
            return
