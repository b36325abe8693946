"""Only one process at a time writes a report, however many run this.

The first process is the only peer of the cluster, and the others observe it. To survive the loss of a machine, list
three peers, as in counter.py.
"""

from zmqraft import Lease, Peer


def write_report(lease: Lease) -> None:
    """Write with a fencing token. The storage must refuse tokens lower than the highest one it has seen.

    That keeps out a process that was paused, and has lost its lock without noticing.
    """
    lease.check()
    print(f"writing with token {lease.token}")


with (
    Peer("a", {"a": "127.0.0.1:8047"}, [], data_dir="locks", secret="demo") as peer,
    peer.lock("report", ttl=10) as lease,  # renewed until the end of the block
):
    write_report(lease)
    write_report(lease)
