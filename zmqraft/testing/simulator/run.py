"""Runs one seed: a cluster with clients and faults, which must work again after everything has healed.

Every run returns a result, whatever happens in it. A violation has a name, so that `shrink` can look for a shorter list
of faults with the same violation.
"""

from __future__ import annotations

import gc
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random

from zmqraft import constants
from zmqraft.api import StateMachineBase
from zmqraft.protocol import EntryType, Protocols
from zmqraft.testing.histories import HistoryError, check_key_values, check_log
from zmqraft.testing.simulator.clients import SimulatedClient
from zmqraft.testing.simulator.cluster import SimulatedCluster
from zmqraft.testing.simulator.fault_plan import Fault, draw_faults
from zmqraft.testing.simulator.faults import Faults
from zmqraft.testing.simulator.machine import KeyValueMachine
from zmqraft.testing.simulator.programs import Programs, random_update
from zmqraft.testing.simulator.protocol_invariants import Violation

__all__ = ["RunResult", "Workload", "run_seed", "shrink"]

#: How long faults happen, in virtual seconds. After that, the cluster has 20 election timeouts to recover, and some
#: extra time, because the first timeout after a start is longer.
_FAULTS_S = 4.0
_FAULTS_LONGER_S = 10.0
_LIVENESS_TIMEOUTS = 20
_START_EXTRA_S = 0.6
#: Short timeouts give many leaders. With widely spread ones, an old leader sometimes goes on for a while beside its
#: successor.
_ELECTION_TIMEOUTS_MS = ((100, 150), (200, 300), (200, 300), (200, 600), (200, 1000))
#: The maximum size of a message, in bytes.
_MESSAGE_SIZES = (64, 512, 65536)


@dataclass
class RunResult:
    """The result of a seed. ``violation`` is the name of the broken invariant, or None if all of them held."""

    seed: int
    faults: list[Fault]
    trace_hash: str
    violation: str | None = None
    message: str = ""
    lines: list[str] = field(default_factory=list)
    events: int = 0
    committed: int = 0
    acknowledged: int = 0
    leaders: int = 0
    turns: int = 0
    fast_iterations: int = 0
    counts: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class Workload:
    """What is replicated: a state machine, the updates of the clients, and the part of the state that is compared."""

    machine: Callable[[], StateMachineBase] = KeyValueMachine
    #: Returns the data of the next update. None stands for the commands of `KeyValueMachine`.
    command: Callable[[Random], bytes] | None = None
    state_of: Callable[[StateMachineBase], object] | None = None
    #: Whether each peer has a program with replicated objects, instead of ``machine``.
    has_programs: bool = False
    #: Whether turns may be short. The traces must be the same without that.
    uses_fast_path: bool = True


def _no_state(_: StateMachineBase) -> None:
    """Programs get one entry at a time, so that `Programs` can compare their states."""


_DEFAULT = Workload()
OBJECTS = Workload(command=random_update, state_of=_no_state, has_programs=True)


def run_seed(
    seed: int,
    faults: Sequence[Fault] | None = None,
    *,
    trace_kept: int | None = 300,
    workload: Workload = _DEFAULT,
) -> RunResult:
    """Run a seed, with its own faults or with the given ones."""
    # Most objects of a cluster live until its end, so looking for garbage before that only takes time.
    was_enabled = gc.isenabled()
    gc.disable()
    # Faults are expected here, and what peers say about them does not matter.
    logger = logging.getLogger("zmqraft")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        return _run_seed(seed, faults, trace_kept, workload)
    finally:
        logger.setLevel(level)
        if was_enabled:
            gc.enable()


