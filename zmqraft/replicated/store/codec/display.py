"""Renders encoded values as JSON-compatible data, without any class of the application."""

from __future__ import annotations

import json
import math
from contextlib import suppress
from typing import Any, Final

from zmqraft.replicated.store.codec import layout
from zmqraft.replicated.store.codec.kinds import STANDARD_KINDS

_SCALAR_KINDS: Final = {kind.header: kind for kind in STANDARD_KINDS if not kind.is_mutable}
#: For each standard container, the index of the part that has its content.
_CONTENT: Final = {":bytearray": 0, ":deque": 0, ":Counter": 0, ":OrderedDict": 0, ":defaultdict": 1}


def render(node: Any) -> Any:
    """Render a result of `layout.Cursor.parse`."""
    if type(node) is bytes or (type(node) is float and not math.isfinite(node)):
        return repr(node)
    if type(node) is int and node.bit_length() > 2000:  # Python limits the conversion to decimal digits
        return hex(node)
    if type(node) is not layout.Node:
        return node
    if node.tag == layout.OBJECT:
        return _render_object(node.children[0], node.children[1:])
    items = [render(child) for child in node.children]
    if node.tag != layout.DICT:
        return items
    pairs = [list(pair) for pair in zip(items[::2], items[1::2], strict=True)]
    if any(isinstance(key, list | dict) for key, _ in pairs):
        return pairs
    mapping = {key if type(key) is str else json.dumps(key): value for key, value in pairs}
    return mapping if len(mapping) == len(pairs) else pairs


def _render_object(header: str, parts: list[Any]) -> Any:
    if header in _SCALAR_KINDS:
        with suppress(Exception):  # for example, a time zone that this machine lacks
            return str(_SCALAR_KINDS[header].join(parts))
    items = [render(part) for part in parts]
    if _CONTENT.get(header, len(items)) < len(items):
        return items[_CONTENT[header]]
    if header.startswith(layout.ENUM_PREFIX) and not any(isinstance(item, list | dict) for item in items):
        return f"{header[1:]}.{'|'.join(str(item) for item in items if item) or 0}"
    name, *names = header.split(layout.SEPARATOR)
    if len(names) != len(items):
        return {"__class__": name, "parts": items}
    fields = dict(zip(names, items, strict=True))
    match fields.pop(layout.MODEL_STATE, None):
        case [_, extra, private]:
            for more in (extra, private):
                fields |= more if isinstance(more, dict) else {}
    return {"__class__": name, **fields}
