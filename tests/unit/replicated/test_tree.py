"""The immutable B+tree, in both builds, with dict and sorted as the oracle."""

from __future__ import annotations

import gc
import random
import sys
from collections.abc import Iterator
from itertools import pairwise
from types import ModuleType
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.builds import COMPILED, build_module
from zmqraft.replicated.store import _tree
from zmqraft.replicated.store._tree import _FANOUT, _FILL_MIN, EMPTY

#: Enough keys for three levels, so that inner nodes split and merge.
SIZE = 3 * _FANOUT**2
NUMBERS = st.integers(-1, SIZE)
#: Each puts or deletes a range of keys, because single operations would rarely change the shape of a tree.
RUNS = st.tuples(st.booleans(), NUMBERS, NUMBERS, st.sampled_from([1, 1, 2, 7, 100]))
#: The bytes keys differ in length, are prefixes of each other, and have NUL and high bytes.
KEY_TYPES = st.sampled_from([int, lambda number: (number + 1).to_bytes(2, "little").removesuffix(b"\0")])


@pytest.fixture(scope="session")
def tree(build: str) -> ModuleType:
    return build_module("tree", build)


def filled(tree: ModuleType, keys: Any) -> Any:
    root = EMPTY
    for key in keys:
        root, _ = tree.put(root, key, b"value")
    return root


def nodes(node: Any) -> Iterator[Any]:
    yield node
    if len(node[0]) != len(node[1]):
        for child in node[1]:
            yield from nodes(child)


def checked_height(node: Any, low: Any = None, high: Any = None) -> int:
    """Assert the invariants of a node whose keys must be within these bounds."""
    keys, slots = node
    assert keys
    assert len(slots) <= _FANOUT
    assert all(left < right for left, right in pairwise(keys))
    assert low is None or low <= keys[0]
    assert high is None or keys[-1] < high
    assert high is None or len(slots) >= _FILL_MIN, "only the right edge may be underfull"
    if len(keys) == len(slots):
        return 1
    bounds = pairwise([low, *keys, high])
    (height,) = {checked_height(child, *bound) for child, bound in zip(slots, bounds, strict=True)}
    return height + 1


@settings(max_examples=40)
@given(key_type=KEY_TYPES, size=NUMBERS, runs=st.lists(RUNS, min_size=1, max_size=6))
def test_every_version_matches_dict(tree: ModuleType, key_type: Any, size: int, runs: list[Any]) -> None:
    model = dict.fromkeys(sorted(map(key_type, range(size))), b"")
    root = _tree.build(list(model), list(model.values()))
    versions = [(root, dict(model))]
    for version, (is_put, first, last, step) in enumerate(runs):
        for key in map(key_type, range(first, last, step if first < last else -step)):
            expected = model.pop(key, None)
            assert tree.get(root, key) == expected
            if is_put:
                model[key] = f"{version} {key}".encode()
            root, old = tree.put(root, key, model[key]) if is_put else tree.delete(root, key)
            assert old == expected
        versions.append((root, dict(model)))
    for root, model in versions:
        assert list(tree.items(root)) == sorted(model.items())
        assert checked_height(root) if model else root is EMPTY


@given(size=NUMBERS, start=st.none() | NUMBERS, stop=st.none() | NUMBERS)
def test_ranges_match_sorted(tree: ModuleType, size: int, start: int | None, stop: int | None) -> None:
    model = {key: b"%d" % key for key in range(0, size, 2)}
    root = _tree.build(list(model), list(model.values()))
    rest = [item for item in model.items() if start is None or start <= item[0]]
    expected = [item for item in rest if stop is None or item[0] < stop]
    assert list(tree.items(root, start, stop)) == expected
    assert list(tree.items(root, start, stop, reverse=True)) == expected[::-1]
    chunks = list(tree.leaves(root, start))
    assert [item for chunk in chunks for item in zip(*chunk, strict=True)] == rest
    assert all(keys for keys, _ in chunks)