def _run_seed(seed: int, faults: Sequence[Fault] | None, trace_kept: int | None, workload: Workload) -> RunResult:
    drawn = draw_faults(seed, _FAULTS_S, with_programs=workload.has_programs) if faults is None else list(faults)
    random = Random(f"{seed} run")
    size = random.choice((1, 3, 3, 3, 3, 5))
    timeouts = random.choice(_ELECTION_TIMEOUTS_MS)
    cluster = SimulatedCluster(
        size,
        seed,
        syncs_in_background=random.random() < 0.4,
        trace_kept=trace_kept,
        machine=workload.machine,
        state_of=workload.state_of,
        peer_msg_data_size=random.choice(_MESSAGE_SIZES),
        index_file_capacity=random.choice((4, 16, 16)),
        election_timeout_min=timeouts[0],
        election_timeout_max=timeouts[1],
        # Clocks are set by up to 9 hours: more than the first of these, and less than the second. Programs with wrong
        # clocks write wrong times to the log. With the first one, the right times could then count as forgotten.
        request_id_ttl=max(random.choice((20 * 60_000, 24 * 3600_000)), 24 * 3600_000 if workload.has_programs else 0),
    )
    if not workload.uses_fast_path:
        cluster.limits.fast_path_s = 0.0
    programs = None
    if workload.has_programs:
        has_right_clocks = not any(fault.kind.startswith("clock") for fault in drawn)
        programs = Programs(cluster, Random(f"{seed} programs"), has_right_clocks=has_right_clocks)
    run = _Run(cluster, drawn, random, workload, programs)
    violation = None
    message = ""
    cluster.limits.append_size_max = random.choice(_MESSAGE_SIZES)
    cluster.limits.fragment_size_min = random.choice(_MESSAGE_SIZES) // 2
    try:
        run.go()
        if faults is None and run.faults.undelivered:
            raise Violation("undelivered", f"these faults never had an effect: {', '.join(run.faults.undelivered)}")
    except HistoryError as error:
        violation, message = "history", str(error)
    except Violation as error:
        violation, message = error.name, str(error)
    except Exception as error:
        violation, message = f"exception {type(error).__name__}", repr(error)
    finally:
        if programs is not None:
            programs.close()
    return RunResult(
        seed,
        drawn,
        cluster.trace.hexdigest(),
        violation,
        message,
        cluster.lines() if violation is not None else [],
        cluster.trace.count,
        len(cluster.invariants.committed),
        cluster.invariants.acknowledged,
        len(cluster.invariants.leaders),
        cluster.turns,
        cluster.fast_iterations,
        run.faults.delivered,
    )


