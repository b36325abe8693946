"""Builds an `Agent` for a real process, which is either an application that embeds a peer, or ``zmqraft run``.

`agent.py` defines the roles of an agent: member, standby worker and observer.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from zmqraft._lazy import finish_imports
from zmqraft._logging import get_logger
from zmqraft._process import lower_switch_interval
from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.io_thread import IoThread
from zmqraft.config.settings import ObjectLimits, Settings
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import urls_with_keys
from zmqraft.replicated.agent.agent import Agent, AgentConfig, Phase
from zmqraft.replicated.agent.member import Member
from zmqraft.replicated.agent.owner import Candidate, code_digest
from zmqraft.replicated.caller.calls import value_types
from zmqraft.replicated.caller.session import CallSession, SessionDriver
from zmqraft.replicated.leader.worker import ThreadWorker
from zmqraft.replicated.store.catalog import Catalog, Objects, named
from zmqraft.replicated.store.codec.kinds import preload_zones
from zmqraft.replicated.store.locks import LOCKS, Locks
from zmqraft.server.host.interface import local_urls, resolve_urls
from zmqraft.server.host.local_updates import PrivateContext
from zmqraft.server.monitor import web_monitor
from zmqraft.server.monitor.source import NO_LEADER, RESTORING, PeerHealth, catch_up_error, see_log
from zmqraft.server.runtime.parts import open_log, open_parts, open_persistence
from zmqraft.server.runtime.peer import ZmqRaft, peer_from_parts
from zmqraft.utils.monitor import request_status

logger = get_logger(__name__)

#: The number of abandoned threads at which the liveness check fails. Such a thread is stuck in an aborted command or
#: query, and only a restart ends it.
_ABANDONED_THREADS_MAX: Final = 8


class RealAgentPlatform:
    """The `AgentPlatform` with real clocks, threads and sockets."""

    now = staticmethod(time.monotonic)
    wall_seconds = staticmethod(time.time)
    start_worker = ThreadWorker
    is_time_frozen = False
    skip_idle_time: Callable[[float], bool] | None = None

    def __init__(self, options: ClientOptions) -> None:
        # Do this now, because a background thread may create the member's peer.
        finish_imports()
        preload_zones()
        self._options = options
        # SystemRandom has no state, so forked workers cannot generate the same ids.
        self.random: random.Random = random.SystemRandom()

    @property
    def options(self) -> ClientOptions:
        """The client options, with the ZeroMQ context of this process. A context from before a fork would not work."""
        return replace(self._options, context=PrivateContext.instance())

    def start_driver(self, session: CallSession) -> SessionDriver:
        lower_switch_interval()
        return IoThread(session, self.options)


class AgentHealth(PeerHealth):
    """What the monitor knows about an agent. An observer or a standby worker has no `ZmqRaft` in its process."""

    def __init__(self, agent: Agent) -> None:
        super().__init__(lambda: cast("ZmqRaft | None", agent.peer))
        self._agent = agent
        self._members = dict(agent.config.peers)

    @property
    def peer_id(self) -> str:
        return self._agent.id

    def _client_arguments(self, peer_id: str, url: str) -> tuple[str, dict[str, Any]]:
        options = cast(RealAgentPlatform, self._agent.platform).options
        return self._agent.config.local_urls.get(peer_id, url), {"options": options}

    def _link_urls(self, members: dict[str, str]) -> dict[str, str]:
        if self._agent.peer is None:
            return urls_with_keys(members.items(), self._agent.config.peers)
        return super()._link_urls(members)

    def status(self) -> dict[str, Any]:
        """Fetch the status. A standby worker requests it from the process that runs the peer."""
        agent = self._agent
        if agent.peer is not None or agent.phase is not Phase.RUNNING:
            return super().status()
        is_standby = agent.config.open_peer is not None
        url = agent.config.peers.get(agent.id)
        if is_standby and url is not None:
            with self.connect(agent.id, url, idle_timeout=self.timeout) as client:
                return {"id": agent.id} | request_status(client)
        index = agent.local_copy.state.position.log_index
        return {"state": "Observer", "id": agent.id, "leaderId": None, "lastApplied": index}

    def liveness_error(self) -> str | None:
        agent = self._agent
        if (reason := super().liveness_error()) is not None:
            return reason
        if agent.phase is Phase.CLOSED:
            return "the peer is closed"
        if agent.phase is Phase.FAILED:
            return f"the peer has failed{see_log(agent.error)}"
        threads = 0 if agent.member is None else agent.member.abandoned_threads
        if threads >= _ABANDONED_THREADS_MAX:
            return f"{threads} threads still run aborted commands or queries; see zmqraft doctor"
        return None

    def readiness_error(self) -> str | None:
        agent = self._agent
        raft = self._get_raft()
        if agent.phase is Phase.NEW:
            return "the peer is starting"
        if (reason := self.liveness_error()) is not None:
            return reason
        if agent.local_copy.failure is not None:
            return "the replica has failed; see zmqraft doctor"
        if agent.member is not None and agent.member.restore_wait is not None:
            return RESTORING
        if failed := agent.failed_upgrades:
            return f"the upgrade of {', '.join(failed)} has failed; see zmqraft doctor"
        reason = None if raft is None else catch_up_error(raft, self.timeout)
        if reason is not None:
            return reason
        if not agent.is_ready:
            return NO_LEADER if agent.started.done() else "the objects have not caught up yet"
        return None


def catalog_of(objects: Objects, types: Iterable[type] = ()) -> Catalog:
    """Return the catalog of an application's objects, plus the built-in `Locks`. Raises TypeError or ValueError."""
    by_name = named(objects)
    if LOCKS in by_name:
        raise ValueError(f"the name {LOCKS} is reserved for leases and locks; give the object another name")
    catalog = Catalog(by_name | {LOCKS: Locks()}, value_types(types))
    # The digest identifies the code with which an upgrade has failed. The upgrades of all objects succeed or fail
    # together, so they share one digest, which a fix in any of them changes.
    upgradable = [each for each in catalog.definitions.values() if each.version > 1]
    top_classes = [each.classes[each.name] for each in upgradable]
    digest = "".join([code_digest(cls)[:16] for cls in top_classes])
    for definition in upgradable:
        definition.digest = digest
    return catalog


