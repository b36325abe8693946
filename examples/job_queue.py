"""A job queue shared by workers on any host. If a worker crashes, its job is requeued.

Start workers on three hosts with `python job_queue.py a` (or b or c). Enqueue jobs on any host with
`python job_queue.py`, one per line of input.
"""

import sys
import time

from zmqraft import Client, Peer, Queue, Replicated, Table, command

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Jobs(Replicated):
    def __init__(self) -> None:
        self.pending: Queue[str] = Queue()
        self.running: Table[int, str] = Table()  # by claim number

    @command
    def add(self, text: str) -> None:
        self.pending.append(text)

    @command
    def claim(self) -> tuple[int, str] | None:
        if not self.pending:
            return None  # another worker claimed the last job
        claim = self.revision
        self.running[claim] = self.pending.popleft()
        self.call_later(60, self.requeue, claim)
        return claim, self.running[claim]

    @command
    def finish(self, claim: int) -> None:
        self.running.pop(claim, None)

    @command
    def requeue(self, claim: int) -> None:
        if claim in self.running:
            self.pending.append(self.running.pop(claim))


def work(me: str) -> None:
    jobs = Jobs()
    with Peer(me, PEERS, jobs, data_dir="jobs", secret="jobs", timeout=None) as peer:
        for _ in peer.changes(jobs):
            while jobs.pending and (job := peer.apply(jobs.claim)):
                claim, text = job
                time.sleep(1)  # a real worker would run the job here
                peer.apply(jobs.finish, claim)
                print("done:", text, flush=True)


def add_jobs() -> None:
    with Client(PEERS, secret="jobs", timeout=None) as client:
        for line in sys.stdin:
            client.apply(Jobs.add, line.strip())


if len(sys.argv) > 1:
    work(sys.argv[1])
else:
    add_jobs()
