"""Workers on any host take jobs from one queue. If a worker dies, another one gets its job.

Start workers on three hosts with `python job_queue.py a` (or b or c). Add jobs on any host with `python job_queue.py`,
one per line of input.
"""

import sys
import time
from datetime import datetime, timedelta

from zmqraft import Client, Peer, Replicated, command

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Jobs(Replicated):
    """Jobs by number: those that are waiting, and those that a worker has taken."""

    def __init__(self) -> None:
        self.waiting: dict[int, str] = {}
        self.taken: dict[int, str] = {}
        self.ends: dict[int, datetime] = {}

    @command
    def add(self, text: str) -> int:
        self.waiting[self.log_index] = text
        return self.log_index

    @command
    def take(self) -> tuple[int, str] | None:
        if not self.waiting:
            return None  # another worker was faster
        number = next(iter(self.waiting))
        self.taken[number] = self.waiting.pop(number)
        self.ends[number] = self.now + timedelta(minutes=1)
        return number, self.taken[number]

    @command
    def finish(self, number: int) -> None:
        for jobs in (self.waiting, self.taken, self.ends):
            jobs.pop(number, None)

    def expires_at(self) -> datetime | None:
        return next(iter(self.ends.values()), None)  # the oldest one

    def expire(self) -> None:
        for number in [number for number, end in self.ends.items() if end <= self.now]:
            self.waiting[number] = self.taken.pop(number)
            del self.ends[number]


def work(me: str) -> None:
    jobs = Jobs()
    with Peer(me, PEERS, jobs, data_dir="jobs", secret="jobs", timeout=None) as peer:
        for _ in peer.changes(jobs):
            # Without a look at the queue, each worker would wake the others with its calls, even if there is no job.
            while jobs.waiting and (job := peer.apply(jobs.take)):
                number, text = job
                time.sleep(1)  # a real worker would do the job here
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
