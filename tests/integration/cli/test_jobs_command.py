"""``zmqraft jobs`` and ``zmqraft kv``, on nested objects."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.command import assert_fails_in_one_line, free_url, printed, run_command
from zmqraft import JobQueue, KeyValue, Peer, Replicated, command


@dataclass
class Email:
    to: str


class Shop(Replicated):
    version = 3

    def __init__(self) -> None:
        self.emails = JobQueue[Email]()
        self.reports = JobQueue()
        self.cache = KeyValue()

    @command
    def order(self) -> int:
        self.reports.put("report")
        return self.emails.put(Email("later"), delay=3600)


def test_list_retry_and_cancel(tmp_path: Path) -> None:
    cluster = ("-u", url := free_url(), "-k", "s")

    def listed(*options: str) -> list[Any]:
        return [json.loads(line) for line in printed("jobs", "list", *cluster, "--json", *options).splitlines()]

    with Peer("a", {"a": url}, shop := Shop(), data_dir=tmp_path, secret="s") as peer, peer.lease(ttl=600) as lease:
        poison = str(peer.apply(shop.emails.put, Email("poison"), attempts=1))
        for job in shop.emails.consume(peer, wait=0):
            with job:
                raise ValueError("\x1b[2J" + "long" * 2000)
        stuck, ambiguous = str(peer.apply(shop.emails.put, Email("stuck"))), str(peer.apply(shop.order))
        peer.apply(shop.emails.take, lease.id, label="web:17")
        assert [job["state"] for job in listed()] == ["dead", "running", "delayed", "ready"]
        text = printed("jobs", "list", *cluster, poison).decode()
        assert all(part in text for part in ("Shop.emails  dead", "attempts 1/1", '"poison"', __file__, "ValueError"))
        assert "\x1b" not in text

        assert_fails_in_one_line(run_command("jobs", "cancel", *cluster, poison, stuck), "is running on web:17")
        assert_fails_in_one_line(run_command("jobs", "cancel", *cluster, poison, "999"), "has the id 999")
        assert_fails_in_one_line(run_command("jobs", "cancel", *cluster, ambiguous), "pass --queue")
        printed("jobs", "retry", *cluster, "--force", stuck)
        assert peer.apply(shop.emails.take, lease.id).attempts == 1
        printed("jobs", "cancel", *cluster, "--force", stuck)
        printed("jobs", "retry", *cluster, poison)
        printed("jobs", "cancel", *cluster, "--state", "ready", "--queue", "Shop.emails", "--yes")
        assert [job["state"] for job in listed()] == ["delayed", "ready"]


def test_kv_deletes_any_number_of_keys_from_a_nested_store(tmp_path: Path) -> None:
    with Peer("a", {"a": (url := free_url())}, shop := Shop(), data_dir=tmp_path, secret="s") as peer:
        peer.apply(shop.cache.update, dict.fromkeys(["kept", *(f"old/{number}" for number in range(1500))], 1))
        printed("kv", "delete", "--object", "Shop.cache", "-u", url, "-k", "s", "--prefix", "old/")
        peer.refresh()
        assert [*shop.cache] == ["kept"]
