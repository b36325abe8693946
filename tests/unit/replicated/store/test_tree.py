"""The immutable B+tree, in both builds, with dict and sorted as the oracle."""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Iterable, Iterator
from itertools import pairwise
from types import ModuleType
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.builds import COMPILED, build_module
from zmqraft.replicated.store import _tree
from zmqraft.replicated.store._tree import _FANOUT, _LEAF_SIZE, EMPTY

#: A leaf holds four of these.
VALUE = bytes(100)
#: Enough keys for three levels, so that inner nodes split and merge.
SIZE = 16 * _FANOUT
NUMBERS = st.integers(0, SIZE)
#: Sizes on both sides of the limits for a short size and for a leaf.
VALUE_SIZES = [0, 20, 100, 254, 255, _LEAF_SIZE, 70_000]
#: Each puts or deletes a range of keys, because single operations would rarely change the shape of a tree.
RUNS = st.tuples(st.none() | st.sampled_from(VALUE_SIZES[:-1]), NUMBERS, NUMBERS, st.sampled_from([1, 1, 2, 7, 100]))


@pytest.fixture(scope="session")
def tree(build: str) -> ModuleType:
    return build_module("tree", build)


def key_of(number: int) -> bytes:
    return number.to_bytes(2)


def odd_key_of(number: int) -> bytes:
    """These keys differ in length, are prefixes of each other, and have NUL and high bytes. One is empty."""
    return number.to_bytes(2, "little").rstrip(b"\0") + bytes(300 * (number % 100 == 99))


def filled(tree: ModuleType, numbers: Iterable[int]) -> Any:
    root = EMPTY
    for number in numbers:
        root, _ = tree.put(root, key_of(number), VALUE)
    return root


def built(tree: ModuleType, model: dict[bytes, bytes]) -> Any:
    return _tree.build(*tree.cut(b"".join(_tree._pack(field) for item in sorted(model.items()) for field in item)))


def nodes(node: Any) -> Iterator[Any]:
    yield node
    if type(node) is tuple:
        for child in node[1]:
            yield from nodes(child)


def checked_height(node: Any, low: Any = None, high: Any = None) -> int:
    """Assert the invariants of a node whose keys must be within these bounds."""
    keys = [key for key, _ in _tree.items(node)] if type(node) is bytes else node[0]
    assert keys
    assert all(left < right for left, right in pairwise(keys))
    assert low is None or low <= keys[0]
    assert high is None or keys[-1] < high
    if type(node) is bytes:
        return 1
    assert len(node[1]) <= _FANOUT
    assert high is None or len(node[1]) >= _FANOUT // 4, "only the right edge may be underfull"
    bounds = pairwise([low, *keys, high])
    (height,) = {checked_height(child, *bound) for child, bound in zip(node[1], bounds, strict=True)}
    return height + 1


@settings(max_examples=40)
@given(to_key=st.sampled_from([key_of, odd_key_of]), size=NUMBERS, runs=st.lists(RUNS, min_size=1, max_size=6))
def test_every_version_matches_dict(tree: ModuleType, to_key: Any, size: int, runs: list[Any]) -> None:
    model = dict.fromkeys(map(to_key, range(size)), VALUE)
    root = built(tree, model)
    versions = [(root, dict(model))]
    for version, (value_size, first, last, step) in enumerate(runs):
        for key in map(to_key, range(first, last, step if first < last else -step)):
            expected = model.pop(key, None)
            assert tree.get(root, key) == expected
            if value_size is not None:
                model[key] = (bytes([version, *key]) * value_size)[:value_size]
            root, old = tree.delete(root, key) if value_size is None else tree.put(root, key, model[key])
            assert old == expected
        versions.append((root, dict(model)))
    for root, model in versions:
        assert list(tree.items(root)) == sorted(model.items())
        assert checked_height(root) if model else root == EMPTY


@given(size=NUMBERS, start=st.none() | NUMBERS.map(key_of), stop=st.none() | NUMBERS.map(key_of))
def test_ranges_match_sorted(tree: ModuleType, size: int, start: bytes | None, stop: bytes | None) -> None:
    model = {key_of(number): b"%100d" % number for number in range(0, size, 2)}
    root = built(tree, model)
    rest = [item for item in model.items() if start is None or start <= item[0]]
    expected = [item for item in rest if stop is None or item[0] < stop]
    assert list(tree.items(root, start, stop)) == expected
    assert list(tree.items(root, start, stop, reverse=True)) == expected[::-1]
    chunks = list(tree.leaves(root, start))
    assert list(tree.items(b"".join(chunks))) == rest
    assert all(chunks)


@pytest.mark.parametrize("reverse", [False, True])
def test_first_item_visits_one_path(tree: ModuleType, reverse: bool) -> None:
    keys, children = filled(tree, range(SIZE))
    # Visiting any of the other children would raise.
    poison = (None,) * len(keys)
    root = (keys, poison + children[-1:] if reverse else children[:1] + poison)
    assert next(tree.items(root, reverse=reverse))[0] == key_of(SIZE - 1 if reverse else 0)


