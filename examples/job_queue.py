"""A job queue shared by workers on any host. If a worker crashes, its job is requeued.

Start workers on three hosts with `python job_queue.py a` (or b or c). Enqueue jobs on any host with
`python job_queue.py`, one per line of input.
"""

import sys
import time
from datetime import datetime, timedelta

from zmqraft import Client, Peer, Replicated, command

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Jobs(Replicated):
    """Pending and running jobs, by number."""

    def __init__(self) -> None:
        self.pending: dict[int, str] = {}
        self.running: dict[int, str] = {}
        self.deadlines: dict[int, datetime] = {}

    @command
    def add(self, text: str) -> int:
        self.pending[self.log_index] = text
        return self.log_index

    @command
    def claim(self) -> tuple[int, str] | None:
        if not self.pending:
            return None  # another worker claimed the last job
        number = next(iter(self.pending))
        self.running[number] = self.pending.pop(number)
        self.deadlines[number] = self.now + timedelta(minutes=1)
        return number, self.running[number]

    @command
    def finish(self, number: int) -> None:
        for jobs in (self.pending, self.running, self.deadlines):
            jobs.pop(number, None)

    def expires_at(self) -> datetime | None:
        return next(iter(self.deadlines.values()), None)  # the earliest deadline

    def expire(self) -> None:
        for number in [number for number, deadline in self.deadlines.items() if deadline <= self.now]:
            self.pending[number] = self.running.pop(number)
            del self.deadlines[number]


def work(me: str) -> None:
    jobs = Jobs()
    with Peer(me, PEERS, jobs, data_dir="jobs", secret="jobs", timeout=None) as peer:
        for _ in peer.changes(jobs):
            # Check the queue first. Every command counts as a change, so idle workers would keep waking each other.
            while jobs.pending and (job := peer.apply(jobs.claim)):
                number, text = job
                time.sleep(1)  # a real worker would run the job here
                peer.apply(jobs.finish, number)
                print("done:", text, flush=True)


def add_jobs() -> None:
    with Client(PEERS, secret="jobs", timeout=None) as client:
        for line in sys.stdin:
            print("job", client.apply(Jobs.add, line.strip()), flush=True)


if len(sys.argv) > 1:
    work(sys.argv[1])
else:
    add_jobs()
