"""Collects the state of a cluster for ``zmqraft doctor``, and diagnoses peers that do not respond."""

from __future__ import annotations

import contextlib
import shlex
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from zmqraft.cli.options import ClusterAddress
from zmqraft.errors import ZmqRaftError
from zmqraft.monitor.checks import CONNECTION_FAILURES, Cluster, Finding, Peer, explain_no_response, find_members
from zmqraft.protocol.endpoints import ENCRYPTED, PLAIN, read_mechanism
from zmqraft.protocol.url import NO_KEY, host_and_port, split_key, with_key
from zmqraft.server.config.loading import load_settings
from zmqraft.storage import OS_FILE_SYSTEM, DiskSpace
from zmqraft.utils import PeerResponse, query_peers


def probe_cluster(address: ClusterAddress) -> Cluster:
    """Query the peers in the options or the configuration file, and all members that they report."""
    option = f"-u {shlex.quote(address.urls[0])}"
    if address.config is not None:
        option = f"-c {shlex.quote(address.config[0])}"
    results = _query(address.urls, address)
    cluster_id, members = find_members(response for _, response in results.values())
    configured = address.with_spares(members).configured_urls
    results |= _query([url for url in members.values() if url not in results], address)
    ids = {url: peer_id for peer_id, url in (*configured.items(), *members.items())}
    peers: dict[str, Peer] = {}
    for url, (connection, response) in results.items():
        peer_id = ids.get(url) or (response.status or {}).get("id", url)
        # A peer can have several URLs: an outdated URL in the file, or a URL that works only on this host.
        if peer_id not in peers or peers[peer_id].response.config is None:
            failure = _explain_stop(peer_id, address) if connection == "not running" else None
            failure = failure or explain_no_response(peer_id, url, connection, response)
            peers[peer_id] = Peer(peer_id, url, response, failure)
    members = members or configured or {peer.id: peer.url for peer in peers.values()}
    # Members may keep their unencrypted URLs until all clients have keys.
    plain = {peer.id: with_key(peer.plain, NO_KEY) for peer in address.configured_peers if peer.plain is not None}
    configured = configured | dict(plain.items() & members.items())
    return Cluster([*peers.values()], members, configured, cluster_id, option)


def _query(urls: Sequence[str], address: ClusterAddress) -> dict[str, tuple[str, PeerResponse]]:
    """Map each URL to the result of `_connect` and the peer's response."""
    with ThreadPoolExecutor(len(urls) or 1) as executor:
        connections = dict(zip(urls, executor.map(lambda url: _connect(url, address), urls), strict=True))
    reachable = [url for url, connection in connections.items() if connection not in CONNECTION_FAILURES]
    responses = query_peers(reachable, timeout=address.timeout, with_status=True, **address.credentials)
    return {url: (connection, responses.get(url, PeerResponse())) for url, connection in connections.items()}


def _connect(url: str, address: ClusterAddress) -> str:
    """Test the ZMTP handshake. Return "" on success, and otherwise a key of `CONNECTION_FAILURES`."""
    _, key = split_key(url)
    try:
        with socket.create_connection(host_and_port(url), address.timeout) as connection:
            try:
                mechanism = read_mechanism(connection)
            except TimeoutError:
                return "frozen"
    except ConnectionRefusedError:
        return "not running"
    except socket.gaierror:
        return "unknown host"
    except OSError:
        return "unreachable"
    if mechanism is None:
        return "connection closed"
    if mechanism not in (PLAIN, ENCRYPTED):
        return "other service"
    if (mechanism == ENCRYPTED) == (address.keys is not None and key != NO_KEY):
        return ""
    return "keys needed" if address.keys is None else "no keys"


def _explain_stop(peer_id: str, address: ClusterAddress) -> Finding | None:
    """Return why a peer has stopped, if its data directory is on this host and shows the cause."""
    if address.config is None:
        return None
    path, namespace = address.config
    with contextlib.suppress(ZmqRaftError, OSError):
        directory = load_settings(path, namespace=namespace, id=peer_id).data.directory
        if (shortage := DiskSpace(OS_FILE_SYSTEM, str(directory)).shortage()) is not None:
            message = f"{peer_id} is not running, and its disk is nearly full: {shortage}."
            return Finding(
                "disk full", (peer_id,), message, "Free up disk space. zmqraft run then resumes automatically."
            )
    return None
