"""Django's settings, which all tests in a process share."""

import django
from django.conf import settings


def configure_django() -> None:
    if not settings.configured:
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
        settings.configure(DATABASES={"default": database}, SECRET_KEY="test")
        django.setup()
