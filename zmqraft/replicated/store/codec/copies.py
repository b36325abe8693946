"""Gives the copies of an instance its unknown fields, so that old code does not reset what newer code has stored.

``replace(hold, user="x")`` and ``Hold("x", hold.seat)`` build equal objects, but only the first may keep another field
of ``hold``. No comparison of values can tell the two apart. So this wraps the methods through which Python, attrs and
pydantic make a copy, and any other call of the class makes a new value.
"""

from __future__ import annotations

import copy
import copyreg
import sys
from functools import partial
from typing import Any, Final

from zmqraft.replicated.store.codec.layout import UNKNOWN
from zmqraft.replicated.store.codec.wrappers import Method, is_wrapper, wrap_method
from zmqraft.replicated.store.objects import running

#: The functions that copy an instance by calling its class, by module and name, each with its variable for the
#: original. If a later version of Python or attrs has other names, its copies count as new values.
_ORIGINALS: Final[dict[tuple[str | None, str], str]] = {
    ("dataclasses", "replace"): "obj",  # Up to Python 3.12.
    ("dataclasses", "_replace"): "self",
    ("attr._funcs", "evolve"): "inst",  # Up to attrs 24.2.
    ("attr._make", "evolve"): "inst",
}


def follow_copies(cls: Any, *, can_carry: bool) -> None:
    """Make the copies of a class's instances keep their unknown fields. ``can_carry`` is that of its `Shape`."""
    if is_wrapper(vars(cls).get("__deepcopy__")):
        return
    if hasattr(cls, "__dataclass_fields__") and not getattr(cls, "__pydantic_complete__", True):
        # Otherwise, pydantic would complete the class at its first use, and replace the wrapper of `__init__`.
        sys.modules["pydantic.dataclasses"].rebuild_dataclass(cls, raise_errors=False)
    if cls.__init__ is not object.__init__ and not hasattr(cls, "__pydantic_fields_set__"):
        wrap_method(cls, "__init__", partial(_initializer, cls, can_carry))
    names = ["__replace__", "_replace"] if issubclass(cls, tuple) else ["__replace__"]
    for name in [*filter(partial(hasattr, cls), names), "__copy__", "__deepcopy__"]:
        wrap_method(cls, name, partial(_copier, cls, name, can_carry))


def carry(original: object, duplicate: object, *, can_carry: bool) -> None:
    """Give a copy the unknown fields of its original."""
    scope = getattr(running.source, "scope", None)
    if scope is not None and scope.is_upgrade:
        return  # An upgrade must convert each of these fields, so a copy would make it fail for an unread one.
    if can_carry:
        if (unknown := vars(original).get(UNKNOWN)) is not None:
            vars(duplicate)[UNKNOWN] = unknown
    elif scope is not None:
        scope.note_copy(original, duplicate)


def _copier(cls: type, name: str, can_carry: bool, own_method: Method | None) -> Method:
    """Return the wrapper for a method that returns a copy."""

    def make_copy(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if own_method is not None:
            duplicate = own_method(self, *args, **kwargs)
        elif (inherited := getattr(super(cls, self), name, None)) is not None:
            duplicate = inherited(*args, **kwargs)
        else:
            duplicate = _default_copy(self, *args, **kwargs)
        # A subclass has its own wrappers, if it needs any.
        if type(duplicate) is cls:
            carry(self, duplicate, can_carry=can_carry)
        return duplicate

    return make_copy


def _default_copy(value: Any, memo: dict[int, Any] | None = None) -> Any:
    """Do what `copy.copy` does for a class without ``__copy__``, or with a ``memo``, what `copy.deepcopy` does."""
    reduce = copyreg.dispatch_table.get(type(value))
    reduced = value.__reduce_ex__(4) if reduce is None else reduce(value)
    if isinstance(reduced, str):
        return value
    return copy._reconstruct(value, memo, *reduced)  # type: ignore[attr-defined]


def _initializer(cls: Any, can_carry: bool, own_method: Method | None) -> Method:
    """Return the wrapper for ``__init__``, which is all that `dataclasses.replace` and ``attrs.evolve`` call."""

    def initialize(self: Any, /, *args: Any, **kwargs: Any) -> None:
        if own_method is None:
            super(cls, self).__init__(*args, **kwargs)
        else:
            own_method(self, *args, **kwargs)
        caller = sys._getframe().f_back
        if caller is None or type(self) is not cls:
            return
        variable = _ORIGINALS.get((caller.f_globals.get("__name__"), caller.f_code.co_name))
        if variable is not None and isinstance(original := caller.f_locals.get(variable), cls):
            carry(original, self, can_carry=can_carry)

    return initialize
