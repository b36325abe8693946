"""Polls the status of all members of a cluster, including zmq-raft peers."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from zmqraft.asyncio import ZmqRaftPeerClient
from zmqraft.client.session.requests import IdleTimeout
from zmqraft.errors import RequestError, RequestTimeoutError
from zmqraft.protocol import Protocols
from zmqraft.utils.monitor import NO_RESPONSE, PeerResponse, clock_offset

__all__ = ["watch", "web_url"]

_INTERVAL_S: Final = 1.0
_TIMEOUT_S: Final = IdleTimeout(0.9)
#: Number of leader changes to report.
_CHANGES_MAX: Final = 10

#: A peer's recent leader changes, as (leader ID or None, term, Unix time, reason).
Changes = Sequence[tuple[str | None, int, float, str]]


async def watch(
    find_members: Callable[[], Awaitable[Mapping[str, str]]], connect: Callable[[str, str], ZmqRaftPeerClient]
) -> AsyncGenerator[dict[str, Any]]:
    """Poll all members every second.

    Args:
        find_members: Returns the URLs of the members, by ID.
        connect: Returns a client for a member's ID and URL.

    Yields:
        For each round, first ``{"members": URLs by ID, "leaders": merge_leader_changes(...)}``. Then, as each response
        arrives, the member's ``id`` with its ``status`` (see docs/monitoring.md, "Status") or an ``error``,
        and the ``response`` for the doctor's checks.
    """
    async with contextlib.AsyncExitStack() as stack:
        clients: dict[str, ZmqRaftPeerClient] = {}
        changes: dict[str, Changes] = {}
        while True:
            next_round = asyncio.ensure_future(asyncio.sleep(_INTERVAL_S))
            members = await find_members()
            yield {"members": dict(members), "leaders": merge_leader_changes(changes)}
            for url in clients.keys() - members.values():
                await clients.pop(url).__aexit__()
            for peer_id, url in members.items():
                if url not in clients:
                    clients[url] = await stack.enter_async_context(connect(peer_id, url))
            for response in asyncio.as_completed([_poll(peer_id, clients[url]) for peer_id, url in members.items()]):
                event = await response
                if leaders := event.get("status", {}).get("leaders"):
                    changes[event["id"]] = leaders
                yield event
            await next_round


def merge_leader_changes(changes: Mapping[str, Changes]) -> list[tuple[float, str, str]]:
    """Merge the leader changes that the peers report.

    A leader's own report takes precedence, and is the only source of the reason why it stepped down.

    Args:
        changes: The ``leaders`` field of each peer's status, by peer ID.

    Returns:
        The latest changes as (Unix time, event, reason), newest first.
    """
    merged: dict[tuple[int, bool], tuple[bool, float, str, str]] = {}
    for peer_id, history in changes.items():
        was_leader = False
        for leader_id, term, seconds, reason in history:
            is_self = leader_id == peer_id
            if leader_id is not None:
                change = (not is_self, seconds, f"{leader_id} became leader in term {term}", reason)
                merged[term, True] = min(change, merged.get((term, True), change))
            elif was_leader:
                merged[term, False] = (False, seconds, f"{peer_id} stepped down", reason)
            was_leader = is_self
    return sorted((change[1:] for change in merged.values()), reverse=True)[:_CHANGES_MAX]


async def _poll(peer_id: str, client: ZmqRaftPeerClient) -> dict[str, Any]:
    async def request_status() -> tuple[dict[str, Any], float]:
        sent_at = time.time()
        (status,) = await client.request(Protocols.PEER_STATUS, timeout=_TIMEOUT_S)
        return status, clock_offset(status["clock"], sent_at)

    # zmq-raft peers ignore the status request, so the log info serves as a fallback.
    status_request = asyncio.ensure_future(request_status())
    try:
        info = await client.request_log_info(timeout=_TIMEOUT_S)
        config = await client.request_config(timeout=_TIMEOUT_S)
        with contextlib.suppress(RequestTimeoutError):
            status, ahead_s = await status_request
            response = PeerResponse(config, info, status=status, ahead_s=ahead_s)
            return {"id": peer_id, "status": status, "response": response}
    except RequestTimeoutError as error:
        return {"id": peer_id, "error": NO_RESPONSE, "response": PeerResponse(error=NO_RESPONSE, problem=error.problem)}
    except RequestError as error:
        return {"id": peer_id, "error": str(error), "response": PeerResponse(error=str(error))}
    finally:
        status_request.cancel()
        await asyncio.wait([status_request])
        if not status_request.cancelled():
            status_request.exception()  # avoids the "exception was never retrieved" warning
    status = {
        "state": "Leader" if info.is_leader else "Follower",
        "currentTerm": info.term,
        "leaderId": info.leader_id,
        "firstIndex": info.first_index,
        "lastApplied": info.last_applied,
        "commitIndex": info.commit_index,
        "lastIndex": info.last_index,
    }
    return {"id": peer_id, "status": status, "response": PeerResponse(config, info)}


async def web_url(client: ZmqRaftPeerClient) -> str | None:
    """Return the URL of a member's web monitor, or None if it has none or does not respond."""
    try:
        return str((await client.request(Protocols.REQUEST_WEB_MONITOR_URL, timeout=_TIMEOUT_S))[0])
    except RequestError:
        return None
