"""Annotations may name what is defined later, or only under TYPE_CHECKING. Since Python 3.14, they need no quotes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeAlias

import pytest

from support.virtual.inline_cluster import InlinePeer
from zmqraft.replicated.agent.owner import code_digest
from zmqraft.replicated.store.codec.discovery import field_types, find_classes

IMPORTS = """
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypedDict
import attrs
from support.apps import values
from zmqraft import Replicated, command, query
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
"""
SHOP = """
class Shop(Replicated):
    items: Sequence[Item]

    def __init__(self) -> None:
        self.items = []

    @command
    def add(self, item: Item | Sequence[Item]) -> Item:
        self.items.append(item)
        return item

    @query
    def all(self, options: Mapping[str, Item] | None = None) -> Sequence[Item]:
        return list(self.items)
"""
ITEM = """
{}
    tags: Sequence[str]
    count: int
    parent: Item | None
"""
KINDS = ["@dataclass\nclass Item:", "@attrs.define\nclass Item:", "class Item(NamedTuple):"]

Load: TypeAlias = Callable[[str], Any]


@pytest.fixture(params=["strings", "lazy"])
def load(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Load:
    """Run source code as a module, with either kind of deferred annotations."""
    header = ""
    if request.param == "strings":
        header = "from __future__ import annotations\n"
    elif sys.version_info < (3, 14):
        pytest.skip("needs Python 3.14")

    def run(source: str) -> Any:
        module = ModuleType("forward_app")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        # Otherwise, the code would inherit the __future__ import of this file.
        exec(compile(header + IMPORTS + source, "forward_app.py", "exec", dont_inherit=True), vars(module))
        return module

    return run


@pytest.mark.parametrize("kind", KINDS)
def test_commands_and_queries(load: Load, kind: str) -> None:
    app = load(SHOP + ITEM.format(kind))
    item = app.Item(["new"], 1, None)
    peer = InlinePeer(shop := app.Shop())
    assert peer.apply(shop.add, item) == item
    assert shop.all() == [item]
    with pytest.raises(TypeError, match="missing a required argument"):
        peer.apply(shop.add)


def test_annotation_may_be_any_expression(load: Load) -> None:
    source = """
from typing import Annotated
LIMITS = {"gt": 0}

class Shop(Replicated):
    @command
    def add(self, count: Annotated[int, dict(**LIMITS), f"within {LIMITS}", ", ".join(LIMITS)]) -> int:
        return count
"""
    peer = InlinePeer(shop := load(source).Shop())
    assert peer.apply(shop.add, 1) == 1


@pytest.mark.parametrize(
    "hint",
    ["Sequence[values.Point]", "Mapping[str, list[values.Point]]", "values.Point | Sequence", "list[Row]"],
)
@pytest.mark.parametrize("member", ["@command\n    def add(self, item: {}): ...", "items: {}"])
def test_finds_class_beside_an_undefined_name(load: Load, member: str, hint: str) -> None:
    row = "class Row(TypedDict):\n    points: Sequence[values.Point]\n"
    app = load(f"class Shop(Replicated):\n    {member.format(hint)}\n{row}")
    assert find_classes([app.Shop], [])["Point"] == [app.values.Point]


def test_method_may_have_the_name_of_a_type(load: Load) -> None:
    """A lazy annotation sees the whole class body, so there, `list` is the method."""
    app = load("class Shop(Replicated):\n    @query\n    def list(self) -> list[values.Point]: ...")
    assert find_classes([app.Shop], [])["Point"] == [app.values.Point]


@pytest.mark.parametrize("kind", KINDS)
def test_type_gate_knows_the_fields_that_can_be_resolved(load: Load, kind: str) -> None:
    app = load(ITEM.format(kind))
    assert field_types(app.Item, "tags", []) == ()
    assert field_types(app.Item, "count", []) == ("int",)
    assert "Item" in field_types(app.Item, "parent", [])


def test_code_digest_does_not_depend_on_whether_annotations_were_read(load: Load) -> None:
    """Python caches them in the class, and the workers of a web server compare their digests."""
    app = load(SHOP + ITEM.format(KINDS[0]))
    before = code_digest(app.Shop)
    find_classes([app.Shop], [])
    assert code_digest(app.Shop) == before
