"""Mount a small file system on a loop device. Needs root."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from support.process import run_checked


@contextlib.contextmanager
def mounted(path: Path, *, size_mib: int) -> Iterator[Path]:
    """Create a directory, and mount an ext4 file system of ``size_mib`` MiB there."""
    image = path.with_name(path.name + ".image")
    path.mkdir(parents=True)
    with image.open("wb") as content:
        content.truncate(size_mib << 20)
    try:
        run_checked("mkfs.ext4", "-q", "-F", image)
        run_checked("mount", "-o", "loop", image, path)
        try:
            yield path
        finally:
            # Lazily, because a process of a failed test may still use it.
            run_checked("umount", "--lazy", path)
    finally:
        image.unlink()


@contextlib.contextmanager
def bound(source: Path, target: Path) -> Iterator[None]:
    """Bind-mount a file or directory at an existing ``target``."""
    run_checked("mount", "--bind", source, target)
    try:
        yield
    finally:
        run_checked("umount", "--lazy", target)