def _add_limits_to_digests(catalog: Catalog, limits: ObjectLimits) -> None:
    """Make a raised limit count as a fix of a failed upgrade, so that the member is ready and the rollout continues."""
    for definition in catalog.definitions.values():
        if definition.digest:
            definition.digest += f"({limits.upgrade_size},{limits.upgrade_timeout:g})"


def member_agent(settings: Settings, catalog: Catalog, limits: ObjectLimits | None, *, serves_monitor: bool) -> Agent:
    """Return the agent of a member, embedded or in ``zmqraft run``. ``limits`` replaces those in the settings."""
    compact = settings.data.compact
    if compact.keep_files == "auto":
        # Objects use no request ids, so old log files can be deleted even if request ids are set to never expire.
        data = replace(settings.data, compact=replace(compact, keep_files=0))
        settings = replace(settings, data=data)

    def monitor() -> contextlib.AbstractContextManager[object] | None:
        if not serves_monitor:
            return None
        return web_monitor(settings.webmonitor, lambda: health)  # `health` is assigned below, before the monitor runs.

    def open_peer(member: Member, stopped: Callable[[], bool]) -> ZmqRaft:
        log = partial(open_log, data_size_max=settings.small_file_size)
        # Of several workers, the one that holds the data directory also holds the monitor's port.
        owning = candidate.owning(monitor())
        try:
            return peer_from_parts(open_parts(settings, lambda _: member, open_persistence, log, stopped, owning))
        except ConfigurationError as error:
            if isinstance(error.__cause__, BlockingIOError):
                # Another process, or another peer in this one, has locked the data directory.
                candidate.check_owner()
            raise

    candidate = Candidate(settings.id, settings.url, settings.data.directory, catalog)
    # Create a monitor without starting it. If its package is missing, that raises an error now, in every worker.
    monitor()
    urls = resolve_urls(settings, dict(settings.peer_urls))
    # A spare peer is not in the list of peers. Add it, so that its standby workers can find the cluster through it.
    urls.setdefault(settings.id, settings.url)
    limits = limits or settings.object_limits
    _add_limits_to_digests(catalog, limits)
    development_dir = str(settings.data.directory) if settings.local else None
    config = AgentConfig(
        id=settings.id,
        peers=urls,
        secret=settings.secret,
        open_peer=open_peer,
        describe_owner=candidate.describe_owner,
        local_urls=local_urls(settings),
        limits=limits,
        development_dir=development_dir,
        spares={spare.id: spare.url for spare in settings.spares if spare.id != settings.id},
    )
    options = ClientOptions(secret=settings.secret, keys=settings.keys)
    agent = Agent(config, catalog, RealAgentPlatform(options))
    health = AgentHealth(agent)
    return agent


def host(settings: Settings, objects: Objects, *, stopped: Callable[[], bool]) -> tuple[Agent, ZmqRaft]:
    """Return an agent that only hosts ``objects``, and its peer.

    Call `Agent.claim_start`, `Agent.start` and `Agent.close`. ``stopped`` and the exceptions are those of `build_peer`.
    """
    agent = member_agent(settings, catalog_of(objects), limits=None, serves_monitor=False)
    return agent, cast(ZmqRaft, agent.open_peer(stopped))
