"""The records that make a call take effect at most once: client sessions and idempotency keys.

A session (Raft thesis, §6.3) has one batch of calls in flight, and its record holds the results of the latest batch. A
retry gets those results. A batch of an unknown session is never run: the session may have expired after an earlier
attempt of that batch has run.

An idempotency key is chosen by the application. Its record holds the result of the first successful call with that key.

Both kinds of records start with the cluster time of their last write, in microseconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Any, Final, TypeAlias

import msgpack

from zmqraft.config.settings import ObjectLimits
from zmqraft.errors import IdempotencyKeyError, QuotaExceededError, ResultDecodeError
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated.leader.quotas import USAGE_HIGH
from zmqraft.replicated.messages import DROP, KEY_SIZE, RESET_TIME, result_decode_error, returned, split_returned
from zmqraft.replicated.store.codec import DIGEST_SIZE, defaults_for
from zmqraft.replicated.store.kernel import pack_tuple, read_record
from zmqraft.replicated.store.locks import LOCKS
from zmqraft.replicated.store.records import EMPTY, Space, WriteSet, within
from zmqraft.replicated.store.schema import CLI_VERSION, NO_SCHEMA, decode_code, read_schema

#: The name of the space that maps each session id to its `Session`.
SESSIONS: Final = "#sessions"
#: The name of the space with a record for the hash of each idempotency key, oldest first. After the time, a record has
#: the `Codec.fingerprint` of the call, and then the version of the data and the result, packed with MessagePack.
KEYS: Final = "#idempotency"

_TIME_SIZE: Final = 8
#: The bit in the first byte of a hashed idempotency key that selects the namespace of admins.
_ADMIN_BIT: Final = 0x01
#: The quota for the results in all sessions, in bytes.
_SESSIONS_SIZE_MAX: Final = 64 * 1024 * 1024
#: When the sessions exceed a quota, the least recently used are evicted until the rest take this fraction of the quota.
_EVICTION_TARGET: Final = 0.9

#: ``(owner, number, results)``. The owner is the public key of the caller, or "" in a cluster without keys. The number
#: and the results are those of the latest batch.
Session: TypeAlias = tuple[str, int, tuple[bytes, ...] | None]


def _written_us(record: bytes | None) -> int:
    return int.from_bytes((record or b"")[:_TIME_SIZE])


def read_session(spaces: Mapping[str, Space], session_id: bytes) -> Any:
    """Return the fields of a `Session`. For an unknown or expired session, the owner is None."""
    record = read_record(spaces.get(SESSIONS, EMPTY), session_id)
    if record is None:
        return None, 0, None
    return msgpack.unpackb(record[_TIME_SIZE:])


def write_session(writes: WriteSet, session_id: bytes, session: Session, now_us: int, limits: ObjectLimits) -> None:
    """Store a session, and evict others if the sessions exceed a quota."""
    writes.put(SESSIONS, session_id, now_us.to_bytes(_TIME_SIZE) + pack_tuple(session))
    stored = writes.spaces[SESSIONS]
    if stored.length > limits.session_count or stored.size > _SESSIONS_SIZE_MAX:
        oldest_first = sorted((_written_us(record), key) for key, record in stored.items())
        for _, key in oldest_first:
            if key != session_id and session_usage(writes.space(SESSIONS), limits) > _EVICTION_TARGET:
                writes.put(SESSIONS, key, data=None)


def session_usage(sessions: Space, limits: ObjectLimits) -> float:
    """Return the used fraction of the fuller one of the two quotas for sessions."""
    return max(sessions.length / limits.session_count, sessions.size / _SESSIONS_SIZE_MAX)


def expire(writes: WriteSet, now_us: int, limits: ObjectLimits, count_max: int) -> bool:
    """Delete expired idempotency keys, and then idle sessions, but at most ``count_max`` of each.

    Returns:
        False if expired idempotency keys remain. The sessions were then left alone.
    """
    keys = writes.space(KEYS)
    for key in keys.keys():  # noqa: SIM118
        if _written_us(keys.get(key)) + limits.idempotency_ttl * 1e6 > now_us:
            break
        if len(writes.writes) >= count_max:
            return False
        writes.put(KEYS, key, data=None)
    cutoff_us = now_us - limits.session_ttl * 1e6
    idle = (key for key, record in writes.space(SESSIONS).items() if _written_us(record) <= cutoff_us)
    for key in islice(idle, count_max):
        writes.put(SESSIONS, key, data=None)
    return True


def has_room_for_key(spaces: Mapping[str, Space], limits: ObjectLimits) -> bool:
    """Return whether another idempotency key fits into their quota without an eviction."""
    return spaces.get(KEYS, EMPTY).size < limits.idempotency_size


def evict_keys(writes: WriteSet, name: str, now_us: int, limits: ObjectLimits, count_max: int) -> bool:
    """Delete the oldest idempotency keys until their quota has room for the call ``name``, but at most ``count_max``.

    Returns:
        Whether there is room now.

    Raises:
        QuotaExceededError: The remaining keys are younger than the guaranteed minimum.
    """
    keys = writes.space(KEYS)
    for key in islice(keys.keys(), count_max):
        if _written_us(keys.get(key)) + limits.idempotency_ttl_min * 1e6 > now_us:
            rate = keys.length * limits.idempotency_size / keys.size / limits.idempotency_ttl_min
            raise QuotaExceededError(
                f"{name} was not run, because the idempotency keys of the last {limits.idempotency_ttl_min:g} s fill "
                f"their quota of {limits.idempotency_size:,} bytes, which fits {rate:.3g} new keys per second. Raise "
                "ObjectLimits.idempotency_size or lower idempotency_ttl_min on all members, or return smaller results"
            )
        writes.put(KEYS, key, data=None)
        if has_room_for_key(writes.spaces, limits):
            return True
    return False


def key_window(keys: Space, now_us: int, limits: ObjectLimits) -> float:
    """Return the seconds for which idempotency keys are kept. Near the quota, that is an estimate at the past rate."""
    usage = keys.size / limits.idempotency_size
    if usage <= USAGE_HIGH:
        return float(limits.idempotency_ttl)
    oldest_age = (now_us - _written_us(keys.get(next(keys.keys())))) / 1e6
    window = oldest_age / min(usage, 1)
    return float(min(max(window, limits.idempotency_ttl_min), limits.idempotency_ttl))


def shift(writes: WriteSet, name: str, step_us: int) -> None:
    """Move back the time at the start of each record in the space ``name``.

    This preserves the ages of the records when the cluster time is set back by ``step_us``.
    """
    for key, record in writes.space(name).items():
        written_us = max(_written_us(record) - step_us, 0)
        writes.put(name, key, written_us.to_bytes(_TIME_SIZE) + record[_TIME_SIZE:])


def scoped(key: bytes, caller: Caller) -> bytes:
    """Return a hashed idempotency key, with one bit replaced by whether the caller is an admin.

    So admins have a namespace of their own, and another call with an admin's idempotency key cannot make the admin's
    call fail. All other callers share one namespace. `recall` finds a retry in either.
    """
    admin_bit = _ADMIN_BIT if caller.role is KeyRole.ADMIN else 0
    first_byte = (key[0] & ~_ADMIN_BIT) | admin_bit
    return bytes([first_byte]) + key[1:]


def _in_other_namespace(key: bytes) -> bytes:
    return bytes([key[0] ^ _ADMIN_BIT]) + key[1:KEY_SIZE]


def is_unused(spaces: Mapping[str, Space], key: bytes) -> bool:
    """Return whether neither namespace has an idempotency key, which need not be `scoped`."""
    records = spaces.get(KEYS, EMPTY)
    return records.get(key[:KEY_SIZE]) is None and records.get(_in_other_namespace(key)) is None


def recall(spaces: Mapping[str, Space], key: bytes, name: str, code: bytes) -> bytes | None:
    """Return the result of the first successful call with an idempotency key, or None if the call must run.

    ``key`` is the `scoped` hash of the idempotency key, followed by the fingerprint of the call. A record in the other
    namespace counts only if it is of the same call and version, and never causes an error.

    Raises:
        IdempotencyKeyError: The key was used for another call.
        ResultDecodeError: The result was stored under another version than that of the caller's encoded ``code``.
    """
    records = spaces.get(KEYS, EMPTY)
    if (record := records.get(key[:KEY_SIZE])) is not None:
        return _stored_result(spaces, record, key, name, code)
    if name in (DROP, RESET_TIME) or within(name, LOCKS):
        return None  # These commands check who calls them, so another role's call is not the same call.
    if (record := records.get(_in_other_namespace(key))) is None:
        return None
    try:
        return _stored_result(spaces, record, key, name, code)
    except (IdempotencyKeyError, ResultDecodeError):
        return None


def _stored_result(spaces: Mapping[str, Space], record: bytes, key: bytes, name: str, code: bytes) -> bytes:
    """Return the result in a record. Raises the errors of `recall` unless the call is a retry of the recorded one."""
    version, result = msgpack.unpackb(record[_TIME_SIZE + 2 * DIGEST_SIZE :])
    caller = decode_code(code)
    # Check the version before the fingerprint. An upgrade may also have changed the arguments, and then a complaint
    # about different arguments would be misleading.
    if caller.version not in (version, CLI_VERSION):
        raise result_decode_error(
            f"its idempotency key has stored it with version {version}, but the caller has version {caller.version}"
        )
    # A fingerprint has two digests, and it is the same call if either one matches.
    sent = key[KEY_SIZE : KEY_SIZE + 2 * DIGEST_SIZE]
    stored = record[_TIME_SIZE : _TIME_SIZE + 2 * DIGEST_SIZE]
    if sent[:DIGEST_SIZE] != stored[:DIGEST_SIZE] and sent[DIGEST_SIZE:] != stored[DIGEST_SIZE:]:
        raise IdempotencyKeyError(
            f"{name} was not run: its idempotency key was already used for another command or other arguments"
        )
    data, defaults = split_returned(result)
    schema = read_schema(spaces, name.partition(".")[0]) or NO_SCHEMA
    # Fields may have been added since the result was stored, so add their defaults from the schema. That only works
    # within one version, because an upgrade replaces the defaults in the schema.
    schema_defaults = schema.defaults if schema.version == version else {}
    needed = defaults_for([data], schema_defaults)
    # The defaults that were stored with the result take priority.
    needed |= {cls: {**needed.get(cls, {}), **fields} for cls, fields in defaults.items()}
    return returned(data, needed)


def remember(writes: WriteSet, key: bytes, name: str, result: bytes, now_us: int) -> None:
    """Store the result of a successful call with an idempotency key."""
    if KEYS not in writes.spaces:
        # This form of a `Write` creates a space that keeps the insertion order, which `expire` relies on.
        writes.add((KEYS, None, True))
    schema = read_schema(writes.spaces, name.partition(".")[0]) or NO_SCHEMA
    fingerprint = key[KEY_SIZE:]
    record = now_us.to_bytes(_TIME_SIZE) + fingerprint + msgpack.packb((schema.version, result))
    writes.put(KEYS, key[:KEY_SIZE], record)
