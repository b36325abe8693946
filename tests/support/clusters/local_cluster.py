"""Real peers in this process, and a raw DEALER socket that exchanges frames with them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import zmq

from support.command import WAIT_TIMEOUT_S, free_url
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient
from zmqraft.config.settings import DataSettings, PeerAddress, Settings
from zmqraft.protocol.keys import Keys, connect
from zmqraft.protocol.url import with_key
from zmqraft.server import build_peer
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.runtime.parts import open_log, open_persistence
from zmqraft.server.runtime.peer import ZmqRaft
from zmqraft.testing.elections import STEADY_TIMEOUTS, start_elections

SECRET = b"sekret"
#: Settings for a `LocalCluster`, whose secret is otherwise random.
WITH_SECRET = {"secret": SECRET.decode()}


def wait_for(condition: Callable[[], object], what: str) -> None:
    """Wait until a condition holds. Raise AssertionError at the deadline."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {WAIT_TIMEOUT_S:g} s waiting for {what}")
        time.sleep(0.005)


def cluster_settings(directory: Path, size: int, *, keys: Path | None = None, **changes: object) -> list[Settings]:
    """Return settings for peers "1" to ``size``, each with its own PUB socket and data directory.

    With ``keys``, each has its own key in this directory.
    """
    ids = [str(number) for number in range(1, size + 1)]
    key_pairs = {} if keys is None else {peer_id: key_of_peer(keys / peer_id) for peer_id in ids}
    peers = []
    for peer_id in ids:
        url, pub = free_url(), free_url()
        peers.append(PeerAddress(peer_id, with_key(url, key_pairs[peer_id].public) if key_pairs else url, pub))
    return [
        Settings(  # type: ignore[misc]
            id=peer.id,
            peers=tuple(peers),
            **{"secret": SECRET, "data": DataSettings(directory / peer.id), "keys": key_pairs.get(peer.id), **changes},  # type: ignore[arg-type]
        )
        for peer in peers
    ]


def admitted(settings: Settings) -> Settings:
    """Create a peer's data as if the cluster were bootstrapped, so that it can start alone. Return ``settings``."""
    with contextlib.closing(open_log(settings)), contextlib.closing(open_persistence(settings)) as persistence:
        persistence.update_admission(AdmissionRecord().encode())
    return settings


def key_of_peer(path: Path) -> Keys:
    """Return the key of a peer, which is created if it does not exist."""
    if not path.exists():
        create_key(path, "peer")
    return Keys(path)


def steady(settings: Settings) -> Settings:
    """Return the settings with the long election timeouts of a `LocalCluster`."""
    return replace(
        settings,
        election_timeout_min=STEADY_TIMEOUTS["electionTimeoutMin"] / 1000,
        election_timeout_max=STEADY_TIMEOUTS["electionTimeoutMax"] / 1000,
    )


class SteadyCluster(contextlib.ExitStack):
    """Peers with individual settings, which keep their leader as those of a `LocalCluster` do.

    Entering starts a peer for each of ``settings``, and waits for nothing. Leaving closes all peers and clients.

    Attributes:
        peers: The latest peer of each id. It may be closed.
    """

    def __init__(self, settings: Iterable[Settings] = ()) -> None:
        super().__init__()
        self._initial_settings = settings
        self.peers: dict[str, Any] = {}

    def __enter__(self) -> Self:
        self.enter_context(start_elections(self._blocking_peers))
        try:
            for settings in self._initial_settings:
                self.add(settings)
        except BaseException:
            self.close()
            raise
        return self

    def add(self, settings: Settings, machine: Any = None, **factories: Any) -> ZmqRaft:
        """Start a peer, after closing the previous one with its id. ``factories`` are those of `build_peer`."""
        if settings.id in self.peers:
            self.peers[settings.id].close(wait=False)
        if machine is not None:
            factories["state_machine"] = lambda _: machine
        peer = build_peer(steady(settings), **factories)
        self.callback(peer.close, wait=False)  # No flush, because a test may end without a quorum.
        peer.start()
        self.peers[peer.id] = peer
        return peer

    def client(self, keys: Path | None = None) -> ZmqRaftClient:
        """Return a new client of the peers that have been started."""
        urls = [peer.url for peer in self.peers.values()]
        client = ZmqRaftClient(urls, secret=SECRET, keys=keys, timeout=WAIT_TIMEOUT_S)
        self.callback(client.close, wait=False)
        return client

    def leader(self) -> ZmqRaft:
        """Wait until all running peers follow the same leader, and return it."""

        def find_leaders() -> list[ZmqRaft]:
            leader_ids = {peer.leader_id for peer in self._running_peers()}
            return [peer for peer in self._running_peers() if leader_ids == {peer.id}]

        wait_for(find_leaders, "a leader")
        return find_leaders()[0]

    def wait_applied(self) -> None:
        """Wait until all running peers have applied everything that the leader has committed."""
        index = self.leader().read_index(timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: all(peer.last_applied >= index for peer in self._running_peers()), f"index {index}")

    def _blocking_peers(self) -> list[ZmqRaft]:
        return [*self.peers.values()]

    def _running_peers(self) -> list[ZmqRaft]:
        return [peer for peer in self._blocking_peers() if peer.state != "closed"]


class RawClient:
    """A DEALER that sends and receives raw frames."""

    def __init__(self, url: str, *, receives_max: int = 1000, keys: Keys | None = None) -> None:
        """``receives_max`` is the receive high-water mark."""
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self.socket.linger = 0
        self.socket.rcvtimeo = int(WAIT_TIMEOUT_S * 1000)
        self.socket.rcvhwm = receives_max
        connect(self.socket, url, keys)

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        self.context.term()

    def send(self, *frames: bytes) -> None:
        self.socket.send_multipart(frames)

    def receive(self) -> list[bytes]:
        """Return the next message. Raise zmq.Again at the deadline."""
        return self.socket.recv_multipart()

    def replies(self, frames: Sequence[bytes], last: Sequence[bytes]) -> list[list[bytes]]:
        """Return the immediate replies to ``frames``.

        The server handles messages in order. So the method sends ``last`` too, and stops at the reply to it.
        """
        self.send(*frames)
        self.send(*last)
        received = []
        while (message := self.receive())[0] != last[0]:
            received.append(message)
        return received


def transfer_leadership(peer: ZmqRaft, target_id: str | None = None) -> None:
    """Make a peer hand over its leadership, and wait until it has stepped down. Failed attempts are retried."""
    transfer, term = peer.engine.transfer, peer.term

    def begin() -> None:
        if peer.term == term and not transfer.in_progress:
            transfer.begin(target_id, time.monotonic(), "a test", force=False)

    def has_stepped_down() -> bool:
        peer.call_soon(begin)
        return (peer.state, peer.term) != ("leader", term) and not transfer.in_progress

    wait_for(has_stepped_down, f"{peer.id} to step down")
