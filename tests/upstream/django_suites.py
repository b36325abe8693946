"""Run Django's cache and session tests against our backends. The argument is Django's ``tests`` directory."""

import importlib
import sys
from types import SimpleNamespace

import django
from django.conf import settings
from django.core.cache import cache
from django.test import TestCase, override_settings
from django.test.runner import DiscoverRunner

from zmqraft.contrib.django import SessionStore

BACKEND = {"BACKEND": "zmqraft.contrib.django.RaftCache", "LOCATION": "memory"}

sys.path.insert(0, sys.argv[1])
settings.configure(
    CACHES={"default": BACKEND},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
    SECRET_KEY="test",
    USE_TZ=False,
)
django.setup()
cache_tests = importlib.import_module("cache.tests")
session_tests = importlib.import_module("sessions_tests.tests")
cache_tests.time = SimpleNamespace(sleep=cache.connection.pass_time)


# Without these two aliases, Django skips its tests of culling, as it does for Redis.
@override_settings(CACHES=cache_tests.caches_setting_for_tests(exclude={"cull", "zero_cull"}, **BACKEND))
class Cache(cache_tests.BaseCacheTests, TestCase):
    pass


class CacheSessions(session_tests.CacheSessionTests):
    pass


class CachedDatabaseSessions(session_tests.CacheDBSessionTests):
    pass


class OwnSessions(session_tests.CacheSessionTests):
    backend = SessionStore


# These tests read the session table.
@override_settings(SESSION_ENGINE="django.contrib.sessions.backends.cached_db")
class Middleware(session_tests.SessionMiddlewareTests):
    pass


sys.exit(bool(DiscoverRunner(verbosity=2).run_tests(["__main__"])))
