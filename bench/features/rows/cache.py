"""Django's cache, on zmqraft and on Redis."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from bench.features.row import Setup, Trial, check, row
from bench.systems.third_party import Redis
from bench.systems.zmqraft import DjangoKeyValueServer

_PAGE_SIZE = 100


@contextlib.contextmanager
def _cache(system: type[Redis | DjangoKeyValueServer], trial: Trial) -> Iterator[Any]:
    from django.conf import settings
    from django.core.cache import caches

    with system().running(trial.directory) as cluster:
        cache_settings, environment = cluster.django_cache()
        os.environ.update(environment)
        settings.configure(SECRET_KEY="bench", CACHES={"default": cache_settings})
        yield caches["default"]


def _use(is_correct: Callable[[Any, dict[str, Any]], bool], cache: Any, trial: Trial) -> None:
    page = trial.inputs.items(_PAGE_SIZE)
    cache.set_many({**page, "one": _first(page), "count": 1})
    with trial.timed():
        results = [is_correct(cache, page) for _ in range(trial.count)]
    check(results, [True] * trial.count)
    check(cache.get_many(page), page)


def _first(page: dict[str, Any]) -> Any:
    return next(iter(page.values()))


_ON_REDIS = Setup(partial(_cache, Redis), missing_dependency=Redis().missing_dependency)
_ON_ZMQRAFT = Setup(partial(_cache, DjangoKeyValueServer), missing_dependency=DjangoKeyValueServer().missing_dependency)

for name, count, call in [
    ("get", 300, lambda cache, page: cache.get("one") == _first(page)),
    ("get-many", 50, lambda cache, page: cache.get_many(page) == page),
    ("set", 300, lambda cache, page: cache.set("one", _first(page)) is None),
    ("set-many", 50, lambda cache, page: cache.set_many(page) == []),
    ("incr", 300, lambda cache, _: cache.incr("count") > 1),
]:
    row(f"ref.redis-django-{name}", _ON_REDIS, count)(partial(_use, call))
    row(f"django.{name}", _ON_ZMQRAFT, count, f"ref.redis-django-{name}")(partial(_use, call))
