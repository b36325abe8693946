"""A pytest plugin that limits pytest-random-order to the order of files, which is what pytest-xdist varies."""

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.random_order(disabled=True))
