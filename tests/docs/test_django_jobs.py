"""The snippets of docs/django.md, "Background jobs", work as written, and so does the advice for a SafeString."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.cache import cache
from django.db import connection, connections, transaction
from django.db.backends.sqlite3.base import DatabaseWrapper
from django.test import override_settings
from django.utils.safestring import SafeString

from support.apps.django_settings import configure_django
from support.docs.markdown import code_of
from zmqraft import JobQueue

configure_django()


def snippet(word: str) -> str:
    page = (Path(__file__).parents[2] / "docs/django.md").read_text(encoding="utf-8")
    (source,) = (each for each in code_of(page, "python") if word in each)
    return source


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The client of a site whose database is a file, because Django never closes one in memory."""
    monkeypatch.setattr("zmqraft.contrib.connection._objects", {})
    original = connections["default"]
    connections["default"] = DatabaseWrapper({**original.settings_dict, "NAME": tmp_path / "db"})
    caches = {"default": {"BACKEND": "zmqraft.contrib.django.RaftCache", "LOCATION": "memory"}}
    with override_settings(CACHES=caches, ZMQRAFT_OBJECTS=["zmqraft.JobQueue"]):
        yield cache.connection.client
        cache.connection.close()
    connection.close()
    connections["default"] = original


def test_worker_survives_the_loss_of_its_database_connection(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    set_handler = Mock()
    monkeypatch.setattr(signal, "signal", set_handler)

    def send_receipt(order_id: int) -> None:
        if order_id == 2:
            _, on_sigterm = set_handler.call_args.args
            on_sigterm(signal.SIGTERM, None)
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        connection.connection.close()

    for order_id in (1, 2):
        client.apply(JobQueue.put, order_id, attempts=1)
    names: dict[str, Any] = {"send_receipt": send_receipt}
    exec(snippet("BaseCommand"), names)
    names["Command"]().handle()
    assert not any(client.query(JobQueue.counts).values())


def test_job_is_queued_only_by_a_commit(client: Any) -> None:
    source = snippet("on_commit")
    with transaction.atomic():
        exec(source, {"Order": Mock(**{"objects.create.return_value.pk": 1})})
        transaction.set_rollback(True)
    assert client.query(JobQueue.counts)["ready"] == 0
    exec(source, {"Order": Mock(**{"objects.create.return_value.pk": 1})})
    assert client.query(JobQueue.counts)["ready"] == 1


def test_advice_for_a_safe_string_works(client: Any) -> None:
    value = SafeString("<b>text</b>")
    with pytest.raises(TypeError, match=r"convert it .*with ") as raised:
        client.apply(JobQueue.put, value)
    (conversion,) = re.findall(r"with (\S+\(value\))", str(raised.value))
    converted = eval(conversion, {"value": value})
    client.apply(JobQueue.put, converted)
    assert converted == value
