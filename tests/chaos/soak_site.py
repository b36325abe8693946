"""The views that the web soak adds to the example site. As a script, it is a job worker."""

import signal
import threading
import time

from django.core.cache import cache
from django.http import HttpRequest, JsonResponse
from django.urls import path
from limits import parse
from limits.strategies import FixedWindowRateLimiter

from zmqraft import JobQueue
from zmqraft.contrib.limits import RaftStorage

#: Makes a light load fill the retained history within minutes, so that compaction has work to do.
PADDING = "x" * 8000

storage = RaftStorage(f"zmqraft://{cache.connection.location}")


def visit(request: HttpRequest, user: str, number: int) -> JsonResponse:
    request.session.update({"visits": request.session.get("visits", 0) + 1, "padding": PADDING})
    job = {"name": f"{user}/{number}", "is_flaky": number % 50 == 0, "padding": PADDING}
    cache.connection.client.apply(JobQueue.put, job)
    hits, total = storage.incr(user, 86400), storage.incr("everyone", 86400)
    return JsonResponse({"session": request.session["visits"], "hits": hits, "total": total})


def pass_by(request: HttpRequest, user: str, number: int) -> JsonResponse:
    """Leave a session and a rate limit key behind, which only expiry removes."""
    request.session["padding"] = PADDING
    request.session.set_expiry(60)
    return JsonResponse({"is_allowed": FixedWindowRateLimiter(storage).hit(parse("1/minute"), user, str(number))})


def work() -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    for job in JobQueue.consume(cache.connection.client, stop=stop):
        with job:
            if job.payload.get("is_flaky") and job.attempts == 1:
                raise RuntimeError("the first attempt fails")
            if "seconds" in job.payload:
                print("started", job.payload["name"])
                time.sleep(job.payload["seconds"])
            print("done", job.payload["name"])


urlpatterns = [path("visit/<user>/<int:number>", visit), path("pass/<user>/<int:number>", pass_by)]

if __name__ == "__main__":
    work()
