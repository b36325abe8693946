"""The commands that read a part of the state: they print what a backup has, and do not download the rest."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from support.clusters.local_cluster import wait_for
from support.command import assert_fails_in_one_line, free_url, printed, run_command
from zmqraft import JobQueue, KeyValue, Peer, Replicated, Table, command
from zmqraft.cli import history_source
from zmqraft.replicated.leader import reads
from zmqraft.replicated.messages import Response, Status

#: The bytes of each kind of unrelated data.
BULK_SIZE = 2_000_000


class Shop(Replicated):
    def __init__(self) -> None:
        self.cache = KeyValue()
        self.emails = JobQueue[str]()
        self.prices: Table[str, int] = Table({"tea": 3, "cake": 4})

    @command
    def fill(self) -> None:
        for number in range(100):
            text = "x" * (BULK_SIZE // 100)
            self.cache.put(str(number), text)
            self.emails.put(text)
            self.call_later(3600, self.fail, text)

    @command
    def fail_soon(self) -> None:
        self.call_later(0, self.fail, "now")

    @command
    def fail(self, text: str) -> None:
        raise ValueError(text)


class Served(NamedTuple):
    peer: Peer
    shop: Shop
    options: tuple[str, ...]
    backup: Path
    dead_id: int


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    directory = tmp_path_factory.mktemp("partial")
    options = ("-u", url := free_url(), "-k", "s")
    with (
        pytest.MonkeyPatch.context() as patch,
        Peer("a", {"a": url}, shop := Shop(), data_dir=directory / "data", secret="s") as peer,
        peer.lease(ttl=600) as lease,
    ):
        patch.setattr("zmqraft.replicated.store.timers._BACKOFF_MIN_US", 3_600_000_000)
        patch.setattr("zmqraft.replicated.store.timers._BACKOFF_MAX_US", 3_600_000_000)
        patch.setattr("zmqraft.replicated.store.records._PART_SIZE", 10_000)
        patch.setattr(reads, "BATCH_SIZE", 10_000)
        dead_id = peer.apply(shop.emails.put, "poison", attempts=1)
        for job in shop.emails.consume(peer, wait=0):
            with job:
                raise ValueError("bad")
        peer.apply(shop.emails.put, "stuck")
        peer.apply(shop.emails.take, lease.id)
        peer.apply(shop.emails.put, "later", delay=3600)
        peer.apply(shop.fill)
        peer.apply(shop.fail_soon)
        wait_for(lambda: b"retrying" in printed("timers", "list", *options), "the first attempt")
        assert run_command("backup", *options, directory / "backup").returncode == 0
        yield Served(peer, shop, options, directory / "backup", dead_id)


@pytest.fixture
def sent_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the size of each piece of the state that the leader sends, and forbid downloads of the log."""
    sizes = []
    read_state = reads.Reads._read_state

    def record(*arguments: Any) -> Response:
        response = read_state(*arguments)
        sizes.append(len(response.encode()))
        return response

    monkeypatch.setattr(reads.Reads, "_read_state", record)
    monkeypatch.delattr(history_source, "download")
    return sizes


@pytest.mark.parametrize(
    ("line", "size_max"),
    [
        ("jobs list", 1.3 * BULK_SIZE),
        ("jobs list --state ready", 1.3 * BULK_SIZE),
        ("jobs list {id}", 0.3 * BULK_SIZE),
        ("jobs list --state dead", 0.3 * BULK_SIZE),
        ("jobs list --state running --state delayed --queue Shop.emails", 0.3 * BULK_SIZE),
        ("timers list", 1.3 * BULK_SIZE),
        ("timers list --state retrying --state failed", 0.3 * BULK_SIZE),
        ("state Shop.prices", 0.3 * BULK_SIZE),
        ("state Shop.cache", 1.3 * BULK_SIZE),
        ("state", 2.3 * BULK_SIZE),
    ],
)
def test_only_the_answer_is_downloaded(served: Served, sent_sizes: list[int], line: str, size_max: float) -> None:
    words = [*line.format(id=served.dead_id).split(), "--json"]
    expected = printed(*words, "--backup", served.backup)
    assert expected
    assert printed(*words, *served.options) == expected
    assert sum(sent_sizes) < size_max


@pytest.mark.parametrize(
    "line", ["state Shop.cache.none.x", "state None", "jobs list --queue Shop", "jobs list " + "9" * 400]
)
def test_errors_name_what_exists(served: Served, line: str) -> None:
    result = run_command(*line.split(), *served.options)
    assert result.returncode == 1
    assert result.stderr == run_command(*line.split(), "--backup", served.backup).stderr


def test_a_discarded_state_is_read_again(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = printed("jobs", "list", *served.options)
    read_state = reads.Reads._read_state
    is_gone = iter([False, False, False, True])

    def lose_once(*arguments: Any) -> Response:
        return Response(Status.OK, None) if next(is_gone, False) else read_state(*arguments)

    monkeypatch.setattr(reads.Reads, "_read_state", lose_once)
    assert printed("jobs", "list", *served.options) == expected
    monkeypatch.setattr(reads.Reads, "_read_state", lambda *_: Response(Status.OK, None))
    assert_fails_in_one_line(run_command("jobs", "list", *served.options), "has started over 5 times")


def test_state_is_read_from_the_log_while_queries_occupy_the_leader(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = printed("state", "Shop.prices", *served.options)
    monkeypatch.setattr(reads.Reads, "_send_state", lambda *_: None)
    assert printed("state", "Shop.prices", *served.options, "--timeout", "2") == expected