class _Run:
    def __init__(
        self,
        cluster: SimulatedCluster,
        faults: list[Fault],
        random: Random,
        workload: Workload,
        programs: Programs | None,
    ) -> None:
        self.cluster = cluster
        self.faults = Faults(cluster, faults, programs)
        self._programs = programs
        self._random = random
        self._workload = workload
        self._clients: list[SimulatedClient] = []

    def go(self) -> None:
        cluster, random = self.cluster, self._random
        cluster.start()
        self._clients = [
            SimulatedClient(
                cluster,
                f"c{number}",
                Random(f"{cluster.seed} client {number}"),
                in_flight=random.choice((1, 1, 4)),
                think_s=random.choice((0.02, 0.05, 0.1, 0.2)),
                keys=random.choice((1, 3)),
                timeout=random.choice((0.15, 0.5)),
                # The first client mostly writes, so that something happens.
                reads=random.choice((0.05, 0.4, 0.95, 0.95) if number else (0.05, 0.05, 0.4)),
                command=self._workload.command,
            )
            for number in range(random.choice((1, 2, 2, 3)))
        ]
        self._intrude()
        cluster.run(_FAULTS_S)
        longest = cluster.now + _FAULTS_LONGER_S
        while not self.faults.all_have_come and cluster.now < longest:
            cluster.run(0.1)
        self.faults.heal()
        for client in self._clients:
            client.stop()
        self._check_liveness()
        if self._programs is not None:
            # Another change of members could leave too few for the checks of `finish`.
            operator = self.faults.operator
            cluster.run_until(lambda: operator is None or operator.is_idle, 5.0, "the end of all changes of members")
            cluster.run_until(self._is_settled, 5.0, "equal logs after that")
            self._programs.finish()
        self._check_histories()

    def _intrude(self) -> None:
        """Send updates with a wrong secret. No peer may answer them or append them."""
        cluster, random = self.cluster, self._random

        def is_answered(peer_id: str, frames: list[bytes]) -> None:
            raise Violation("secret", f"{peer_id} answers a message with a wrong secret")

        cluster.clients["intruder"] = is_answered
        frames = Protocols.REQUEST_UPDATE.encode_request(constants.REQUEST_UPDATE, b"guessed", b"[]")
        for number in range(2):
            request_id = (1_800_000_000 + number).to_bytes(4, "big") + b"intruder"
            cluster.at(
                random.uniform(0.0, _FAULTS_S),
                lambda message=[request_id, *frames]: cluster.network.send(  # type: ignore[misc]
                    "intruder", random.choice(cluster.ids), message
                ),
            )

    def _check_liveness(self) -> None:
        """Check that the cluster recovers within 20 election timeouts.

        It must commit a new entry and answer all requests, and all logs must become equal. This holds for every seed,
        because a healthy quorum is always running after everything has healed. Its peers have all their data, and they
        are a majority of each list in every configuration that any peer has at the end of its log.
        """
        cluster = self.cluster
        longest = max(peer.settings.election_timeout_max for peer in cluster.peers.values()) / 1000
        end = cluster.now + _LIVENESS_TIMEOUTS * longest + _START_EXTRA_S
        cluster.run_until(cluster.leader, end - cluster.now, "a leader that a majority follows")
        before = len(cluster.invariants.committed)
        self._clients[0].update()
        refused = self._clients[0].refused
        cluster.run_until(
            lambda: len(cluster.invariants.committed) > before or self._clients[0].refused > refused,
            end - cluster.now,
            "a new entry",
        )
        cluster.run_until(lambda: all(client.is_idle for client in self._clients), 5.0, "the end of all requests")

        cluster.run_until(self._is_settled, max(end - cluster.now, 1.0), "equal logs, and the end of a change,")

    def _is_settled(self) -> bool:
        cluster = self.cluster
        leader = cluster.leader()
        if leader is None or leader.running.raft.is_changing:
            return False
        members = sorted(leader.running.raft.configuration.urls)
        if leader.running.learners(leader.now()) and self.faults.delivered["edited list"]:
            return False
        if not all(map(cluster.invariants.is_admitted, members)):
            return False
        peers = [cluster.peers[peer_id] for peer_id in members]
        return cluster.invariants.logs_are_equal([peer.id for peer in peers if not peer.is_gone])

    def _check_histories(self) -> None:
        history = [operation for client in self._clients for operation in client.history]
        # Programs with replicated objects write to the log, too.
        known = None if self._programs is None else {operation.request_id for operation in history}
        log = [
            entry.request_id if entry.kind is EntryType.STATE and (known is None or entry.request_id in known) else None
            for entry in self.cluster.invariants.committed
        ]
        check_log(history, log)
        if self._workload.command is not None:
            return
        indexes = self.cluster.invariants.indexes
        for operation in history:
            operation.index = indexes.get(operation.request_id)
        # An update that never returned and is not in the log did not happen.
        check_key_values(operation for operation in history if operation.is_done or operation.index is not None)


def shrink(result: RunResult, *, runs_max: int = 120, workload: Workload = _DEFAULT) -> RunResult:
    """Look for fewer faults that cause the same violation, and return the result of that run. This is the delta
    debugging of Zeller and Hildebrandt: leave out halves, quarters and so on, as long as the violation stays."""
    best = result
    runs = 0
    size = max(len(best.faults) // 2, 1)
    while runs < runs_max:
        position = 0
        shrunk = False
        while position < len(best.faults) and runs < runs_max:
            shorter = best.faults[:position] + best.faults[position + size :]
            runs += 1
            found = run_seed(best.seed, shorter, workload=workload)
            if found.violation == best.violation:
                best, shrunk = found, True
            else:
                position += size
        if size == 1 and not shrunk:
            break
        size = max(size // 2, 1)
    return best
