"""Run each scheduled job on one host: `python scheduler.py a`, and likewise with b and c.

If that host fails, another one takes over, starting with the missed or interrupted jobs.
"""

import asyncio
import sys
from datetime import UTC, datetime

from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.triggers.cron import CronTrigger

from zmqraft import KeyValue
from zmqraft.asyncio import Peer

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


async def write_report() -> None:
    print("report written", flush=True)


JOBS = {"report": (write_report, CronTrigger(minute="*", timezone="UTC"))}


async def main(me: str) -> None:
    last_runs = KeyValue()

    async def run(name: str) -> None:
        started_at = datetime.now(UTC)
        await JOBS[name][0]()
        await peer.apply(last_runs.put, name, started_at)

    async def run_jobs() -> None:
        scheduler, now = AsyncIOScheduler(), datetime.now(UTC)
        for name, (_, trigger) in JOBS.items():
            await peer.apply(last_runs.put, name, now, revision=0)  # only if the job is new
            # If a run was missed, this time is in the past, so the job runs immediately.
            due = trigger.get_next_fire_time(last_runs[name], now)
            scheduler.add_job(run, trigger, [name], next_run_time=due, misfire_grace_time=None)
        scheduler.start()
        try:
            await asyncio.Event().wait()
        finally:
            scheduler.shutdown()

    async with Peer(me, PEERS, last_runs, data_dir="jobs", secret="jobs") as peer:
        await peer.run_on_one("scheduler", run_jobs)


asyncio.run(main(sys.argv[1]))
