"""The base class of replicated objects, and the decorators for their methods."""

from __future__ import annotations

import inspect
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime
from functools import cached_property
from types import MethodType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypeVar, cast, overload

__all__ = [
    "BoundCommand",
    "ClassCommand",
    "ClassQuery",
    "Command",
    "Moment",
    "Query",
    "Replicated",
    "check_not_in_command",
    "command",
    "objects_in",
    "query",
]

_P = ParamSpec("_P")
_R = TypeVar("_R", covariant=True)
_S = TypeVar("_S", bound="Replicated")


class Moment:
    """The log entry that a replica is applying. All objects of the replica share it."""

    def __init__(self) -> None:
        #: Whether only commands may change the objects: while a peer runs.
        self.is_guarded = False
        self.index = 0
        #: The time of the log, in microseconds since the epoch.
        self.time_us = 0
        self._seed = b""
        self._random: random.Random | None = None
        #: The version that all members support, by the name of the class.
        self.versions: dict[str, int] = {}

    def at(self, index: int, time_us: int, seed: bytes) -> Moment:
        """Return a context in which this thread may change the objects, for the entry at ``index``.

        Objects that are created in it belong to the replica, too.
        """
        self.index, self.time_us, self._seed, self._random = index, time_us, seed, None
        return self

    def call(self, function: Callable[..., _R], arguments: dict[str, Any]) -> _R:
        """Call a function in the context of the last `at`. This is faster than a ``with`` block."""
        _current.moment = self
        try:
            return function(**arguments)
        finally:
            _current.moment = None

    def __enter__(self) -> None:
        _current.moment = self

    def __exit__(self, *_: object) -> None:
        _current.moment = None

    @property
    def random(self) -> random.Random:
        """Random numbers for this entry."""
        # Seeding takes longer than most commands, so it waits until a command asks for a number.
        if self._random is None:
            self._random = random.Random(self._seed)
        return self._random


class _Current(threading.local):
    """The moment of the command that the thread is running."""

    moment: Moment | None = None


_current = _Current()


class _AgreedVersion:
    """While an object is part of a cluster, this is the version that all members support."""

    def __get__(self, instance: Replicated | None, owner: type[Replicated]) -> int:
        if instance is None or instance._moment is None:
            return owner._own_version
        return instance._moment.versions.get(owner.__name__, owner._own_version)


class Replicated:
    """Base class of objects whose state is replicated to every peer.

    The state consists of the instance attributes. Only methods decorated with `command` may modify it, and they are
    called through `Peer.apply`::

        class Counter(Replicated):
            def __init__(self) -> None:
                self.total = 0

            @command
            def add(self, amount: int = 1) -> int:
                self.total += amount
                return self.total

    Commands run on every peer in the same order, so they must be deterministic: they may depend only on the state,
    their arguments, `now`, `random` and `log_index`. Do not use clocks, files, global variables or the iteration order
    of a set.

    Attributes:
        version: The version of the class's behavior. Increase it when a command changes, and enable the new behavior
            based on ``self.version``, which is the lowest version among all members.
    """

    __slots__ = ("__weakref__", "_moment")

    _moment: Moment | None
    _own_version = 1

    if TYPE_CHECKING:
        version: int = 1
    else:
        version = _AgreedVersion()

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        if "version" in vars(cls):
            if type(version := vars(cls)["version"]) is not int:
                raise TypeError(f"{cls.__name__}.version must be an integer, not {version!r}")
            cls._own_version = version
            del cls.version
        for name, value in vars(cls).items():
            if isinstance(value, cached_property):
                raise TypeError(f"{cls.__name__}.{name} would change the state when it is read; use @property")
            if isinstance(value, (list, dict, set, deque)) and not name.startswith("__") and not name.isupper():
                raise TypeError(
                    f"{cls.__name__}.{name} belongs to the class, so it is not part of the state; assign it in "
                    "__init__, or write its name in upper case if it never changes"
                )

    def __new__(cls, *_: Any, **__: Any) -> Self:
        """Create an instance. If a command creates it, it belongs to the running peer."""
        instance = super().__new__(cls)
        object.__setattr__(instance, "_moment", _current.moment)
        return instance

    def __setattr__(self, name: str, value: object) -> None:
        moment = self._moment
        if moment is not None and _current.moment is not moment:
            self._check_may_change(name, "change it in a command, and run that with peer.apply()")
        object.__setattr__(self, name, value)

    def __delattr__(self, name: str) -> None:
        self._check_may_change(name, "delete it in a command, and run that with peer.apply()")
        object.__delattr__(self, name)

    def _check_may_change(self, name: str, advice: str) -> None:
        moment = self._moment
        if moment is not None and moment.is_guarded and _current.moment is not moment:
            raise RuntimeError(f"{type(self).__name__}.{name} belongs to a running peer: {advice}")

    @property
    def now(self) -> datetime:
        """The timestamp of the current log entry, in UTC. It is the same on every peer and never goes backward."""
        moment = self._moment
        return datetime.fromtimestamp(time.time() if moment is None else moment.time_us / 1e6, UTC)

    @property
    def random(self) -> random.Random:
        """A random number generator that gives the same values on every peer. Not cryptographically secure."""
        return _unseeded if self._moment is None else self._moment.random

    @property
    def log_index(self) -> int:
        """The index of the current log entry. It increases monotonically, so it suits ids and fencing tokens."""
        return 0 if self._moment is None else self._moment.index

    def upgrade(self, old_version: int) -> None:
        """Migrate the state to a new ``version``. Runs as a command once all members support that version.

        Args:
            old_version: The version of the state before the migration.
        """

    def expires_at(self) -> datetime | None:
        """Return when `expire` should run next, or None. This is called frequently, so it must be fast."""
        times = [each.expires_at() for each in vars(self).values() if isinstance(each, Replicated)]
        return min(filter(None, times), default=None)

    def expire(self) -> None:
        """Remove state that has expired at `now`. Runs as a command soon after the time from `expires_at`."""
        for each in vars(self).values():
            if isinstance(each, Replicated):
                each.expire()

    def dump(self) -> Any:
        """Return the state to store in a snapshot. Override this and `load` to customize the format."""
        return vars(self)

    def load(self, state: Any) -> None:
        """Restore the state from a snapshot. The object is uninitialized or in its initial state.

        Args:
            state: A value that `dump` returned.
        """
        vars(self).update(state)


