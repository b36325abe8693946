"""Request ids are unique across threads and processes (docs/protocol.md, "Request id")."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from support.process import run_program
from zmqraft.protocol.request_id import (
    new_request_id,
    new_request_ids,
    request_id_age_s,
    request_id_from_text,
    request_id_seconds,
    request_id_to_base64,
)


def test_layout() -> None:
    made = new_request_id(0x5956DC88)
    assert len(made) == 12
    assert made[:4].hex() == "5956dc88"
    assert request_id_seconds(made) == 0x5956DC88


@pytest.mark.parametrize(
    ("drawn", "values"),
    [
        ("80000000ffffffff", ["80000000ffffffff", "8000000100000000"]),
        ("ffffffffffffffff", ["fffffffffffffffe", "ffffffffffffffff"]),
    ],
)
def test_batch_counts_up_within_its_second(monkeypatch: pytest.MonkeyPatch, drawn: str, values: list[str]) -> None:
    monkeypatch.setattr(os, "urandom", lambda _: bytes.fromhex(drawn))
    assert [made.hex() for made in new_request_ids(2, seconds=6)] == [f"00000006{value}" for value in values]


@pytest.mark.parametrize("count", [0, 1, 255, 256, 257, 1000])
@pytest.mark.parametrize("first", [0, 1, 0xFF, 0xFFFE])
def test_batch_is_consecutive_across_carries(monkeypatch: pytest.MonkeyPatch, first: int, count: int) -> None:
    monkeypatch.setattr(os, "urandom", first.to_bytes)
    assert new_request_ids(count, seconds=0) == [value.to_bytes(12) for value in range(first, first + count)]


def test_each_id_and_batch_draws_all_64_bits() -> None:
    """Processes in containers can share a host name and a process id, and equal ids would pass for retries."""
    singles = [new_request_id() for _ in range(100)]
    batches = [new_request_ids(3)[0] for _ in range(100)]
    for ids in (singles, batches):
        for bit in range(64):
            assert {int.from_bytes(made, "big") >> bit & 1 for made in ids} == {0, 1}


def test_timestamp_defaults_to_now(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 1234567.9)
    assert request_id_seconds(new_request_id()) == 1234567


def test_future_id_has_negative_age(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 100.5)
    assert [request_id_age_s(new_request_id(seconds)) for seconds in (90, 110)] == [10.5, -9.5]


def test_unique_across_threads() -> None:
    made: list[bytes] = []
    start = threading.Barrier(4)

    def work() -> None:
        start.wait()
        made.extend([new_request_id(0) for _ in range(5000)])

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(made)) == 20_000


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_unique_after_fork(tmp_path: Path) -> None:
    done = run_program("forked_request_ids", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert len({bytes.fromhex(made)[4:] for made in done.stdout.split()}) == 3


def test_text() -> None:
    made = bytes.fromhex("5956dc8826f27e10dcccab20")
    assert request_id_to_base64(made) == "WVbciCbyfhDczKsg"
    assert request_id_from_text("WVbciCbyfhDczKsg") == made
    assert request_id_from_text("5956dc8826f27e10dcccab20") == made
    assert request_id_from_text("5956DC8826F27E10DCCCAB20") == made


@pytest.mark.parametrize(
    "text",
    [
        *("", "0", "5956dc8826f27e10dcccab2", "5956dc8826f27e10dcccab2x", "59 56 dc8826f27e10dcccab2"),
        *("WVbciCbyfhDczKs", "WVbciCbyfhDczKs=", "WVbciCbyfhDczK==", "WVbciCbyfhDczK\n\n", "WVbc_CbyfhDczKsg"),
        *("ąVbciCbyfhDczKsg", "WVbciCbyfhDczKsgWVbciCbyfhDczKsg"),
    ],
)
def test_rejects_invalid_text(text: str) -> None:
    with pytest.raises(ValueError, match="not a request id"):
        request_id_from_text(text)
