"""A job queue. Start any number of workers with `python job_queue.py`, and add jobs with `python job_queue.py ada`."""

import signal
import sys
import threading
import time
from dataclasses import dataclass

from zmqraft import JobQueue, Peer


@dataclass
class Email:
    to: str


def send(email: Email) -> None:
    time.sleep(1)  # the real work
    print("sent to", email.to, flush=True)


jobs, stop = JobQueue[Email](), threading.Event()
with Peer.local(jobs, "jobs") as peer:  # in production: Peer.from_env(jobs)
    if recipients := sys.argv[1:]:
        for recipient in recipients:
            peer.apply(jobs.put, Email(recipient))
    else:
        signal.signal(signal.SIGTERM, lambda *_: stop.set())
        for job in jobs.consume(peer, stop=stop):
            with job:  # after an exception or a crash, the job is retried
                send(job.payload)
