"""Runs a peer under cProfile. ``python -m bench.profiled_peer FILE -c CONFIG ID`` runs ``zmqraft run -c CONFIG ID``.

Only the peer's main loop is profiled, the thread that owns the sockets. When it ends, the profile is written to FILE
for `pstats`. cProfile does not see compiled functions, so their time counts for their callers.
"""

from __future__ import annotations

import cProfile
import sys
import threading
from pathlib import Path

#: The beginning of the thread's name in server/runtime/peer.py. The peer's id follows.
_THREAD_PREFIX = "zmqraft "


def profile_thread(name: str, path: Path) -> None:
    """Profile the thread with this name, and write the profile to ``path`` when the thread ends."""
    run = threading.Thread.run

    def profiled(thread: threading.Thread) -> None:
        if thread.name != name:
            run(thread)
            return
        profile = cProfile.Profile()
        try:
            profile.runcall(run, thread)
        finally:
            profile.dump_stats(path)

    setattr(threading.Thread, "run", profiled)  # noqa: B010  (mypy takes the assignment for a mistake)


def main() -> int:
    from zmqraft.cli import main as zmqraft_main

    path, *arguments = sys.argv[1:]
    profile_thread(f"{_THREAD_PREFIX}{arguments[-1]}", Path(path))
    return zmqraft_main(["run", *arguments])


if __name__ == "__main__":
    sys.exit(main())