_unseeded = random.Random()


def check_not_in_command() -> None:
    """Raise RuntimeError if a command would wait for the cluster, which waits for the command."""
    if _current.moment is not None:
        raise RuntimeError("a command cannot use the peer; to run another command, call it like an ordinary method")


def objects_in(value: Any) -> Iterator[Replicated]:
    """Yield all replicated objects in a state, in the same order on every replica unless they are in a set."""
    if isinstance(value, Replicated):
        yield value
        value = vars(value)
    if isinstance(value, dict):
        value = [*value, *value.values()]
    elif is_dataclass(value) and not isinstance(value, type):
        value = [getattr(value, field.name) for field in fields(value)]
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        for item in value:
            yield from objects_in(item)


# --- methods ----------------------------------------------------------------------------------------------------------


class Signature:
    """The parameters of a command or query, which are sent by name."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._name = function.__qualname__
        self._signature = inspect.signature(function)
        if not self._signature.parameters:
            raise TypeError(f"{function.__qualname__} lacks the parameter self")
        _, *parameters = self._signature.parameters.values()
        for parameter in parameters:
            if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                raise TypeError(f"{function.__qualname__}: {parameter} must be an ordinary parameter with a name")
        self.names = tuple(parameter.name for parameter in parameters)
        self._positional = tuple(each.name for each in parameters if each.kind is not each.KEYWORD_ONLY)
        self._defaults = {each.name: each.default for each in parameters if each.default is not each.empty}
        self.required = set(self.names) - self._defaults.keys()

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the given arguments and the default values of the others, by name.

        Raises TypeError like a call with these arguments.
        """
        given = dict(zip(self._positional, args, strict=False))
        if len(given) == len(args) == len(self.names) and not kwargs:
            return given, {}
        if len(args) > len(given) or not given.keys().isdisjoint(kwargs):
            self._refuse(args, kwargs)
        given.update(kwargs)
        defaults = {name: value for name, value in self._defaults.items() if name not in given}
        if given.keys() | defaults.keys() != set(self.names):
            self._refuse(args, kwargs)
        return given, defaults

    def bind_command(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the same as `bind`, but treat arguments that equal their default values as omitted.

        Members that do not know a parameter yet can do without its default value.
        """
        given, defaults = self.bind(args, kwargs)
        for name, default in self._defaults.items():
            if name in given and type(given[name]) is type(default) and given[name] == default:
                defaults[name] = given.pop(name)
        return given, defaults

    def _refuse(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Raise a TypeError that says what is wrong with these arguments."""
        try:
            self._signature.bind(None, *args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._name}: {error}") from None


class BoundCommand(Generic[_P, _R]):
    """A command of one object, such as ``counter.add``. Pass it to `Peer.apply`, or call it in a test."""

    __slots__ = ("command", "target")

    def __init__(self, command: Command[Any, _P, _R], target: Replicated) -> None:
        self.command = command
        self.target = target

    def __repr__(self) -> str:
        return f"<command {type(self.target).__name__}.{self.command.name}>"

    def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run the command here. Raises RuntimeError if the object belongs to a running peer."""
        name = self.command.name
        self.target._check_may_change(name, "run it with peer.apply()")
        return cast(_R, self.command.function(self.target, *args, **kwargs))


class ClassCommand(Generic[_P, _R]):
    """A command of a class, such as ``Counter.add``, for `Client.apply`."""

    def __init__(self, command: Command[Any, _P, _R], owner: type[Replicated]) -> None:
        self.method = command
        self.owner: type[Any] = owner

    def __repr__(self) -> str:
        return f"<command {self.owner.__name__}.{self.method.name} of the class>"


class ClassQuery(Generic[_P, _R]):
    """A query of a class, such as ``Counter.top``, for `Client.query`."""

    def __init__(self, query: Query[Any, _P, _R], owner: type[Replicated]) -> None:
        self.method = query
        self.owner: type[Any] = owner

    def __repr__(self) -> str:
        return f"<query {self.owner.__name__}.{self.method.name} of the class>"


class _Method:
    """A method that can be called by name."""

    def __init__(self, function: Any) -> None:
        kind = type(self).__name__.lower()
        if not callable(function) or isinstance(function, staticmethod):
            raise TypeError(f"{function!r} is not a method; write @{kind} directly above its `def`")
        if any(
            check(function)
            for check in (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
        ):
            raise TypeError(
                f"{function.__qualname__}: a {kind} is one step, so it cannot be a coroutine function or a generator "
                "function; do what has to wait before the call, and pass the result"
            )
        self.function = function
        self.name = function.__name__
        self.signature = Signature(function)
        self.__doc__ = function.__doc__
        self.__wrapped__ = function


class Command(_Method, Generic[_S, _P, _R]):
    """What `command` makes of a method."""

    def __init__(self, function: Callable[Concatenate[_S, _P], _R]) -> None:
        super().__init__(function)

    @overload
    def __get__(self, instance: None, owner: type[_S]) -> ClassCommand[_P, _R]: ...
    @overload
    def __get__(self, instance: _S, owner: type[_S] | None = None) -> BoundCommand[_P, _R]: ...
    def __get__(self, instance: _S | None, owner: type[_S] | None = None) -> Any:
        if instance is None:
            assert owner is not None
            return ClassCommand(self, owner)
        return BoundCommand(self, instance)


class Query(_Method, Generic[_S, _P, _R]):
    """What `query` makes of a method."""

    def __init__(self, function: Callable[Concatenate[_S, _P], _R]) -> None:
        super().__init__(function)

    @overload
    def __get__(self, instance: None, owner: type[_S]) -> ClassQuery[_P, _R]: ...
    @overload
    def __get__(self, instance: _S, owner: type[_S] | None = None) -> Callable[_P, _R]: ...
    def __get__(self, instance: _S | None, owner: type[_S] | None = None) -> Any:
        if instance is None:
            assert owner is not None
            return ClassQuery(self, owner)
        return MethodType(self.function, instance)


def command(method: Callable[Concatenate[_S, _P], _R]) -> Command[_S, _P, _R]:
    """Mark a method that modifies the state. Call it with `Peer.apply` or `Client.apply`.

    Args:
        method: A deterministic method of a `Replicated` subclass. All its parameters must be passable by name.

    Returns:
        The command. On an object that does not belong to a running peer, it can be called directly, as in unit tests.

    Raises:
        TypeError: The method is a coroutine or generator function, or has variadic or positional-only parameters.
    """
    return Command(method)


def query(method: Callable[Concatenate[_S, _P], _R]) -> Query[_S, _P, _R]:
    """Mark a read-only method, so that it can be called remotely with `Client.query`.

    Args:
        method: A method of a `Replicated` subclass. All its parameters must be passable by name.

    Returns:
        The query. On an instance, it remains an ordinary method.

    Raises:
        TypeError: The method is a coroutine or generator function, or has variadic or positional-only parameters.
    """
    return Query(method)
