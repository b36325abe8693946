"""Reads the signatures and annotations of application code, and names our own functions in Python's errors.

Since Python 3.14, annotations are evaluated when they are read. They may name a class that is defined later, or only
under ``TYPE_CHECKING``, and then `inspect` raises NameError by default.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Callable
from typing import Any, ForwardRef, TypeAlias, TypeVar

if sys.version_info >= (3, 14):
    import annotationlib

_Class = TypeVar("_Class", bound=type)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a function, even if its annotations use undefined names."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


def annotations_of(definition: Any) -> dict[str, Any]:
    """Return the annotations of a function or class body. What cannot be evaluated is a string or `ForwardRef`."""
    if sys.version_info >= (3, 14):
        return annotationlib.get_annotations(definition, format=annotationlib.Format.FORWARDREF)
    return inspect.get_annotations(definition)


#: By attribute: its type as text, and whether that is from ``self.name = T[...]()`` instead of ``self.name: T = ...``.
AttributeAnnotations: TypeAlias = dict[str, tuple[str, bool]]


def attribute_annotations(method: Callable[..., Any]) -> AttributeAnnotations | None:
    """Return the types that a method declares for attributes of ``self``. An ambiguous type is given as ``object``.

    Python discards these annotations, so they are read from the source. Without the source, the result is None.
    """
    try:
        source = inspect.getsource(method)
        # Unlike `textwrap.dedent`, this also copes with a string whose lines are not indented.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except Exception:  # The file may be missing, or may have changed.
        return None
    # In an inner class, `self` is another object.
    inner = {node for cls in ast.walk(tree) if isinstance(cls, ast.ClassDef) for node in ast.walk(cls)}
    annotations: AttributeAnnotations = {}
    for node in ast.walk(tree):
        match node:
            case ast.AnnAssign(ast.Attribute(ast.Name("self"), name), annotation):
                is_called = False
            case ast.Assign([ast.Attribute(ast.Name("self"), name)], ast.Call(ast.Subscript() as annotation)):
                is_called = True
            case _:
                continue
        text = ast.unparse(annotation)
        first_text, _ = annotations.setdefault(name, (text, is_called))
        if node in inner or text != first_text:
            annotations[name] = ("object", False)
    return annotations


def parts_of(reference: ForwardRef) -> list[Any]:
    """Return the text of a forward reference, and the values for which that text has only placeholders.

    If Python 3.14 cannot evaluate ``Sequence[Item]`` because ``Sequence`` is undefined, it may replace ``Item`` in the
    text with a generated name. The class ``Item`` is then only among the values.

    Returns:
        The text, followed by the values.
    """
    values = getattr(reference, "__extra_names__", None) or {}
    return [reference.__forward_arg__, *values.values()]


def constructors_of(public_name: str | None) -> Callable[[_Class], _Class]:
    """Return a decorator for a base class whose constructors are called through a public subclass.

    After a wrong argument, Python names the class that defines the function, which no user has heard of. With this
    decorator, it uses ``public_name``. Pass None if there are several such subclasses, so that it names no class.
    """

    def rename(cls: _Class) -> _Class:
        prefix = "" if public_name is None else f"{public_name}."
        for name, member in vars(cls).items():
            if isinstance(member, classmethod):
                member.__func__.__qualname__ = prefix + name
            elif name == "__init__":
                member.__qualname__ = prefix + name
        return cls

    return rename
