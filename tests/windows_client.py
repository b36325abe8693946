"""Checks the clients and the command on Windows. Usage: ``python windows_client.py [URL KEY_FILE]``.

Peers do not run on Windows, so CI runs only the checks that need none. For the others, pass the URL of a Linux or macOS
peer that has a `KeyValue` and the secret "sekret", and the file of a writer's key. `unit/test_without_posix.py` runs
all of them on Linux.
"""

# The Windows job installs only what users install, which excludes pytest.
# ruff: noqa: PT009, PT027

from __future__ import annotations

import asyncio
import contextlib
import io
import sys
import tempfile
import unittest
from datetime import datetime
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import IO
from unittest import mock
from zoneinfo import ZoneInfo

import zmq

import zmqraft.asyncio
from zmqraft import Client, ConfigurationError, KeyValue, Peer, ProducerError, RequestTimeoutError
from zmqraft.cli import main
from zmqraft.client import ZmqRaftClient, ZmqRaftProducer
from zmqraft.protocol.keys import Keys
from zmqraft.replicated.store.codec import Codec

NOBODY = "tcp://127.0.0.1:1"
TIMEOUT_S = 60
#: How a Linux peer encodes ``Path("/srv/a\\b")``.
LINUX_PATH = b"\xac\x02\x8a:PosixPath\x88/srv/a\\b"
VALUES = [Path("a/b"), Path.cwd(), PurePosixPath("/a"), datetime(2020, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))]


def run_in_selector_loop(coroutine):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(coroutine)


class TestCase(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))


class WithoutPeer(TestCase):
    def test_request_reaches_a_server(self) -> None:
        with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
            port = server.bind_to_random_port("tcp://127.0.0.1")
            with ZmqRaftClient(f"tcp://127.0.0.1:{port}", secret="sekret") as log:
                log.submit_update(b"data")
                self.assertTrue(server.poll(TIMEOUT_S * 1000))
                self.assertIn(b"sekret", server.recv_multipart())
                log.close(wait=False)

    def test_blocking_clients_time_out(self) -> None:
        with ZmqRaftClient(NOBODY, secret="s") as log, self.assertRaises(RequestTimeoutError):
            log.read_index(timeout=0.2)
        with Client(NOBODY, secret="s", timeout=0.2) as client, self.assertRaises(RequestTimeoutError):
            client.query(KeyValue.get, "key")

    def test_producers_report_unconfirmed_updates(self) -> None:
        def produce() -> None:
            producer = ZmqRaftProducer(NOBODY, secret="s")
            producer.send(b"data")
            producer.close(timeout=0.2)

        async def produce_in_loop() -> None:
            producer = zmqraft.asyncio.ZmqRaftProducer(NOBODY, secret="s")
            await producer.send(b"data")
            await producer.close(timeout=0.2)

        for run in (produce, lambda: run_in_selector_loop(produce_in_loop())):
            with self.assertRaises(ProducerError) as caught:
                run()
            self.assertEqual(list(caught.exception.unconfirmed), [(None, b"data")])

    def test_asyncio_client_times_out(self) -> None:
        async def query() -> None:
            async with zmqraft.asyncio.Client(NOBODY, secret="s", timeout=0.2) as client:
                await client.query(KeyValue.get, "key")

        with self.assertRaises(RequestTimeoutError):
            run_in_selector_loop(query())

    @unittest.skipUnless(sys.platform == "win32", "needs ProactorEventLoop")
    def test_default_event_loop_is_refused(self) -> None:
        async def connect(cls: type) -> None:
            async with cls(NOBODY, secret="s"):
                pass

        for cls in (zmqraft.asyncio.Client, zmqraft.asyncio.ZmqRaftClient):
            with self.assertRaisesRegex(ConfigurationError, "SelectorEventLoop"):
                asyncio.run(connect(cls))

    def test_values_come_back(self) -> None:
        codec = Codec([])
        for value in VALUES:
            decoded = codec.decode(codec.encode(value))
            self.assertEqual(decoded, value)
            self.assertIs(type(decoded), type(value))

    def test_path_from_linux_keeps_its_meaning(self) -> None:
        codec = Codec([])
        path = codec.decode(LINUX_PATH)
        self.assertEqual(path, PurePosixPath("/srv/a\\b"))
        self.assertNotIsInstance(path, PureWindowsPath)
        self.assertEqual(codec.encode(path), LINUX_PATH)

    def test_new_key_is_usable(self) -> None:
        path = self.directory / "key"
        self.assertEqual(main(["keys", "new", str(path)]), 0)
        self.assertIn(Keys(path).public, path.with_name("authorized_keys").read_text())

    def test_backup_finishes_its_file(self) -> None:
        def download(_: object, file: IO[bytes], **__: object) -> mock.Mock:
            file.write(b"\n\x1a")
            return mock.Mock(has_alarm=False, secret_hash=b"")

        path = self.directory / "backup"
        with mock.patch("zmqraft.cli.history_source.download", download):
            self.assertEqual(main(["backup", str(path), "--url", NOBODY]), 0)
        self.assertEqual(path.read_bytes(), b"\n\x1a")

    def test_peers_are_refused(self) -> None:
        with self.assertRaisesRegex(ConfigurationError, "Linux or macOS"):
            Peer("a", {"a": NOBODY}, KeyValue(), data_dir=self.directory, secret="s").start()
        with self.assertRaisesRegex(ConfigurationError, "Linux or macOS"):
            Peer.local(KeyValue(), self.directory).start()

    def test_commands_for_peers_are_refused(self) -> None:
        for arguments in (["demo"], ["data", "verify", str(self.directory)]):
            with contextlib.redirect_stderr(io.StringIO()) as errors:
                self.assertEqual(main(arguments), 2)
            self.assertIn("Linux or macOS", errors.getvalue())


