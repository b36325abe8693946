"""Clusters of applications that embed their peers, as users write them."""

from __future__ import annotations

import json
import re
import shutil
import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S, free_url, replace_ports
from support.network.namespaces import PORT, NamespaceNetwork
from support.process import Process, program

#: The ports of the peers a, b and c in the examples.
_PORTS = (8047, 8147, 8247)


class ScriptCluster(ProcessCluster):
    """Python scripts for the peers a, b and c, such as the examples. ``peers`` has their addresses."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, {peer_id: free_url() for peer_id in "abc"})
        self.peers = {peer_id: url.removeprefix("tcp://") for peer_id, url in self.urls.items()}

    def write(self, name: str, source: str) -> None:
        """Write a script to the directory, with free ports."""
        assert all(f"127.0.0.1:{port}" in source for port in _PORTS)
        ports = dict(zip(_PORTS, self.ports.values(), strict=True))
        (self.directory / name).write_text(replace_ports(source, ports), encoding="utf-8")

    def python(self, name: str, *arguments: str, **env: str) -> Process:
        """Start Python in the directory, and register the process under ``name``."""
        return self.adopt(name, Process(sys.executable, "-u", *arguments, cwd=self.directory, env=env, group=True))

    def lines(self, name: str) -> list[str]:
        """Return the stdout and then the stderr of all processes with this name."""
        processes = self.history[name]
        return [line for each in processes for line in each.output] + [line for each in processes for line in each.log]

    def wait_for_lines(self, name: str, pattern: str, count: int = 1) -> list[str]:
        """Wait until at least ``count`` of the `lines` match a pattern, and return all that do."""

        def found() -> list[str]:
            return [line for line in self.lines(name) if re.fullmatch(pattern, line)]

        self.running[name].wait_until(lambda: len(found()) >= count, f"{count} lines like {pattern!r}")
        return found()


class KeyValueCluster(ProcessCluster):
    """Applications with a key-value store and default timeouts, which evaluate expressions for the test.

    The nodes "observer", "client" and "subscriber" have those roles, and ``members`` are peers. Without a network,
    they run on the loopback interface.
    """

    def __init__(self, directory: Path, network: NamespaceNetwork | None = None, members: str = "abc") -> None:
        super().__init__(directory, {node: network.url(node) if network else free_url() for node in members})
        self.network = network
        self.callback(self._print_logs)

    def launch(self, node: str, *, listed: Sequence[str] = (), code: str = "", **options: Any) -> Process:
        """Start a node. ``listed`` is its peer list, by default all peers, and ``options`` go to its constructor.

        ``code`` runs first, and may extend the list ``objects`` and the dict ``options``.
        """
        own: dict[str, Any] = {"secret": SECRET}
        if self._client_key:
            own["keys"] = str(self.keys / node if node in self.urls else self._client_key)
        if node in self.urls:
            own["data_dir"] = str(self.directory / "data")
            if self.network:
                own["insecure"] = not self._client_key
                own["pub"] = f"tcp://{self.network.name(node)}:{PORT + 1}"
        arguments = json.dumps([node, {each: self.urls[each] for each in listed or self.urls}, own | options, code])
        prefix = self.network.prefix(node) if self.network else ()
        return self.adopt(node, Process(*prefix, sys.executable, "-u", program("key_value_node"), arguments))

    def roll(self, code: str) -> None:
        """Deploy code to one peer after the other."""
        for peer_id in self.ids:
            if peer_id in self.running:
                self.kill(peer_id)
            self.launch(peer_id, code=code)
            if len(self.history[peer_id]) > 1:
                self.wait([peer_id], "peer.ready")
        self.wait(self.ids, "peer.ready")

    def wipe(self, node: str) -> None:
        """Kill a peer, and delete its data."""
        self.kill(node)
        shutil.rmtree(self.data(node))

    def evaluate(self, node: str, expression: str) -> Any:
        """Return the value of an expression in a node's process."""
        self.running[node].send(expression)
        return json.loads(self.running[node].readline(2 * WAIT_TIMEOUT_S))

    def wait(self, nodes: Iterable[str], expression: str, timeout: float = WAIT_TIMEOUT_S) -> None:
        """Wait until an expression is true on each of the given nodes."""
        deadline = time.monotonic() + timeout
        for node in nodes:
            while not self.evaluate(node, expression):
                assert time.monotonic() < deadline, f"still false on {node} after {timeout:g} s: {expression}"
                time.sleep(0.05)

    def put(self, node: str, key: str, value: object = 1, timeout: float = WAIT_TIMEOUT_S) -> int | None:
        """Write through a node. Return the revision, or None after a timeout."""
        return self.evaluate(node, f"put({key!r}, {value!r}, {timeout})")

    def settle(self) -> list[str]:
        """Check that every running node can write, or receives the writes. Return the running peers, leader first."""
        writers = [node for node in self.running if node != "subscriber"]
        with ThreadPoolExecutor(len(writers)) as pool:
            revisions = list(pool.map(lambda node: self.put(node, "settled"), writers))
        assert all(revisions), f"not all of {writers} can write: {revisions}"
        peers = [node for node in self.urls if node in self.running]
        index = max(self.evaluate(node, "status()['commitIndex']") for node in peers)
        self.wait(self.running.keys() & {"subscriber"}, f"indexes[-1] >= {index}")
        self.wait(peers, "status()['state'] != 'Client'")
        return sorted(peers, key=lambda node: self.evaluate(node, "status()['state']") != "Leader")

    def _print_logs(self) -> None:
        """Print the end of each log, which pytest shows if the test has failed."""
        for node, processes in self.history.items():
            print(f"--- {node}", *[line for each in processes for line in each.log][-30:], sep="\n")
