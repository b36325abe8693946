"""Queries the state of individual peers, leaders and followers alike."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from concurrent import futures
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from zmqraft.client import ClusterInfo, LogInfo, ZmqRaftPeerClient
from zmqraft.client.session.requests import ClusterInfoRequest
from zmqraft.errors import RequestError, RequestTimeoutError
from zmqraft.protocol import Protocols
from zmqraft.protocol.outgoing import Failure, Problem
from zmqraft.protocol.url import split_key

__all__ = ["NO_RESPONSE", "REPAIRING", "PeerResponse", "query_peers"]

#: `PeerResponse.error` after a timeout or a failure of the connection.
NO_RESPONSE = "no response"
#: `PeerResponse.error` of a peer that takes no part in the cluster until it has repaired corrupt entries.
REPAIRING = "repairing its log"
#: The failures that a busy peer cannot cause, so that there is no point in waiting for it.
_CONCLUSIVE = (Failure.UNRESOLVED, Failure.REFUSED, Failure.TIMED_OUT, Failure.KEYS_NEEDED, Failure.NO_KEYS)
#: Seconds between checks of a connection.
_CHECK_INTERVAL = 0.02
#: What reading the status of another version of zmqraft may raise, because a field is missing or has another type.
STATUS_ERRORS = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
#: The types of the fields that identify a peer, or that are used everywhere. Readers may rely on them, if they exist.
_CORE_TYPES: dict[str, type | tuple[type, ...]] = {
    "id": str,
    "url": str,
    "state": str,
    "clusterId": (str, type(None)),
    "clock": (int, float),
    "repair": str,
    "objects": dict,
}


@dataclass(frozen=True)
class PeerResponse:
    """The state that one peer reports.

    Attributes:
        id: Its ID, or its address if the ID is unknown.
        url: The URL that was queried.
        config: Its members and its leader. None after an error.
        log: Its log indexes. None after an error.
        error: Why the query failed, or "".
        problem: The diagnosis of the connection, if there was no response, or what a repair waits for.
        status: See docs/monitoring.md, "Status". Empty after an error, and for a zmq-raft peer.
        ahead_s: Offset of its wall clock from the local one, in seconds. 0 if within the round-trip time.
    """

    id: str
    url: str
    config: ClusterInfo | None = None
    log: LogInfo | None = None
    error: str = ""
    problem: str | None = None
    status: Mapping[str, Any] = field(default_factory=dict)
    ahead_s: float = 0.0

    @property
    def cluster_id(self) -> str | None:
        """The cluster id from `status`, or None."""
        return self.status.get("clusterId")

    @property
    def failure(self) -> Failure | None:
        """The kind of `problem`, if known."""
        return self.problem.failure if isinstance(self.problem, Problem) else None


def query_peers(
    urls: Iterable[str], secret: bytes | str = b"", timeout: float = 1.0, *, keys: str | Path | None = None
) -> dict[str, PeerResponse]:
    """Query peers concurrently.

    Args:
        urls: The peers, as ``tcp://host:port``.
        secret: The cluster's secret.
        timeout: Timeout of each request, in seconds. It is extended while a slow link makes progress.
        keys: Path of the key file, if the cluster uses keys.

    Returns:
        The response of each peer, by URL. A failed query is reported in `PeerResponse.error`.

    Raises:
        ConfigurationError: A URL is invalid.
    """
    query = partial(query_peer, timeout=timeout, secret=secret, keys=keys)
    return {peer.url: peer for peer in query_all([urls] if isinstance(urls, str) else [*urls], query)}


def query_all(urls: list[str], query: Callable[[str], PeerResponse]) -> list[PeerResponse]:
    """Call ``query`` for all URLs concurrently."""
    with futures.ThreadPoolExecutor(len(urls) or 1) as executor:
        return [*executor.map(query, urls)]


def query_peer(url: str, timeout: float, *, fail_fast: bool = False, **options: Any) -> PeerResponse:
    """Query one peer over a new connection, with these client options.

    With ``fail_fast``, do not wait for a peer that is evidently down, and leave it to the caller to log the reason.

    Returns:
        The response. A failed query is reported in `PeerResponse.error`.
    """
    address = split_key(url)[0]
    if fail_fast:
        # Reconnect only after `timeout`, because that discards the diagnosis. `rpc_timeout` must be finite.
        options["rpc_timeout"] = min(2 * timeout, 3600.0)
    client_class = _FailFastClient if fail_fast else ZmqRaftPeerClient
    with client_class(url, idle_timeout=timeout, **options) as client:
        try:
            config = client.request_config()
            # zmq-raft peers report no cluster id, and would ignore the status request.
            _, _, _, cluster_id, *_ = client.request(Protocols.REQUEST_CONFIGURATION, False)
            if cluster_id is None:
                return PeerResponse(address, url, config, client.request_log_info())
            sent_at = time.time()
            status = clean_status(*client.request(Protocols.PEER_STATUS))
            clock = status.get("clock", sent_at)
            # Any reading between the request and its response counts as no offset.
            ahead_s = max(clock - time.time(), 0.0) + min(clock - sent_at, 0.0)
            if "repair" in status:
                return PeerResponse(address, url, error=REPAIRING, problem=status["repair"])
            log = client.request_log_info()
            return PeerResponse(status.get("id", address), url, config, log, status=status, ahead_s=ahead_s)
        except RequestTimeoutError as error:
            return PeerResponse(address, url, error=NO_RESPONSE, problem=error.problem)
        except RequestError as error:
            return PeerResponse(address, url, error=str(error))


def clean_status(status: object) -> dict[str, Any]:
    """Return the status of any version of zmqraft, without the core fields that have an unexpected type."""
    if not isinstance(status, dict):
        return {}
    return {name: value for name, value in status.items() if isinstance(value, _CORE_TYPES.get(name, object))}


class _FailFastClient(ZmqRaftPeerClient):
    """A client whose `request_config` times out as soon as the diagnosis of its connection is conclusive."""

    def request_config(self, *, timeout: float | None = None) -> ClusterInfo:
        driver = self._driver

        def diagnose() -> Problem | None:
            if dealer := driver.dealer:
                return dealer.explain(dealer.diagnose())
            return None

        # The driver's own diagnosis would log a warning.
        self._session.diagnose = diagnose
        response: futures.Future[ClusterInfo] = self._send(ClusterInfoRequest(self._secret), timeout)
        while not futures.wait([response], _CHECK_INTERVAL).done:
            if (connection := driver.dealer) is not None and connection.failure in _CONCLUSIVE:
                error = RequestTimeoutError(NO_RESPONSE)
                error.problem = connection.explain(connection.diagnose())
                raise error
        return response.result()