@pytest.mark.parametrize("reverse", [False, True])
def test_first_item_visits_one_path(tree: ModuleType, reverse: bool) -> None:
    keys, children = filled(tree, range(SIZE))
    # Visiting any of the other children would raise.
    poison = (None,) * len(keys)
    root = (keys, poison + children[-1:] if reverse else children[:1] + poison)
    assert next(tree.items(root, reverse=reverse))[0] == (SIZE - 1 if reverse else 0)


@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
def test_shrinks_with_deletions(tree: ModuleType, order: str, seed: int) -> None:
    keys = sorted(range(SIZE), reverse=order == "descending")
    if order == "random":
        random.Random(seed).shuffle(keys)
    root = filled(tree, keys)
    assert checked_height(root) == 3
    for count, key in enumerate(keys):
        if count % 50 == 0:
            checked_height(root)
        root, old = tree.delete(root, key)
        assert old == b"value"
    assert root is EMPTY


def test_appends_leave_full_leaves(tree: ModuleType) -> None:
    assert {len(keys) for keys, _ in tree.leaves(filled(tree, range(SIZE)))} == {_FANOUT}


def test_descending_puts_behind_full_leaf_keep_leaves_filled(tree: ModuleType) -> None:
    checked_height(filled(tree, [*range(_FANOUT), *range(SIZE, _FANOUT, -1)]))


def test_put_copies_one_path_and_keeps_key_object(tree: ModuleType) -> None:
    key = 10**30
    before = filled(tree, [*range(SIZE), key])
    after, _ = tree.put(before, int(str(key)), b"new")
    assert next(tree.items(after, key))[0] is key
    assert len({*map(id, nodes(after))} - {*map(id, nodes(before))}) == checked_height(after)


@pytest.mark.parametrize("size", [0, 1, SIZE])
def test_deleting_missing_key_returns_same_tree(tree: ModuleType, size: int) -> None:
    root = filled(tree, range(size))
    same, old = tree.delete(root, -1)
    assert same is root
    assert old is None


def test_rejects_key_of_other_type(tree: ModuleType) -> None:
    with pytest.raises(TypeError):
        tree.put(filled(tree, [b"key"]), 1, b"value")


def test_build_rejects_unequal_lengths() -> None:
    with pytest.raises(ValueError, match="2 keys and 1 values"):
        _tree.build([1, 2], [b"value"])


def test_releases_keys_and_values(tree: ModuleType) -> None:
    keys = [b"key %d" % number for number in range(SIZE)]
    before = [sys.getrefcount(key) for key in keys]
    root = EMPTY
    for index in [*range(SIZE), *range(SIZE)]:
        root = tree.put(root, keys[index], keys[index])[0]
    for index in range(SIZE - 100):
        root = tree.delete(root, keys[index])[0]
    assert len(list(tree.items(root))) == 100
    del root
    assert [sys.getrefcount(key) for key in keys] == before


def test_garbage_collector_untracks_all_nodes(tree: ModuleType) -> None:
    root = _tree.build(range(0, 2 * SIZE, 2), [b"value"] * SIZE)
    for key in range(1, SIZE, 2):
        root, _ = tree.put(root, key, b"value")
    parts = [part for node in nodes(root) for part in (node, *node)]
    # In the worst case, a collection untracks only one level of tuples, and each node has two.
    for _ in range(2 * checked_height(root)):
        if any(map(gc.is_tracked, parts)):
            gc.collect()
    assert not any(map(gc.is_tracked, parts))


@pytest.mark.parametrize("build", [COMPILED])
def test_builds_make_same_nodes(build: str, seed: int) -> None:
    keys = [*range(SIZE // 2), *random.Random(seed).choices(range(SIZE), k=SIZE)]
    modules = [_tree, build_module("tree", build)]
    roots = [filled(module, keys) for module in modules]
    for key in reversed(keys):
        assert roots[0] == roots[1]
        roots = [module.delete(root, key)[0] for module, root in zip(modules, roots, strict=True)]
