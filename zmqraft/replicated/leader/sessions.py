"""The records that make a call take effect at most once: client sessions and idempotency keys.

A session (Raft thesis, §6.3) has one batch of calls in flight, and its record holds the results of the latest batch. A
retry gets those results. A batch of an unknown session is never run, because it may be the retry of an expired one.

Both kinds of records start with the cluster time of their last write.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Any, Final, TypeAlias

import msgpack

from zmqraft.errors import DecodeError, IdempotencyKeyError
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated.messages import KEY_SIZE, returned, split_returned
from zmqraft.replicated.store.codec import DIGEST_SIZE, defaults_for
from zmqraft.replicated.store.kernel import pack_tuple, read_record
from zmqraft.replicated.store.records import EMPTY, Space, WriteSet
from zmqraft.replicated.store.schema import CLI_VERSION, NO_SCHEMA, decode_code, read_schema
from zmqraft.server.config.settings import ObjectLimits

#: `Session` by id.
SESSIONS: Final = "#sessions"
#: By the hash of an idempotency key, oldest first: the `Codec.fingerprint` of the call, the version of the data, and
#: the result.
KEYS: Final = "#idempotency"

_TIME_SIZE: Final = 8
#: The quota for the results in all sessions, in bytes.
_SESSIONS_SIZE_MAX: Final = 64 * 1024 * 1024
#: When sessions exceed a quota, they are evicted down to this fraction of it.
_EVICTION_TARGET: Final = 0.9

#: The public key of the caller or "" without keys, and the number and the results of the latest batch.
Session: TypeAlias = tuple[str, int, tuple[bytes, ...] | None]


def _written_us(record: bytes | None) -> int:
    return int.from_bytes((record or b"")[:_TIME_SIZE])


def read_session(spaces: Mapping[str, Space], session_id: bytes) -> Any:
    """Return the fields of a `Session`. If it has expired, its owner is None."""
    record = read_record(spaces.get(SESSIONS, EMPTY), session_id)
    if record is None:
        return None, 0, None
    return msgpack.unpackb(record[_TIME_SIZE:])


def write_session(writes: WriteSet, session_id: bytes, session: Session, now_us: int, limits: ObjectLimits) -> None:
    """Store a session, and evict others if the sessions exceed a quota."""
    writes.put(SESSIONS, session_id, now_us.to_bytes(_TIME_SIZE) + pack_tuple(session))
    stored = writes.spaces[SESSIONS]
    if stored.length > limits.session_count or stored.size > _SESSIONS_SIZE_MAX:
        for _, key in sorted((_written_us(record), key) for key, record in writes.space(SESSIONS).items()):
            if key != session_id and _usage(writes.space(SESSIONS), limits) > _EVICTION_TARGET:
                writes.put(SESSIONS, key, None)


def _usage(sessions: Space, limits: ObjectLimits) -> float:
    return max(sessions.length / limits.session_count, sessions.size / _SESSIONS_SIZE_MAX)


def expire(writes: WriteSet, now_us: int, limits: ObjectLimits, count_max: int) -> bool:
    """Delete up to ``count_max`` expired idempotency keys, and then the idle sessions. Return whether it is done."""
    keys = writes.space(KEYS)
    for key in keys.keys():  # noqa: SIM118
        if _written_us(keys.get(key)) + limits.idempotency_ttl * 1e6 > now_us:
            break
        if len(writes.writes) >= count_max:
            return False
        writes.put(KEYS, key, None)
    cutoff_us = now_us - limits.session_ttl * 1e6
    idle = (key for key, record in writes.space(SESSIONS).items() if _written_us(record) <= cutoff_us)
    for key in islice(idle, count_max):
        writes.put(SESSIONS, key, None)
    return True


def shift(writes: WriteSet, name: str, step_us: int) -> None:
    """Preserve the age of each record of a space when the cluster time is set back. They must start with a time."""
    for key, record in writes.space(name).items():
        writes.put(name, key, max(_written_us(record) - step_us, 0).to_bytes(_TIME_SIZE) + record[_TIME_SIZE:])


def scoped(key: bytes, caller: Caller) -> bytes:
    """Return an idempotency key with one bit that separates those of admins, so that no writer can use them first.

    All other callers share a namespace, because a retry that reached another worker would otherwise run again.
    """
    return bytes([key[0] & 0xFE | (caller.role is KeyRole.ADMIN)]) + key[1:]


def recall(spaces: Mapping[str, Space], key: bytes, name: str, code: bytes, limits: ObjectLimits) -> bytes | None:
    """Return the result of the first successful call with an idempotency key, or None if the call must run.

    Raises:
        IdempotencyKeyError: The key was used for another call, or the quota is exhausted.
        DecodeError: The result is from another version than the caller's ``code``.
    """
    keys = spaces.get(KEYS, EMPTY)
    if (record := keys.get(key[:KEY_SIZE])) is None:
        if keys.size >= limits.idempotency_size:
            raise IdempotencyKeyError(
                f"{name} was not run: the idempotency keys have exhausted their quota of {limits.idempotency_size} "
                "bytes; raise ObjectLimits.idempotency_size, or lower idempotency_ttl"
            )
        return None
    version, result = msgpack.unpackb(record[_TIME_SIZE + 2 * DIGEST_SIZE :])
    caller = decode_code(code)
    # The version is checked first, because an upgrade may also have changed the arguments.
    if caller.version not in (version, CLI_VERSION):
        raise _unreadable(f"it has version {version}, but the caller has version {caller.version}")
    # A fingerprint has two digests, and it is the same call if either one matches.
    sent = key[KEY_SIZE : KEY_SIZE + 2 * DIGEST_SIZE]
    stored = record[_TIME_SIZE : _TIME_SIZE + 2 * DIGEST_SIZE]
    if sent[:DIGEST_SIZE] != stored[:DIGEST_SIZE] and sent[DIGEST_SIZE:] != stored[DIGEST_SIZE:]:
        raise IdempotencyKeyError(
            f"{name} was not run: its idempotency key was already used for another command or other arguments"
        )
    data, defaults = split_returned(result)
    schema = read_schema(spaces, name.partition(".")[0]) or NO_SCHEMA
    # An upgrade replaces the recorded defaults, so those of the result's version are unknown.
    needed = defaults_for([data], schema.defaults if schema.version == version else {})
    needed |= {cls: {**needed.get(cls, {}), **fields} for cls, fields in defaults.items()}
    return returned(data, needed)


def _unreadable(reason: str) -> DecodeError:
    return DecodeError(f"the call has succeeded under this idempotency key, but its result cannot be read: {reason}")


def remember(writes: WriteSet, key: bytes, name: str, result: bytes, now_us: int) -> None:
    """Store the result of a successful call with an idempotency key."""
    if KEYS not in writes.spaces:
        writes.add((KEYS, None, True))
    schema = read_schema(writes.spaces, name.partition(".")[0]) or NO_SCHEMA
    fingerprint = key[KEY_SIZE:]
    record = now_us.to_bytes(_TIME_SIZE) + fingerprint + msgpack.packb((schema.version, result))
    writes.put(KEYS, key[:KEY_SIZE], record)
