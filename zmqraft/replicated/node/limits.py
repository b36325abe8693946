"""The configurable limits of replicated objects."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields

from zmqraft.errors import ConfigurationError

_MIB = 1024 * 1024


@dataclass(frozen=True, kw_only=True)
class ObjectLimits:
    """Time and size limits for replicated objects. Give all members the same ones: those of the leader apply.

    Attributes:
        command_timeout: Seconds after which a command or query is aborted.
        slow_command: Seconds from which a command or query counts as slow.
        upgrade_timeout: Seconds after which `Replicated.upgrade` is aborted.
        upgrade_size: The size limit for the writes of an upgrade, in bytes. A command may write 8 MiB.
        idempotency_ttl: Seconds for which the result of a call with an idempotency key is kept.
        idempotency_size: The quota for those keys and results, in bytes. Beyond it, new keys are refused.
        session_ttl: Seconds after which an idle client session expires.
        session_count: The maximum number of client sessions. Beyond it, the least recently used ones expire.
        history_ttl: Seconds for which the log retains transactions, unless they exceed ``history_size``.
        history_size: Bytes of transactions that the log retains. It can hold twice as many. A restart replays as many.

    Raises:
        ConfigurationError: A value is not a positive number.
    """

    command_timeout: float = 5.0
    slow_command: float = 0.01
    upgrade_timeout: float = 60.0
    upgrade_size: int = 100 * _MIB
    idempotency_ttl: float = 86_400.0
    idempotency_size: int = 64 * _MIB
    session_ttl: float = 3600.0
    session_count: int = 10_000
    history_ttl: float = 86_400.0
    history_size: int = 32 * _MIB

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            if type(value) not in (int, float) or not 0 < value < math.inf:
                raise ConfigurationError(f"{field.name} must be a positive number, not {value!r}")
