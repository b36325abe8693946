"""A storage for the ``limits`` package, and so for Flask-Limiter and slowapi. Requires the extra ``limits``.

Importing this module registers the URI scheme ``zmqraft://``. See docs/web.md, "Rate limits".
"""

from __future__ import annotations

import time
from typing import Final

from limits.storage import Storage

from zmqraft.contrib.connection import Connection, delete_all, stored_key
from zmqraft.errors import ZmqRaftError
from zmqraft.replicated.client import Client
from zmqraft.replicated.recipes.key_value import KeyValue

__all__ = ["RaftStorage"]

_NAMESPACE: Final = "limits/"


class RaftStorage(Storage):
    """Counters for the fixed window strategy, in the `KeyValue` of a cluster.

    Args:
        uri: ``zmqraft://env``, ``zmqraft://local:DIR`` or ``zmqraft://memory``.
        wrap_exceptions: Whether to wrap each `~zmqraft.errors.ZmqRaftError` in a ``limits.errors.StorageError``.
        timeout: The time limit of each call in seconds. Defaults to that of a `Client`.

    Attributes:
        connection: The `Connection` to the cluster.

    Raises:
        ConfigurationError: The URI is invalid.
    """

    STORAGE_SCHEME = ["zmqraft"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, *, timeout: float | None = None) -> None:
        super().__init__(uri, wrap_exceptions)
        self.connection = Connection(uri.removeprefix("zmqraft://"))
        self._call_timeout = timeout

    @property
    def base_exceptions(self) -> type[Exception]:
        return ZmqRaftError

    @property
    def _client(self) -> Client:
        return self.connection.client.options(timeout=self._call_timeout)

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._client.apply(KeyValue.incr, stored_key(_NAMESPACE, key), amount, ttl=expiry)

    def get(self, key: str) -> int:
        return int(self._client.query(KeyValue.get, stored_key(_NAMESPACE, key), 0))  # A missing counter is 0.

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a counter expires, or the current time if it does not exist."""
        ttl = self._client.query(KeyValue.ttl, stored_key(_NAMESPACE, key))
        return time.time() + (ttl or 0)

    def check(self) -> bool:
        """Return whether the cluster answers a query. The queried key need not exist."""
        try:
            self._client.query(KeyValue.get, _NAMESPACE)
        except ZmqRaftError:
            return False
        return True

    def reset(self) -> int:
        return delete_all(self._client, _NAMESPACE)

    def clear(self, key: str) -> None:
        self._client.apply(KeyValue.delete, stored_key(_NAMESPACE, key))
