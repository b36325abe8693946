"""An empty log on a simulated disk, which records its calls and can inject failures."""

from __future__ import annotations

import pytest

from simulator.disk import SimulatedDisk
from support.storage.file_systems import ProbeFileSystem
from support.storage.logs import open_log
from zmqraft.storage import FileLog


@pytest.fixture
def disk() -> ProbeFileSystem:
    return ProbeFileSystem(SimulatedDisk())


@pytest.fixture
def log(disk: ProbeFileSystem) -> FileLog:
    return open_log(disk)
