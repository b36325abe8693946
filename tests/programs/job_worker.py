"""Prints the payload of each job, but hangs on some first attempts. The arguments are the secret and the URLs."""

import sys
import time

from zmqraft import Client, JobQueue

with Client(sys.argv[2:], secret=sys.argv[1]) as client:
    for job in JobQueue.consume(client, ttl=3):
        with job:
            if job.payload % 200 == 50 and job.attempts == 1:
                print("stuck", flush=True)
                time.sleep(3600)
            print(job.payload, flush=True)
