"""Run each scheduled job on one host: `ZMQRAFT_ID=a python scheduler.py`, and likewise with b and c.

If that host fails, another one takes over, starting with the missed or interrupted jobs.
"""

import asyncio
from datetime import UTC, datetime

from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.triggers.cron import CronTrigger

from zmqraft import KeyValue
from zmqraft.asyncio import Peer


async def write_report() -> None:
    print("report written", flush=True)


JOBS = {"report": (write_report, CronTrigger(minute="*", timezone="UTC"))}


async def main() -> None:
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

    async with Peer.from_env(last_runs) as peer:
        await peer.run_on_one("scheduler", run_jobs)


asyncio.run(main())
