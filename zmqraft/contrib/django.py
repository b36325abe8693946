"""A cache backend and a session engine for Django. See docs/django.md. Requires the extra ``django``."""

from __future__ import annotations

import functools
import hmac
import pickle
from collections.abc import Iterable, Mapping
from typing import Any, Final, cast
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.crypto import salted_hmac
from django.utils.encoding import force_bytes

from zmqraft.contrib.connection import BATCH_COUNT, Connection, delete_all, stored_key
from zmqraft.errors import ConfigurationError, ZmqRaftError
from zmqraft.replicated.client import Client
from zmqraft.replicated.recipes.key_value import KeyValue
from zmqraft.replicated.store.codec.layout import INT_SIZE_MAX

__all__ = ["RaftCache", "SessionStore"]

_SIGNATURE_SIZE: Final = 32


@functools.lru_cache
def _keyed_hmac(secret: bytes) -> hmac.HMAC:
    """Return an HMAC without a message, for copying. Deriving its key takes longer than signing a typical value."""
    # The salt is part of the stored format. It must stay the same, whatever this module is called.
    return cast(hmac.HMAC, salted_hmac("zmqraft.django", b"", secret, algorithm="sha256"))


def _sign(key: str, data: bytes, secret: str | bytes) -> bytes:
    name = key.encode()
    signer = _keyed_hmac(force_bytes(secret)).copy()
    # The signature covers the key, so that nobody can copy a value, such as an administrator's session, to another key.
    signer.update(b"%d:%s%s" % (len(name), name, data))
    return signer.digest()


def _encode(key: str, value: object) -> int | bytes:
    """Return the stored form of a value: a signature, followed by the value's pickle.

    An integer that the cluster can store is returned unchanged, so that the leader can increment it.
    """
    if type(value) is int and value.bit_length() < 8 * INT_SIZE_MAX:
        return value
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    return _sign(key, data, settings.SECRET_KEY) + data


def _decode(stored: Any) -> Any:
    """Undo `_encode`. Call this only for a value that has passed `_is_valid`."""
    if type(stored) is int:
        return stored
    return pickle.loads(stored[_SIGNATURE_SIZE:])


def _is_valid(key: str, stored: object) -> bool:
    """Return whether a stored value is an integer or has a valid signature. None, for a missing entry, is invalid.

    Only such values are safe to decode. Unpickling an unsigned value would let any client of the cluster run code in
    the site.
    """
    if not isinstance(stored, bytes):
        return type(stored) is int
    signature = stored[:_SIGNATURE_SIZE]
    data = stored[_SIGNATURE_SIZE:]
    if hmac.compare_digest(signature, _sign(key, data, settings.SECRET_KEY)):
        return True
    return any(hmac.compare_digest(signature, _sign(key, data, secret)) for secret in settings.SECRET_KEY_FALLBACKS)


