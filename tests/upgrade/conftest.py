from __future__ import annotations

import pytest

from upgrade.releases import Release, extract_previous, previous


@pytest.fixture(scope="session")
def old(tmp_path_factory: pytest.TempPathFactory) -> Release:
    directory = tmp_path_factory.mktemp("previous")
    extract_previous(directory)
    return previous(directory)
