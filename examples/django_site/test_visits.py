from django.conf import settings
from django.core.cache import cache
from django.test import SimpleTestCase


class VisitTests(SimpleTestCase):
    def setUp(self):
        self.addCleanup(cache.connection.close)

    def test_session_expires(self):
        assert self.client.post("/").json() == {"yours": 1, "total": 1}
        assert self.client.get("/").json() == {"yours": 2, "total": 2}
        cache.connection.pass_time(settings.SESSION_COOKIE_AGE)
        assert self.client.get("/").json() == {"yours": None, "total": 3}
