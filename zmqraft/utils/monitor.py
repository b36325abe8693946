"""Queries the state of individual peers, leaders and followers alike."""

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

#: `PeerResponse.error` after a timeout.
NO_RESPONSE = "no response"


@dataclass(frozen=True)
class PeerResponse:
    """The state that one peer reports.

    Attributes:
        config: Its members and its leader. None after an error.
        log: Its log indexes. None after an error.
        error: Why the query failed, or "".
        problem: After a timeout, the last failure of the connection, if any.
        status: See docs/monitoring.md, "Status". None for a zmq-raft peer, or if it was not requested.
        ahead_s: Offset of its wall clock from the local one, in seconds. 0 if within the round-trip time.
    """

    config: ClusterInfo | None = None
    log: LogInfo | None = None
    error: str = ""
    problem: str | None = None
    status: Mapping[str, Any] | None = None
    ahead_s: float = 0.0

    @property
    def cluster_id(self) -> str | None:
        """The cluster id from `status`, or None."""
        return None if self.status is None else self.status["clusterId"]


def clock_offset(clock: float, sent_at: float) -> float:
    """Return `PeerResponse.ahead_s` for a response that has just arrived. Both arguments are Unix times."""
    return max(clock - time.time(), 0.0) + min(clock - sent_at, 0.0)


def query_peers(
    urls: Iterable[str],
    secret: bytes | str = b"",
    timeout: float = 1.0,
    *,
    keys: str | Path | None = None,
    with_status: bool = False,
) -> dict[str, PeerResponse]:
    """Query peers concurrently.

    Args:
        urls: The peers, as ``tcp://host:port``.
        secret: The cluster's secret.
        timeout: Timeout of each request, in seconds.
        keys: Path of the key file, if the cluster uses keys.
        with_status: Whether to request `PeerResponse.status`, too.

    Returns:
        The response of each peer, by URL. A failed query is reported in `PeerResponse.error`.

    Raises:
        ConfigurationError: A URL is invalid.
    """

    def query_status(peer: ZmqRaftPeerClient) -> tuple[Mapping[str, Any] | None, float]:
        # zmq-raft peers report no cluster id, and would ignore the status request.
        _, _, _, cluster_id, *_ = peer.request(Protocols.REQUEST_CONFIGURATION, False)
        if cluster_id is None:
            return None, 0.0
        sent_at = time.time()
        (status,) = peer.request(Protocols.PEER_STATUS)
        return status, clock_offset(status["clock"], sent_at)

    def query(url: str) -> PeerResponse:
        with ZmqRaftPeerClient(url, secret=secret, keys=keys, timeout=timeout) as peer:
            try:
                config, log = peer.request_config(), peer.request_log_info()
                status, ahead_s = query_status(peer) if with_status else (None, 0.0)
                return PeerResponse(config, log, status=status, ahead_s=ahead_s)
            except RequestTimeoutError as error:
                return PeerResponse(error=NO_RESPONSE, problem=error.problem)
            except RequestError as error:
                return PeerResponse(error=str(error))

    urls = [urls] if isinstance(urls, str) else list(urls)
    with ThreadPoolExecutor(len(urls) or 1) as executor:
        return dict(zip(urls, executor.map(query, urls), strict=True))
