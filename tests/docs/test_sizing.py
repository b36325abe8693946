"""The disk space in docs/sizing.md, "Retained entries"."""

from __future__ import annotations

import math
import re
from pathlib import Path

import pytest

from zmqraft.config.settings import CompactSettings
from zmqraft.constants import INDEX_FILE_CAPACITY, SMALL_INDEX_FILE_SIZE
from zmqraft.server.engine.disk_space import disk_size_needed
from zmqraft.storage.log.index_file import IndexFile

MIB = 1 << 20


def test_examples_match_the_formula() -> None:
    page = (Path(__file__).parents[2] / "docs" / "sizing.md").read_text()
    rows = re.findall(r"^\| (plain log|state machine) (.* bytes .*)", page.replace(",", ""), re.MULTILINE)
    assert len(rows) == 4
    for peer, cells in rows:
        kept_mib, entry_size, snapshot_mib, disk_mib = map(int, re.findall(r"\d+", cells))
        compact = CompactSettings(keep_bytes=kept_mib * MIB, discard=peer == "plain log")
        size = disk_size_needed(compact, entry_size=entry_size, snapshot_size=snapshot_mib * MIB, write_rate=5 * MIB)
        assert math.ceil(size / MIB) == disk_mib


@pytest.mark.parametrize("entry_size", [21, 50, 512, 65536])
def test_formula_covers_the_files_of_two_logs(tmp_path: Path, entry_size: int) -> None:
    file = IndexFile.create(str(tmp_path / "file"), 1, INDEX_FILE_CAPACITY)
    file.close()
    data_size = min(INDEX_FILE_CAPACITY * entry_size, SMALL_INDEX_FILE_SIZE)
    file_count = 100_000  # So many that the fixed margins hide nothing.
    compact = CompactSettings(keep_bytes=file_count * data_size, discard=True)
    stored_size = 2 * file_count * (file.data_offset + data_size)
    assert stored_size <= disk_size_needed(compact, entry_size=entry_size) <= 1.03 * stored_size