@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
def test_shrinks_with_deletions(tree: ModuleType, order: str, seed: int) -> None:
    numbers = sorted(range(SIZE), reverse=order == "descending")
    if order == "random":
        random.Random(seed).shuffle(numbers)
    root = filled(tree, numbers)
    assert checked_height(root) == 3
    for count, number in enumerate(numbers):
        if count % 50 == 0:
            checked_height(root)
            assert max(map(len, tree.leaves(root))) <= _LEAF_SIZE
        root, old = tree.delete(root, key_of(number))
        assert old == VALUE
    assert root == EMPTY


def test_appends_leave_full_leaves(tree: ModuleType) -> None:
    root = filled(tree, range(SIZE))
    assert list(tree.leaves(root)) == tree.cut(b"".join(tree.leaves(root)))[1]


def test_descending_puts_behind_full_leaf_keep_leaves_filled(tree: ModuleType) -> None:
    assert len(list(tree.leaves(filled(tree, [*range(4), *range(SIZE, 4, -1)])))) <= SIZE // 2


def test_put_copies_one_path(tree: ModuleType) -> None:
    before = filled(tree, range(SIZE))
    after, _ = tree.put(before, key_of(7), b"new")
    assert len({*map(id, nodes(after))} - {*map(id, nodes(before))}) == checked_height(after)


def test_neighbors_of_large_value_stop_copying_it(tree: ModuleType) -> None:
    root, _ = tree.put(filled(tree, range(4)), key_of(1), large := bytes(VALUE_SIZES[-1]))
    for number in (0, 2):
        root, _ = tree.put(root, key_of(number), VALUE)
    assert list(tree.items(max(tree.leaves(root), key=len))) == [(key_of(1), large)]


@pytest.mark.parametrize("size", [0, 1, SIZE])
def test_deleting_missing_key_returns_same_tree(tree: ModuleType, size: int) -> None:
    root = filled(tree, range(size))
    same, old = tree.delete(root, b"missing")
    assert same is root
    assert old is None


@pytest.mark.parametrize("item", [(1, b"value"), (b"key", "value"), (b"key", None)])
def test_rejects_other_types(tree: ModuleType, item: tuple[Any, Any]) -> None:
    with pytest.raises(TypeError):
        tree.put(EMPTY, *item)


def test_cut_rejects_incomplete_item(tree: ModuleType) -> None:
    data, _ = tree.put(EMPTY, b"key", bytes(300))
    for incomplete in [b"\xff" * 9, *(data[:size] for size in range(1, len(data)))]:
        with pytest.raises(ValueError, match="incomplete"):
            tree.cut(incomplete)


def test_releases_leaves(tree: ModuleType) -> None:
    root = filled(tree, range(SIZE))
    leaves = [node for node in nodes(root) if type(node) is bytes]
    for number in range(0, SIZE, 7):
        root = tree.delete(tree.put(root, key_of(number), VALUE * 2)[0], key_of(number + 1))[0]
    assert list(tree.items(root))
    del root
    copies = [bytes(bytearray(leaf)) for leaf in leaves]
    assert [*map(sys.getrefcount, leaves)] == [*map(sys.getrefcount, copies)]


def test_garbage_collector_untracks_all_nodes(tree: ModuleType) -> None:
    root = built(tree, dict.fromkeys(map(key_of, range(0, 2 * SIZE, 2)), VALUE))
    for number in range(1, SIZE, 2):
        root, _ = tree.put(root, key_of(number), VALUE)
    parts = [part for node in nodes(root) if type(node) is tuple for part in (node, *node)]
    # In the worst case, a collection untracks only one level of tuples, and each node has two.
    for _ in range(2 * checked_height(root)):
        if any(map(gc.is_tracked, parts)):
            gc.collect()
    assert not any(map(gc.is_tracked, parts))


@pytest.mark.parametrize("build", [COMPILED])
def test_builds_make_same_nodes(build: str, seed: int) -> None:
    choices = random.Random(seed).choices
    keys = [*map(key_of, range(SIZE // 2)), *map(odd_key_of, choices(range(SIZE), k=SIZE))]
    values = map(bytes, choices(VALUE_SIZES, [9, 9, 9, 2, 2, 2, 1], k=len(keys)))
    modules, roots = [_tree, build_module("tree", build)], [EMPTY, EMPTY]
    for key, value in zip(keys, values, strict=True):
        roots = [module.put(root, key, value)[0] for module, root in zip(modules, roots, strict=True)]
    data = b"".join(_tree.leaves(roots[0]))
    assert modules[0].cut(data) == modules[1].cut(data)
    assert modules[0].summarize(data) == modules[1].summarize(data)
    for key in reversed(keys):
        assert roots[0] == roots[1]
        roots = [module.delete(root, key)[0] for module, root in zip(modules, roots, strict=True)]
