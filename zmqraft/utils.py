"""A look at all peers of a cluster, whichever of them leads."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zmqraft.client import ClusterInfo, LogInfo, ZmqRaftPeerClient
from zmqraft.errors import RequestError, RequestTimeoutError
from zmqraft.protocol import Protocols

__all__ = ["NO_RESPONSE", "PeerResponse", "query_peers"]

#: The error of a peer that has not answered in time.
NO_RESPONSE = "no response"


@dataclass(frozen=True)
class PeerResponse:
    """What a peer says about itself. If it does not answer, ``error`` says why, and the rest is None."""

    config: ClusterInfo | None = None
    log: LogInfo | None = None
    error: str = ""
    #: If the peer has not answered in time: why, as far as the connection tells.
    problem: str | None = None
    #: See docs/monitoring.md, "Status". None if the peer runs zmq-raft, or if nobody has asked for it.
    status: Mapping[str, Any] | None = None
    #: How far the peer's clock is ahead of the one here, in seconds. 0 if the question took longer than the difference.
    ahead_s: float = 0.0

    @property
    def cluster_id(self) -> str | None:
        """The id of the peer's cluster. None if the peer runs zmq-raft, or if nobody has asked for the status."""
        return None if self.status is None else self.status["clusterId"]


def query_peers(
    urls: Iterable[str],
    secret: bytes | str = b"",
    timeout: float = 1.0,
    *,
    keys: str | Path | None = None,
    with_status: bool = False,
) -> dict[str, PeerResponse]:
    """Return the answer of each peer, by url. All are asked at the same time, and each request has ``timeout``.

    Raises ConfigurationError if a url is wrong.
    """

    def ask_status(peer: ZmqRaftPeerClient) -> tuple[Mapping[str, Any] | None, float]:
        # A peer of zmq-raft names no cluster, and would not answer the other question.
        _, _, _, cluster_id, *_ = peer.request(Protocols.REQUEST_CONFIGURATION, False)
        if cluster_id is None:
            return None, 0.0
        asked_at = time.time()
        (status,) = peer.request(Protocols.PEER_STATUS)
        clock = status["clock"]
        return status, max(clock - time.time(), 0.0) + min(clock - asked_at, 0.0)

    def ask(url: str) -> PeerResponse:
        with ZmqRaftPeerClient(url, secret=secret, keys=keys, timeout=timeout) as peer:
            try:
                config, log = peer.request_config(), peer.request_log_info()
                status, ahead_s = ask_status(peer) if with_status else (None, 0.0)
                return PeerResponse(config, log, status=status, ahead_s=ahead_s)
            except RequestTimeoutError as error:
                return PeerResponse(error=NO_RESPONSE, problem=error.problem)
            except RequestError as error:
                return PeerResponse(error=str(error))

    urls = [urls] if isinstance(urls, str) else list(urls)
    with ThreadPoolExecutor(len(urls) or 1) as executor:
        return dict(zip(urls, executor.map(ask, urls), strict=True))