@unittest.skipUnless(sys.argv[1:], "needs a peer")
class WithPeer(TestCase):
    def setUp(self) -> None:
        super().setUp()
        self.url, self.key_file = sys.argv[1:]
        self.options = {"secret": "sekret", "keys": self.key_file}

    def test_blocking_clients(self) -> None:
        with Client(self.url, timeout=TIMEOUT_S, **self.options) as client:
            with client.lock("blocking"):
                self.assertIn("blocking", client.locks())
                client.apply(KeyValue.put, "blocking", VALUES)
            self.assertEqual(client.query(KeyValue.get, "blocking"), VALUES)
            changes = KeyValue.watch(client, "blocking")
            self.assertEqual(next(changes).value, VALUES)
            client.apply(KeyValue.delete, "blocking")
            self.assertTrue(next(changes).is_deleted)
        with ZmqRaftClient(self.url, **self.options) as log:
            self.assertGreater(log.read_index(timeout=TIMEOUT_S), 0)

    def test_asyncio_clients(self) -> None:
        async def check() -> None:
            async with zmqraft.asyncio.Client(self.url, timeout=TIMEOUT_S, **self.options) as client:
                async with client.lock("asyncio"):
                    await client.apply(KeyValue.put, "asyncio", VALUES)
                self.assertEqual(await client.query(KeyValue.get, "asyncio"), VALUES)
                changes = KeyValue.watch(client, "asyncio")
                self.assertEqual((await anext(changes)).value, VALUES)
                await client.apply(KeyValue.delete, "asyncio")
                self.assertTrue((await anext(changes)).is_deleted)
            async with zmqraft.asyncio.ZmqRaftClient(self.url, **self.options) as log:
                self.assertGreater(await log.read_index(timeout=TIMEOUT_S), 0)

        run_in_selector_loop(check())

    def test_command(self) -> None:
        options = ["--url", self.url, "--secret", "sekret", "--keys", self.key_file, "--timeout", str(TIMEOUT_S)]
        backup = str(self.directory / "backup")
        self.assertEqual(main(["kv", "put", "color", "blue", *options]), 0)
        self.assertEqual(main(["backup", backup, *options]), 0)
        self.assertEqual(main(["state", "--backup", backup]), 0)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1], verbosity=2)
