"""``zmqraft timers``."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import wait_for
from support.command import assert_fails_in_one_line, free_url, printed, run_command
from zmqraft import Client, KeyValue, Peer, Replicated, Table, command
from zmqraft.replicated.store import timers


class Seats(Replicated):
    def __init__(self) -> None:
        self.users: Table[str, str] = Table()

    @command
    def hold(self, seat: str) -> None:
        self.users[seat] = "ada"

    @command
    def release_later(self, seat: str, delay: float) -> None:
        self.call_later(delay, self.release, seat)

    @command
    def release(self, seat: str) -> None:
        if self.users.pop(seat, None) is None:
            raise ValueError(f"{seat} is free")


def test_list_retry_and_cancel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "ATTEMPTS_MAX", 1)
    cluster = ("-u", url := free_url(), "-k", "s")

    def listed(*options: str) -> list[Any]:
        return [json.loads(line) for line in printed("timers", "list", *cluster, "--json", *options).splitlines()]

    with Peer("a", {"a": url}, seats := Seats(), data_dir=tmp_path, secret="s") as peer, peer.lock("job", ttl=600):
        for seat, delay in [("later", 3600), ("A1", 0), ("\x1b[2J", 0)]:
            peer.apply(seats.release_later, seat, delay)
        first, second, later = listed()
        assert listed("--state", "failed") == [first, second]
        assert first.items() >= {"command": "Seats.release", "arguments": {"seat": "A1"}, "attempts": 1}.items()
        assert first["error"].startswith("ValueError: A1 is free")
        assert (later["state"], later["error"]) == ("scheduled", None)
        text = printed("timers", "list", *cluster).decode()
        assert text.split()[:4] == [first["id"], "failed", first["due"], "Seats.release"]
        assert "\x1b" not in text

        peer.apply(seats.hold, "A1")
        printed("timers", "retry", *cluster, first["id"])
        wait_for(lambda: not seats.users, "the retry")
        assert_fails_in_one_line(run_command("timers", "retry", *cluster, later["id"]), "no failed, retrying or")
        printed("timers", "cancel", *cluster, second["id"], later["id"])
        assert listed() == []
        assert_fails_in_one_line(run_command("timers", "cancel", *cluster, first["id"]), "no timer has the id")


def test_many_timers_are_cancelled_concurrently(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With one commit after another, a backlog of failed timers would take minutes to discard."""
    cluster = ("-u", url := free_url(), "-k", "s")
    with Peer("a", {"a": url}, seats := Seats(), data_dir=tmp_path, secret="s") as peer:
        for seat in "abcd":
            peer.apply(seats.release_later, seat, 3600)
        ids = [line.split()[0] for line in printed("timers", "list", *cluster).decode().splitlines()]
        all_started = threading.Barrier(len(ids), timeout=30)
        apply = Client.apply

        def apply_together(*arguments: Any) -> Any:
            all_started.wait()
            return apply(*arguments)

        monkeypatch.setattr(Client, "apply", apply_together)
        assert printed("timers", "cancel", *cluster, *ids).decode().splitlines() == [
            f"cancelled timer {n}" for n in ids
        ]
        assert printed("timers", "list", *cluster) == b""


def test_a_refused_timer_does_not_hide_the_cancelled_ones(tmp_path: Path) -> None:
    cluster = ("-u", url := free_url(), "-k", "s")
    seats, store = Seats(), KeyValue()
    with Peer("a", {"a": url}, [seats, store], data_dir=tmp_path, secret="s") as peer:
        peer.apply(store.put, "key", "value", ttl=60)
        peer.apply(seats.release_later, "a", 3600)
        sweep, own = [line.split()[0] for line in printed("timers", "list", *cluster).decode().splitlines()]
        result = run_command("timers", "cancel", *cluster, sweep, own)
        assert result.returncode == 1
        assert b"cannot be cancelled" in result.stderr
        assert result.stdout.decode() == f"cancelled timer {own}\n"
        assert own.encode() not in printed("timers", "list", *cluster)