class RaftCache(BaseCache):
    """A Django cache backend that stores its entries in the `KeyValue` of a cluster, and never evicts them.

    Every method raises `~zmqraft.errors.RequestError` if the cluster does not respond in time.

    - ``add``, ``incr``, ``decr``, ``set_many`` and ``delete_many`` are atomic, as are their async versions. ``incr``
      keeps the expiry time, and works on integers of up to 1,024 bits.
    - Values are pickled, and signed together with their key, so other clients of the cluster cannot run code in your
      site. A value with a bad signature is a miss. Integers are neither pickled nor signed, because the leader
      increments them. Nothing is encrypted at rest.
    - Session keys are hashed, so a reader of the cluster or of a backup cannot take over a session. Cache keys over 250
      bytes are hashed, too.
    - One call can write or return up to 8 MiB. Beyond that, it raises an error.

    Args:
        location: The ``LOCATION`` of the cache: ``"env"``, ``"local:DIR"`` or ``"memory"``.
        params: Its other settings. ``OPTIONS`` may contain ``timeout``, the time limit of each call in seconds.

    Attributes:
        connection: The `Connection` to the cluster, with the objects of the setting ``ZMQRAFT_OBJECTS``.

    Raises:
        ConfigurationError: The location or an option is invalid.
    """

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        self._call_timeout = options.pop("timeout", None)
        if options:
            raise ConfigurationError(f"RaftCache never evicts, and has only the option 'timeout'; remove {[*options]}")
        self.connection = Connection(location, tuple(getattr(settings, "ZMQRAFT_OBJECTS", ())))
        # All stored keys start with this namespace, so that `clear` can delete them by prefix. KEY_PREFIX alone would
        # not do, because a custom KEY_FUNCTION may put it anywhere in the key.
        self._namespace = f"django/{quote(str(self.key_prefix), safe='')}/"

    @property
    def _client(self) -> Client:
        return self.connection.client.options(timeout=self._call_timeout)

    def _key(self, key: object, version: int | None) -> str:
        # The key of a session contains the session cookie, so it is stored as a hash. Otherwise, anyone who can read
        # the cluster or a backup could log in with that cookie.
        is_session = str(key).startswith("django.contrib.sessions.")
        return stored_key(self._namespace, self.make_and_validate_key(key, version), is_secret=is_session)

    def get_backend_timeout(self, timeout: float | None = DEFAULT_TIMEOUT) -> float | None:
        """Return the lifetime of an entry in seconds: 0 if it expires at once, or None if it never does."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else max(0, timeout)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        return self.get_many([key], version).get(key, default)

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        # In this class, a *name* is the key in the `KeyValue`. This dict maps each name to the caller's key.
        originals = {self._key(key, version): key for key in keys}
        names = [*originals]
        found: dict[str, Any] = {}
        for start in range(0, len(names), BATCH_COUNT):
            found |= self._client.query(KeyValue.get_many, names[start : start + BATCH_COUNT])
        return {originals[name]: _decode(stored) for name, stored in found.items() if _is_valid(name, stored)}

    def has_key(self, key: str, version: int | None = None) -> bool:
        name = self._key(key, version)
        return _is_valid(name, self._client.query(KeyValue.get, name))

    def set(self, key: str, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self.set_many({key: value}, timeout, version)

    def set_many(
        self, data: Mapping[str, Any], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            self.delete_many(data, version)
            return []
        values = {}
        for key, value in data.items():
            name = self._key(key, version)
            values[name] = _encode(name, value)
        if values:
            self._client.apply(KeyValue.update, values, ttl=ttl)
        return []

    def add(self, key: str, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return not self.has_key(key, version)
        name = self._key(key, version)
        encoded = _encode(name, value)
        # `put` succeeds only if the key has this revision. The revision 0 requires that the key does not exist.
        revision = 0
        # A badly signed value counts as missing, so it is replaced. The revision ensures that only one caller does so.
        while not self._client.apply(KeyValue.put, name, encoded, ttl=ttl, revision=revision):
            stored, revision = self._client.query(KeyValue.get_with_revision, name)
            if _is_valid(name, stored):
                return False
        return True

    def _replace(self, key: str, value: Any, timeout: float) -> bool:
        """Atomically set an entry only if it exists, and return whether it did."""
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return self.delete(key)
        name = self._key(key, version=None)
        encoded = _encode(name, value)
        while True:
            stored, revision = self._client.query(KeyValue.get_with_revision, name)
            if not _is_valid(name, stored):
                return False
            if self._client.apply(KeyValue.put, name, encoded, ttl=ttl, revision=revision):
                return True

    def touch(self, key: str, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if (ttl := self.get_backend_timeout(timeout)) == 0:
            return self.delete(key, version)
        if not self.has_key(key, version):
            return False
        return self._client.apply(KeyValue.touch, self._key(key, version), ttl)

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        try:
            return self._client.apply(KeyValue.incr, self._key(key, version), delta, create=False)
        except KeyError:
            pass
        except TypeError:
            # A badly signed value also raises TypeError, but counts as missing.
            if self.has_key(key, version):
                raise TypeError(f"cannot add {delta!r} to {key!r}: both must be integers of up to 1,024 bits") from None
        raise ValueError(f"Key {key!r} not found")

    def delete(self, key: str, version: int | None = None) -> bool:
        name = self._key(key, version)
        stored = self._client.query(KeyValue.get, name)
        if stored is None:
            return False
        # A badly signed value is deleted too, because it may be valid for a host with another SECRET_KEY.
        was_deleted = self._client.apply(KeyValue.delete, name) != 0
        return was_deleted and _is_valid(name, stored)

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        # `KeyValue.update` deletes the keys whose value is None.
        deletions = {self._key(key, version): None for key in keys}
        if deletions:
            self._client.apply(KeyValue.update, deletions)

    def clear(self) -> None:
        """Delete all entries with the ``KEY_PREFIX`` of this cache, and nothing else in the cluster."""
        delete_all(self._client, self._namespace)

    # The following methods are overridden because the inherited versions make several calls, which are not atomic.

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[str, Any], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)


class SessionStore(cache_sessions.SessionStore):
    """Django's cache session engine, except that an outage logs nobody out, and no request can undo a logout.

    Select it with ``SESSION_ENGINE = "zmqraft.contrib.django"``.

    When the cache is unavailable, Django's engine logs the user out, whereas this engine fails the request. Django's
    engine can also undo a logout: a request that is still running can save the session again, which logs the user back
    in. With this engine, that request fails, and the user stays logged out.
    """

    def load(self) -> Any:
        try:
            data = self._cache.get(self.cache_key)
        except ZmqRaftError:
            # Django would treat an outage as a missing session, and so log the user out.
            raise
        except Exception:
            # As in Django: an invalid cookie, or a pickle of a removed class, must not lock the user out.
            data = None
        if data is None:
            self._session_key = None
        return data or {}

    async def aload(self) -> Any:
        return await sync_to_async(self.load)()

    def save(self, must_create: bool = False) -> None:
        """Store the session. Raises Django's ``UpdateError`` if it has been deleted, as by a concurrent logout."""
        is_new = must_create or self.session_key is None
        if is_new or not isinstance(self._cache, RaftCache):
            super().save(must_create)
        elif not self._cache._replace(self.cache_key, self._get_session(), self.get_expiry_age()):
            raise UpdateError

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save)(must_create)
