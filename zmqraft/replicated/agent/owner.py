"""Detects that a standby worker has other code than the process that owns the data directory and runs the commands.

Several processes on one host, such as web workers, may share a peer id. The *owner* is the one that has locked the data
directory. The others are *standby workers*, which send their calls to the cluster until they can take over.

The owner describes its code in a file. A replicated description would be out of date just after a restart. The owner
also holds a lock on the file, so that a file without a lock is known to be left from a dead process. The file serves
only this diagnosis, so errors in reading or writing it are ignored.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import json
import math
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from zmqraft._logging import get_logger
from zmqraft._process import call_after_fork
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import split_key
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.codec.wrappers import own_members
from zmqraft.server.runtime.parts import describe_holder

with contextlib.suppress(ImportError):
    import fcntl

logger = get_logger(__name__)

_FILE_NAME: Final = "owner.json"
#: Seconds between warnings about the same owner.
_WARNING_INTERVAL: Final = 60.0
_SCALARS: Final = (type(None), bool, int, float, str, bytes)

#: The owners in this process. Each key is the real path of an owner's file. Each value maps the paths of that owner's
#: objects to their classes.
_local_owners: dict[str, dict[str, type]] = {}
call_after_fork(_local_owners.clear)


class Candidate:
    """A peer that either owns a data directory, or is a standby worker that may take it over."""

    def __init__(self, peer_id: str, url: str, directory: Path, catalog: Catalog) -> None:
        self._peer_id = peer_id
        self._address, _ = split_key(url)
        self._path = Path(os.path.realpath(directory), _FILE_NAME)
        self._classes: dict[str, type] = {path: type(each) for path, each in catalog.instances.items()}
        self._digests = {path: code_digest(cls) for path, cls in self._classes.items()}
        self._created_at = time.time()
        self._warning = ""
        self._warned_at = -math.inf

    @contextlib.contextmanager
    def owning(self, inner: contextlib.AbstractContextManager[object] | None) -> Iterator[None]:
        """Describe this process as the owner, and enter ``inner``. The caller must hold the lock on the directory."""
        _local_owners[str(self._path)] = self._classes
        resources = contextlib.ExitStack()
        with contextlib.suppress(OSError):
            self._path.unlink(missing_ok=True)
            file = resources.enter_context(self._path.open("wb", buffering=0))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            description = {
                "pid": os.getpid(),
                "address": self._address,
                "created": self._created_at,
                "code": self._digests,
            }
            file.write(json.dumps(description).encode())
        try:
            with resources, inner or contextlib.nullcontext():
                yield
        finally:
            # A forked child has no entry in `_local_owners`. It must not delete the file, which belongs to its parent.
            if _local_owners.pop(str(self._path), None) is not None:
                with contextlib.suppress(OSError):
                    self._path.unlink()

    def check_owner(self) -> None:
        """Warn if the owner has other code. This is no error, since a graceful reload starts the new workers first.

        Raises:
            ConfigurationError: The owner is in this process, and a class has been redefined since it started. A
                warning is not enough then, because no reload would ever replace that owner.
        """
        owner_classes = _local_owners.get(str(self._path), {})
        own_classes = self._classes
        paths = [path for path, cls in owner_classes.items() if path in own_classes and own_classes[path] is not cls]
        if paths:
            raise ConfigurationError(
                f"this process already runs the peer {self._peer_id!r} in {self._path.parent}, with another definition "
                f"of {', '.join(paths)}, whose commands would keep running. Call close() on the earlier peer first, or "
                "restart the process (in a notebook, the kernel)"
            ) from None
        warning = self._describe_difference()
        if warning is None:
            return
        if warning != self._warning or time.monotonic() >= self._warned_at + _WARNING_INTERVAL:
            self._warning = warning
            self._warned_at = time.monotonic()
            logger.warning("%s: %s", self._peer_id, warning)

    def describe_owner(self) -> str:
        """Say who holds the data directory, because that may be a peer of another cluster."""
        directory = str(self._path.parent)
        holder = describe_holder(directory)
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            owner = self._read_owner()
            holder = f"process {owner['pid']}, whose peer is at {owner['address']},"
        return (
            f"This is a standby worker, because {holder} holds the data directory {directory}. If that process "
            "belongs to another cluster, give each cluster its own data directory"
        )

    def _read_owner(self) -> Any:
        """Return the description of the running owner. Raise OSError or ValueError if there is none."""
        with self._path.open("rb") as file:
            # Read first: an owner writes only after locking, so the test below cannot keep it from locking.
            owner = json.load(file)
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return owner
        raise ProcessLookupError("the file is not locked, so the process that wrote it is dead")

    def _describe_difference(self) -> str | None:
        """Return a warning if a running owner has other code, or None."""
        try:
            owner = self._read_owner()
            pid = owner["pid"]
            is_older = owner["created"] < self._created_at
            digests = dict(owner["code"])
        except (OSError, ValueError, KeyError, TypeError):
            return None
        paths = [path for path, digest in self._digests.items() if digests.get(path) != digest]
        if not paths:
            return None
        return (
            f"process {pid} runs this peer with other code for {', '.join(paths)}, so the commands of this process "
            f"({os.getpid()}) are not used. That is normal during a reload. If it persists, stop the outdated process; "
            f"{pid if is_older else os.getpid()} is the older one"
        )


def code_digest(cls: type) -> str:
    """Return a hash of the code of a class, and of the application's functions, classes and constants that it names.

    It covers the loaded bytecode, because the source files may have been replaced since the import.
    """
    digest = hashlib.sha256()
    pending = list[object]([cls])
    # By id. The values are kept alive, so that their ids cannot be reused.
    seen = dict[int, object]()
    packages = {base.__module__.partition(".")[0] for base in cls.__mro__}
    while pending:
        value = pending.pop()
        if type(value) in _SCALARS:
            if type(value) is int:
                value = hex(value)  # Python refuses to convert a huge integer to decimal digits.
            digest.update(ascii(value).encode())
        elif id(value) not in seen:
            seen[id(value)] = value
            pending.extend(_parts(value, packages))
    return digest.hexdigest()


def _parts(value: Any, packages: set[str]) -> Iterator[object]:
    """Yield what defines the behavior of a value, except for what can differ between processes with the same code."""
    kind = type(value)  # Unlike isinstance, this does not evaluate lazy proxies.
    if kind is tuple:
        yield from value
    elif kind is frozenset:
        scalars = [each for each in value if type(each) in _SCALARS]
        yield from sorted(scalars, key=repr)  # The order of a set differs between processes.
    elif kind is CodeType:
        yield from (value.co_code, *value.co_names, *value.co_consts)
    elif kind is property:
        yield from (value.fget, value.fset)
    elif kind in (staticmethod, classmethod):
        yield value.__func__
    elif kind is FunctionType and _is_application(value.__globals__.get("__name__"), packages):
        yield from _function_parts(value, packages)
    elif issubclass(kind, type) and _is_application(value.__module__, packages):
        yield from _class_parts(value)
    elif (wrapped := inspect.getattr_static(value, "__wrapped__", None)) is not None:
        yield wrapped


def _function_parts(function: FunctionType, packages: set[str]) -> Iterator[object]:
    """Yield a function's code, defaults and closure, and the constants and callables that it names."""
    yield function.__code__
    yield function.__defaults__
    keyword_defaults = function.__kwdefaults__ or {}
    yield from keyword_defaults.values()
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable is unassigned.
            yield cell.cell_contents
    names = [*_names(function.__code__)]
    own_scope = function.__globals__
    # A name may also be an attribute of one of the application's modules, as in `config.LIMIT`.
    module_scopes = [vars(own_scope[name]) for name in names if type(own_scope.get(name)) is ModuleType]
    other_scopes = [each for each in module_scopes if _is_application(each.get("__name__"), packages)]
    for scope in (own_scope, *other_scopes):
        for name in names:
            # Constants are recognized by their upper-case names. Other variables may differ between processes.
            if name in scope and (name.isupper() or callable(scope[name])):
                yield scope[name]


def _class_parts(cls: type) -> Iterator[object]:
    """Yield the bases of a class, and the names and values of its methods, public attributes and constants."""
    yield from cls.__bases__
    for name, member in own_members(cls).items():
        if callable(member) or not name.startswith("_") or name.isupper():
            yield from (name, member)


def _names(code: CodeType) -> Iterator[str]:
    """Yield the global and attribute names that a code object uses, including those in nested functions."""
    yield from code.co_names
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _names(each)


def _is_application(module: object, packages: set[str]) -> bool:
    """Return whether a module is in one of ``packages``, or at least not part of a library."""
    package, _, _ = str(module).partition(".")
    if package == "zmqraft" or package in sys.stdlib_module_names:
        return False
    if package in packages:
        return True
    file_path = str(getattr(sys.modules.get(package), "__file__", ""))
    # Installed libraries are in a directory named site-packages or dist-packages.
    return "-packages" not in file_path
