"""Asks all members of a cluster how they are doing, including those that run zmq-raft."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from zmqraft.asyncio import ZmqRaftPeerClient
from zmqraft.client.session.requests import IdleTimeout
from zmqraft.errors import RequestError, RequestTimeoutError
from zmqraft.protocol import Protocols

__all__ = ["watch", "web_url"]

#: How often the members are asked, and how long each has to answer, in seconds.
_INTERVAL: Final = 1.0
_PATIENCE: Final = IdleTimeout(0.9)
#: How many changes of the leader are shown.
_CHANGES_MAX: Final = 10

#: The latest changes of the leader that a peer knows: its id or None, its term, seconds since 1970, and the reason.
Changes = Sequence[tuple[str | None, int, float, str]]


async def watch(
    find_members: Callable[[], Awaitable[Mapping[str, str]]], connect: Callable[[str, str], ZmqRaftPeerClient]
) -> AsyncGenerator[dict[str, Any]]:
    """Ask all members every second. ``connect`` returns a client for a member's id and url.

    First, yield ``{"members": urls by id, "leaders": ...}``; see `merged`. Then yield the answer of each member as soon
    as it comes: its ``id`` and either its ``status`` (see docs/monitoring.md, "Status") or an ``error``.
    """
    async with contextlib.AsyncExitStack() as stack:
        clients: dict[str, ZmqRaftPeerClient] = {}
        changes: dict[str, Changes] = {}
        while True:
            next_round = asyncio.ensure_future(asyncio.sleep(_INTERVAL))
            members = await find_members()
            yield {"members": dict(members), "leaders": merged(changes)}
            for url in clients.keys() - members.values():
                await clients.pop(url).__aexit__()
            for peer_id, url in members.items():
                if url not in clients:
                    clients[url] = await stack.enter_async_context(connect(peer_id, url))
            for answer in asyncio.as_completed([_ask(peer_id, clients[url]) for peer_id, url in members.items()]):
                event = await answer
                if leaders := event.get("status", {}).get("leaders"):
                    changes[event["id"]] = leaders
                yield event
            await next_round


def merged(changes: Mapping[str, Changes]) -> list[tuple[float, str, str]]:
    """Return the latest changes of the leader, newest first: seconds since 1970, what has happened, and why.

    ``changes`` are the ``leaders`` in the status of each peer. A leader itself knows best why it was elected, and only
    it knows why it stepped down.
    """
    found: dict[tuple[int, bool], tuple[bool, float, str, str]] = {}
    for peer_id, own in changes.items():
        was_leader = False
        for leader_id, term, seconds, reason in own:
            is_extended = leader_id == peer_id
            if leader_id is not None:
                change = (not is_extended, seconds, f"{leader_id} leads in term {term}", reason)
                found[term, True] = min(change, found.get((term, True), change))
            elif was_leader:
                found[term, False] = (False, seconds, f"{peer_id} has stopped leading", reason)
            was_leader = is_extended
    return sorted((change[1:] for change in found.values()), reverse=True)[:_CHANGES_MAX]


async def _ask(peer_id: str, client: ZmqRaftPeerClient) -> dict[str, Any]:
    # Peers of zmq-raft answer only the second question.
    asking = asyncio.ensure_future(client.request(Protocols.PEER_STATUS, timeout=_PATIENCE))
    try:
        info = await client.request_log_info(timeout=_PATIENCE)
        with contextlib.suppress(RequestTimeoutError):
            return {"id": peer_id, "status": (await asking)[0]}
    except RequestTimeoutError:
        return {"id": peer_id, "error": "no answer"}
    except RequestError as error:
        return {"id": peer_id, "error": str(error)}
    finally:
        asking.cancel()
        await asyncio.wait([asking])
        if not asking.cancelled():
            asking.exception()  # otherwise, asyncio reports that nobody has looked at it
    status = {
        "state": "Leader" if info.is_leader else "Follower",
        "currentTerm": info.term,
        "leaderId": info.leader_id,
        "firstIndex": info.first_index,
        "lastApplied": info.last_applied,
        "commitIndex": info.commit_index,
        "lastIndex": info.last_index,
    }
    return {"id": peer_id, "status": status}


async def web_url(client: ZmqRaftPeerClient) -> str | None:
    """Return the url of a member's web monitor, or None if it does not tell one."""
    try:
        return str((await client.request(Protocols.REQUEST_WEB_MONITOR_URL, timeout=_PATIENCE))[0])
    except RequestError:
        return None
