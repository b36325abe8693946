"""Applications with a key-value store and default timeouts, which evaluate the expressions that a test sends them."""

from __future__ import annotations

import itertools
import json
import shutil
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from support.command import WAIT_TIMEOUT_S
from support.namespaces import PORT, NamespaceNetwork
from support.programs import Programs
from zmqraft.cli.keys import create_key
from zmqraft.protocol.url import with_key

__all__ = ["Applications"]

_SOURCE = """
import json, logging, os, sys, threading
from zmqraft import Client, KeyValue, Observer, Peer, RequestTimeoutError
from zmqraft.client import ZmqRaftSubscriber

logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
node, peers, options = json.loads(sys.argv[1])
kv, indexes = KeyValue(), [0]
if node == "subscriber":
    peer = ZmqRaftSubscriber([*peers.values()], **options)
    threading.Thread(target=lambda: [indexes.append(entry.index) for entry in peer], daemon=True).start()
elif node == "client":
    peer = Client([*peers.values()], **options)
else:
    peer = Peer(node, peers, kv, wait=False, **options) if node in peers else Observer(peers, kv, wait=False, **options)
    peer.start()

def put(key, value, timeout):
    try:
        return peer.options(timeout=timeout).apply(KeyValue.put if node == "client" else kv.put, key, value)
    except RequestTimeoutError:
        return None

def status():
    return peer._node.raft.status().result()

for line in sys.stdin:
    number, expression = line.split(" ", 1)
    print(number, json.dumps(eval(expression)), "end")
peer.close()
"""


class Applications(Programs):
    """One process for each node. The nodes "observer", "client" and "subscriber" are just that, and all others peers.

    Without a network, the peers are a, b and c on the loopback interface.
    """

    def __init__(self, directory: Path, network: NamespaceNetwork | None = None, members: str = "abc") -> None:
        super().__init__(directory)
        self.network = network
        self.peers = {node: network.url(node) if network else f"tcp://{self.peers[node]}" for node in members}
        self._keys: Path | None = None
        self._numbers = itertools.count()

    def create_keys(self) -> None:
        self._keys = self.directory / "keys"
        create_key(self._keys / "writer", "writer")
        self.peers = {node: with_key(url, create_key(self._keys / node, "peer")) for node, url in self.peers.items()}

    def launch(self, *nodes: str, listed: Iterable[str] = (), **options: Any) -> None:
        """Start nodes without waiting for them. ``listed`` is their peer list, by default all peers."""
        for node in nodes:
            own = {"secret": "applications"}
            if self._keys:
                own["keys"] = str(self._keys / (node if node in self.peers else "writer"))
            if node in self.peers:
                own["data"] = str(self.directory / "data")
                if self.network:
                    own["pub"] = f"tcp://{self.network.name(node)}:{PORT + 1}"
            arguments = json.dumps([node, {each: self.peers[each] for each in listed or self.peers}, own | options])
            self.start(node, "-c", _SOURCE, arguments, prefix=self.network.prefix(node) if self.network else ())

    def wipe(self, node: str) -> None:
        """Kill a peer, and delete its data."""
        self.kill(node)
        shutil.rmtree(self.directory / "data" / node)

    def evaluate(self, node: str, expression: str) -> Any:
        """Return the value of an expression in a node's process."""
        process, start = self.processes[node], f"{next(self._numbers)} "
        assert process.poll() is None, f"{node} has exited"
        process.stdin.write(f"{start}{expression}\n".encode())
        process.stdin.flush()
        deadline = time.monotonic() + 2 * WAIT_TIMEOUT_S
        while process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.02)
            for line in self.lines(node):
                if line.startswith(start) and line.endswith(" end"):
                    return json.loads(line.removeprefix(start).removesuffix(" end"))
        raise AssertionError(f"{node} did not evaluate {expression}: {self.lines(node)[-1:]}")

    def wait(self, nodes: Iterable[str], expression: str, timeout: float = WAIT_TIMEOUT_S) -> None:
        """Wait until an expression is true on each of some nodes."""
        deadline = time.monotonic() + timeout
        for node in nodes:
            while not self.evaluate(node, expression):
                assert time.monotonic() < deadline, f"still false on {node} after {timeout:g} s: {expression}"
                time.sleep(0.05)

    def put(self, node: str, key: str, value: object = 1, timeout: float = WAIT_TIMEOUT_S) -> int | None:
        """Write through a node. Return the log index, or None after a timeout."""
        return self.evaluate(node, f"put({key!r}, {value!r}, {timeout})")

    def settle(self) -> list[str]:
        """Check that every running node can write, or receives the writes. Return the running peers, leader first."""
        writers = [node for node in self.processes if node != "subscriber"]
        with ThreadPoolExecutor(len(writers)) as pool:
            indexes = list(pool.map(lambda node: self.put(node, "settled"), writers))
        assert all(indexes), f"not all of {writers} can write: {indexes}"
        self.wait(self.processes.keys() & {"subscriber"}, f"indexes[-1] >= {max(indexes)}")
        peers = [node for node in self.peers if node in self.processes]
        self.wait(peers, "status()['state'] != 'Client'")
        return sorted(peers, key=lambda node: self.evaluate(node, "status()['state']") != "Leader")

    def close(self) -> None:
        """Kill all processes, and print their logs, which pytest shows if the test has failed."""
        super().close()
        for log in sorted(self.directory.glob("*.err")):
            print(f"--- {log.stem}", *log.read_text().splitlines()[-30:], sep="\n")
