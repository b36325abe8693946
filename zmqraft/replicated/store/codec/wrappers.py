"""Wraps methods of the application's classes, and hides those wrappers from the code that examines such a class.

A wrapper slows down every instance of its class, so it is added only once an instance needs it. Which wrappers a class
has thus depends on what the process has read.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from types import FunctionType
from typing import Any, Final, TypeAlias

Method: TypeAlias = Callable[..., Any]

#: The attribute of a wrapper that has the member which it has replaced, or None if the class had none of its own.
_REPLACED: Final = "__zmqraft_replaced__"


def wrap_method(cls: type, name: str, make_wrapper: Callable[[Method | None], Method]) -> None:
    """Replace a method, unless that was done before. ``make_wrapper`` gets it, or None if ``cls`` defines none."""
    member = vars(cls).get(name)
    if is_wrapper(member):
        return
    method = getattr(cls, name, None)
    wrapper = make_wrapper(None if member is None else method)
    if method is not None:
        update_wrapper(wrapper, method)
    setattr(wrapper, _REPLACED, member)
    type.__setattr__(cls, name, wrapper)


def own_members(cls: type) -> dict[str, Any]:
    """Return ``vars(cls)`` as it would be without `wrap_method`, except for the members that are None."""
    members = {name: getattr(each, _REPLACED) if is_wrapper(each) else each for name, each in vars(cls).copy().items()}
    return {name: each for name, each in members.items() if each is not None}


def is_wrapper(member: object) -> bool:
    """Return whether `wrap_method` has added a member of a class."""
    return type(member) is FunctionType and hasattr(member, _REPLACED)
