"""A distributed lock: only one process at a time writes the report.

The first process is the only peer, and the others are observers. To tolerate the loss of a machine, list three peers,
as in counter.py.
"""

from zmqraft import Lock, Peer


def write_report(lock: Lock) -> None:
    """Write with a fencing token. The storage must reject tokens lower than the highest one it has seen.

    This fences off a process that was paused and lost its lock without noticing.
    """
    lock.check()
    print(f"writing with token {lock.token}")


with (
    Peer("a", {"a": "127.0.0.1:8047"}, [], data_dir="locks", secret="demo") as peer,
    peer.lock("report", ttl=10) as lock,  # renewed until the end of the block
):
    write_report(lock)
    write_report(lock)
