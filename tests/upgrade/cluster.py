"""A cluster whose peers and clients run two releases."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import WAIT_TIMEOUT_S, free_url, write_config
from support.network.namespaces import PORT, NamespaceNetwork
from support.process import Process, program, run_process
from upgrade.releases import PYTHON, ZMQRAFT, Release
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import Protocols
from zmqraft.protocol.keys import AUTHORIZED_NAME
from zmqraft.protocol.url import split_key

APP = program("upgraded_app")
#: These findings come from the load of the machine, or the crashes of the test.
_HARMLESS_FINDINGS = {"slow disk", "slow command", "disk filling", "many elections"}
#: The command that runs a peer of each layer.
LAYERS = {"log": ("run",), "state_machine": ("run", "--state-machine", f"{APP}:Words"), "objects": ("kv", "run")}
REPLICA = "4"
PEERS = ("1", "2", "3", REPLICA)
#: A busy machine should not replace the leader that the test has chosen.
_TIMEOUTS_MS = {"electionTimeoutMin": 3000, "electionTimeoutMax": 4000}


class UpgradedCluster(ProcessCluster):
    """Members, a read replica, and clients that write all the time.

    Args:
        directory: Holds the configuration file, the keys, and the directory ``data``, with one for each peer.
        layer: One of `LAYERS`.
        ids: The peers. All but `REPLICA` are members.
        network: Gives each peer a machine of its own. The cluster then has no keys.
    """

    def __init__(
        self, directory: Path, layer: str, ids: Sequence[str] = PEERS, network: NamespaceNetwork | None = None
    ) -> None:
        directory.mkdir(exist_ok=True)
        urls = {each: network.direct_url(each) if network else free_url() for each in ids}
        super().__init__(directory, urls, has_keys=network is None, **_TIMEOUTS_MS)
        self.layer = layer
        self.command = (*ZMQRAFT, *LAYERS[layer])
        self._network = network
        self._clients: dict[str, Process] = {}
        if layer == "log":
            self.pubs = {each: f"tcp://{network.address(each)}:{PORT + 1}" if network else free_url() for each in ids}
        if network is None:
            self._client_key = self.keys / "admin"
            create_key(self._client_key, "admin")
            if REPLICA in ids:
                with (self.keys / AUTHORIZED_NAME).open("a") as file:
                    print("reader", split_key(self.urls[REPLICA])[1], REPLICA, file=file)
        members = self._peer_list(each for each in ids if each != REPLICA)
        spares = self._peer_list(each for each in ids if each == REPLICA)
        # With a name that is not the default, each peer writes paths.json.
        data = {"path": str(directory / "data"), "appendIdToPath": True, "state": "broadcast.pers"}
        write_config(directory, members, spares=spares, data=data, **self._settings)
        self.callback(self._print_logs)

    # --- peers --------------------------------------------------------------------------------------------------------

    def launch(self, peer_id: str, *arguments: str, prefix: Sequence[str] = (), **options: Any) -> Process:
        if self._network:
            # This is the changelog's step for a cluster without keys.
            prefix = (*self._network.prefix(peer_id), "env", "ZMQRAFT_INSECURE=1")
        return super().launch(peer_id, *arguments, prefix=prefix, **options)

    def status(self, peer_id: str) -> dict[str, Any]:
        self.check_alive()
        with self.peer_client(peer_id) as client:
            (status,) = client.request(Protocols.PEER_STATUS)
        return status

    def administer(self, release: Release, *arguments: str | Path) -> str:
        """Run a release's ``zmqraft`` command against this cluster."""
        return release.run(*arguments, "-c", self.config, "--timeout", str(WAIT_TIMEOUT_S))

    def diagnose(self, release: Release) -> None:
        """Check that a release's ``doctor`` understands every peer, and finds nothing wrong but the mix of releases."""

        def is_healthy() -> bool:
            options = ("--json", "-c", self.config, "--timeout", str(WAIT_TIMEOUT_S))
            result = run_process(*ZMQRAFT, "doctor", *options, env=release.env)
            print(result)
            kinds = {json.loads(line)["problem"] for line in result.stdout.splitlines()}
            return result.returncode == 1 and kinds - _HARMLESS_FINDINGS == {"old version"}

        wait_for(is_healthy, f"the {release.name} release to diagnose only an old version")

    def restart(self, peer_id: str, release: Release, *, is_wiped: bool = False) -> None:
        """Restart a peer, which misses some writes."""
        self.stop(peer_id)
        if is_wiped:
            self._wipe(peer_id)
        self.resume(peer_id, release)

    def resume(self, peer_id: str, release: Release) -> None:
        """Check that the cluster works without a stopped peer, start that peer, and check again."""
        self.check_writes()
        print(f"starting {peer_id} with the {release.name} release")
        self.start(peer_id, env=release.env)
        self.check()

    def lead(self, peer_id: str) -> None:
        """Make a member the leader, so that the clients read its state."""
        print(f"transferring leadership to {peer_id}")
        with ZmqRaftClient.from_config(self.config, timeout=WAIT_TIMEOUT_S) as client:
            if client.request_config().leader_id != peer_id:
                client.transfer_leadership(peer_id)
        self.check()

    def _wipe(self, peer_id: str) -> None:
        """Empty a data directory, which may be a mount point."""
        for path in self.data(peer_id).iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    # --- clients ------------------------------------------------------------------------------------------------------

    def connect(self, name: str, release: Release) -> None:
        key = () if self._network else (self.keys / "writer",)
        command = (*PYTHON, APP, self.layer, name, self.config, *key)
        self._clients[name] = self.enter_context(Process(*command, env=release.env))
        self.history[name].append(self._clients[name])

    def disconnect(self) -> None:
        while self._clients:
            self._clients.popitem()[1].close()

    def acknowledged(self) -> Counter[str]:
        """Return how many words of each client any client has read so far."""
        counts = Counter[str]()
        for client in self._clients.values():
            for line in client.output[-1:]:
                counts |= Counter(json.loads(line))
        return counts

    # --- checks -------------------------------------------------------------------------------------------------------

    def check_alive(self) -> None:
        super().check_alive()
        for client in self._clients.values():
            assert client.poll() is None, client

    def check_writes(self) -> None:
        """Wait until each client has written again, and check that it has then read all earlier writes."""
        acknowledged = self.acknowledged()
        # A client's next line may be from a round that has already begun.
        line_counts = {client: len(client.output) + 2 for client in self._clients.values()}
        for client, count in line_counts.items():
            client.wait_until(lambda client=client, count=count: len(client.output) >= count, "further writes")
            counts = Counter(json.loads(client.output[-1]))
            assert counts >= acknowledged, f"a client has read {counts} after {acknowledged}"

    def check(self) -> None:
        """Check that writes succeed, that all peers catch up, and that none misunderstands another."""
        self.check_writes()
        index = max(self.status(each)["commitIndex"] for each in self.running)
        for peer_id in self.running:
            wait_for(partial(self._has_applied, peer_id, index), f"{peer_id} to apply entry {index}")

    def _has_applied(self, peer_id: str, index: int) -> bool:
        status = self.status(peer_id)
        assert not status["diverged"], f"{peer_id} has an alarm: {status['diverged']}"
        assert "malformed message" not in status["dropped"], f"{peer_id} has dropped {status['dropped']}"
        is_following = status["replica"] is None or status["replica"]["problem"] is None
        return status["admission"] is None and is_following and status["lastApplied"] >= index

    def _print_logs(self) -> None:
        """Print the end of each log, which pytest shows if the test has failed."""
        for processes in self.history.values():
            print(*processes, sep="\n")
