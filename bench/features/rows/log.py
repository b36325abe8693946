"""Writing and reading a plain log."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
import zlib
from collections.abc import Sequence
from functools import partial

from bench.features.applications import MIB
from bench.features.peers import CLI, Peers
from bench.features.row import Trial, check, row
from bench.features.setups import ENCRYPTED_LOG, ENTRIES, FILLED_LOG, LOG, LOG_OF_FIVE, NOTHING, TALLY
from zmqraft import ZmqRaftSubscriber
from zmqraft import asyncio as aio

_WRITES = (20_000, 200_000)
_JSON_ENTRIES = (10_000, 100_000)
_TAIL_COUNT = 10


def _count_entries(peers: Peers, entry: bytes, last_index: int = 0) -> int:
    with peers.connect(ZmqRaftSubscriber, last_index=last_index, follow=False) as entries:
        return sum(each.data == entry for each in entries)


def _write(size: int | None, peers: Peers, trial: Trial) -> None:
    entry, start = trial.inputs.entry(size), peers.last_index()
    with trial.timed():
        peers.produce(entry, trial.count)
    check(_count_entries(peers, entry, start), trial.count)


def _read(size: int | None, peers: Peers, trial: Trial) -> None:
    entry, start = trial.inputs.entry(size), peers.last_index()
    peers.produce(entry, trial.count)
    with trial.timed():
        check(_count_entries(peers, entry, start), trial.count)


def _write_to_disk(size: int | None, _: object, trial: Trial) -> None:
    """Write three copies, with a sync after each MiB."""
    data = memoryview(trial.inputs.entry(size) * trial.count * 3)
    with tempfile.TemporaryFile(dir=trial.directory, buffering=0) as file, trial.timed():
        for offset in range(0, len(data), MIB):
            file.write(data[offset : offset + MIB])
            os.fdatasync(file.fileno())
        check(file.tell(), len(data))


def _checksum(size: int | None, _: object, trial: Trial, is_cold: bool = False) -> None:
    data = trial.inputs.entry(size) * trial.count
    checksum = 0
    with tempfile.TemporaryFile(dir=trial.directory) as file:
        file.write(data)
        file.seek(0)
        os.fsync(file.fileno())
        if is_cold:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with trial.timed():
            while block := file.read(MIB):
                checksum = zlib.crc32(block, checksum)
    check(checksum, zlib.crc32(data))


for suffix, size, sizes in [
    ("", None, _WRITES),
    ("-1k", 1024, (5000, 50_000)),
    ("-16k", 16384, (400, 4000)),
    ("-64k", 65536, (100, 1000)),
]:
    row(f"ref.disk-3x{suffix}", NOTHING, sizes)(partial(_write_to_disk, size))
    row(f"ref.checksum{suffix}", NOTHING, sizes)(partial(_checksum, size))
    row(f"log.write{suffix}", LOG, sizes, f"ref.disk-3x{suffix}")(partial(_write, size))
    row(f"log.read{suffix}", LOG, sizes, f"ref.checksum{suffix}")(partial(_read, size))
    if suffix in ("", "-64k"):
        row(f"keys.write{suffix}", ENCRYPTED_LOG, sizes, f"log.write{suffix}")(partial(_write, size))
        row(f"keys.read{suffix}", ENCRYPTED_LOG, sizes, f"log.read{suffix}")(partial(_read, size))
        row(f"five.write{suffix}", LOG_OF_FIVE, sizes, f"log.write{suffix}")(partial(_write, size))
row("ref.checksum-cold", NOTHING, ENTRIES)(partial(_checksum, None, is_cold=True))


@row("machine.write", TALLY, _WRITES, "log.write")
def _write_to_machine(peers: Peers, trial: Trial) -> None:
    with peers.connect() as client:
        before = int(client.query(b""))
        with trial.timed():
            peers.produce(trial.inputs.entry(), trial.count)
        check(int(client.query(b"")), before + trial.count)


@row("log.write-asyncio", LOG, _WRITES, "log.write")
def _write_with_asyncio(peers: Peers, trial: Trial) -> None:
    async def main() -> None:
        async with peers.connect(aio.ZmqRaftProducer) as producer:
            for _ in range(trial.count):
                await producer.send(entry)

    entry, start = trial.inputs.entry(), peers.last_index()
    with trial.timed():
        asyncio.run(main())
    check(_count_entries(peers, entry, start), trial.count)


@row("cli.log-append", LOG, (10_000, 100_000), "log.write")
def _append(peers: Peers, trial: Trial) -> None:
    entry, start = trial.inputs.entry(), peers.last_index()
    indexes = trial.run(peers.cli("log", "append"), entry * trial.count)
    check(len(set(indexes.splitlines())), trial.count)
    check(_count_entries(peers, entry, start), trial.count)


@row("read.subscriber", FILLED_LOG, ENTRIES, "ref.checksum")
def _subscribe(peers: Peers, trial: Trial) -> None:
    with trial.timed():
        check(_count_entries(peers, trial.inputs.entry()), trial.count)


@row("read.batches", FILLED_LOG, ENTRIES, "ref.checksum")
def _read_batches(peers: Peers, trial: Trial) -> None:
    with trial.timed(), peers.connect(ZmqRaftSubscriber, follow=False) as entries:
        count = sum(map(len, entries.batches()))
    check(count, peers.last_index())


@row("read.subscriber-asyncio", FILLED_LOG, ENTRIES, "read.subscriber")
def _subscribe_with_asyncio(peers: Peers, trial: Trial) -> None:
    async def main() -> int:
        async with peers.connect(aio.ZmqRaftSubscriber, follow=False) as entries:
            return sum([each.data == entry async for each in entries])

    entry = trial.inputs.entry()
    with trial.timed():
        check(asyncio.run(main()), trial.count)


@row("read.request-entries", FILLED_LOG, ENTRIES, "read.subscriber")
def _request_entries(peers: Peers, trial: Trial) -> None:
    entry = trial.inputs.entry()
    with trial.timed(), peers.connect() as client:
        check(sum(each.data == entry for each in client.request_entries(0)), trial.count)


def _read_nothing(peers: Peers, trial: Trial, **position: float) -> None:
    trial.operations = 1
    with trial.timed(), peers.connect(ZmqRaftSubscriber, follow=False, **position) as entries:
        check([*entries], [])


@row("read.from-end", FILLED_LOG, ENTRIES, "machine.query-single")
def _read_from_end(peers: Peers, trial: Trial) -> None:
    _read_nothing(peers, trial, last_index=peers.last_index())


@row("read.since", FILLED_LOG, ENTRIES, "read.from-end")
def _read_since(peers: Peers, trial: Trial) -> None:
    _read_nothing(peers, trial, since=time.time() + 5)


@row("cli.log-read", FILLED_LOG, ENTRIES, "read.subscriber")
def _print_entries(peers: Peers, trial: Trial) -> None:
    check(trial.run(peers.cli("log", "read")), trial.inputs.entry() * trial.count)


@row("cli.log-read-json", FILLED_LOG, _JSON_ENTRIES, "read.subscriber")
def _print_json(peers: Peers, trial: Trial) -> None:
    check(trial.run(peers.cli("log", "read", "--json")).count(b"\n"), trial.count)


@row("cli.log-tail", FILLED_LOG, ENTRIES, "ref.etcdctl-get")
def _print_tail(peers: Peers, trial: Trial) -> None:
    trial.operations = 1
    count = min(_TAIL_COUNT, trial.count)
    check(trial.run(peers.cli("log", "read", "--tail", count)), trial.inputs.entry() * count)


def _dump(options: Sequence[str], peers: Peers, trial: Trial) -> None:
    output = trial.run([*CLI, "data", "dump", *options, peers.directory / "data/1"])
    check(output.count(b"\n"), peers.last_index())


row("cli.data-dump", FILLED_LOG, ENTRIES, "read.subscriber")(partial(_dump, []))
row("cli.data-dump-json", FILLED_LOG, _JSON_ENTRIES, "read.subscriber")(partial(_dump, ["--json"]))
