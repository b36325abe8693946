"""Make random calls on three peers during random faults, and compare their outcomes with the state machines' history.

    random_calls.py SEED SECONDS MAIN PORT PORT PORT

MAIN is what the main thread runs, and signal handlers interrupt: "loop" or "calls". The program prints its counts.
"""

import asyncio
import collections
import dataclasses
import itertools
import json
import os
import random
import signal
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor

import zmqraft
import zmqraft.asyncio
from zmqraft._accel import EXTENSIONS
from zmqraft.protocol import new_request_id
from zmqraft.server.host import direct_calls
from zmqraft.server.runtime.peer import lifecycle_of

SEED, SECONDS, MAIN, *PORTS = sys.argv[1:]
URLS = {peer_id: f"127.0.0.1:{port}" for peer_id, port in zip("abc", PORTS, strict=True)}
#: A call with this timeout must not time out.
PATIENT_S = 50
RANDOM = random.Random(SEED)
NUMBERS = itertools.count()
CALLS = []
RETRIED = {}
COUNTS = collections.Counter()


class History(zmqraft.StateMachineBase):
    """Returns the position of each update, or rejects it with that position."""

    def __init__(self):
        self.entries = []

    def apply(self, entry):
        self.entries.append((entry.data, entry.request_id))
        if entry.data.endswith(b"77"):
            raise zmqraft.CommandError(str(len(self.entries)))
        return b"%d" % len(self.entries)


class Interrupt(BaseException):
    """Stands for KeyboardInterrupt."""


@dataclasses.dataclass
class Call:
    #: The calls of one caller have an order.
    caller: object
    data: bytes
    request_id: bytes | None = None
    timeout: float = PATIENT_S
    outcome: object = "pending"

    @property
    def options(self):
        return {"request_id": self.request_id, "timeout": self.timeout}

    @property
    def position(self):
        """The position in the history that the caller was told, or None."""
        if isinstance(self.outcome, zmqraft.CommandError):
            return int(str(self.outcome))
        return int(self.outcome) if isinstance(self.outcome, bytes) else None


def new_call(caller):
    """Return a call that is usually plain. Some are retries, and some reuse an id for other data."""
    call = Call(caller, b"%d" % next(NUMBERS))
    chance = RANDOM.random()
    if chance < 0.0003:
        call.timeout = RANDOM.choice([1e-6, 0.002])
    elif chance < 0.001:
        call.data = bytes(300_000) + call.data
    elif chance < 0.05:
        call.request_id = new_request_id()
    elif chance < 0.0503:
        earlier = [each for each in CALLS[-200:] if each.request_id and each.position and each.caller]
        if earlier:
            original = RANDOM.choice(earlier)
            # Two pending calls with one id and different data could both be refused.
            if RETRIED.setdefault(original.request_id, call) is call:
                call = Call(None, RANDOM.choice([original.data, b"reused " + call.data]), original.request_id)
    CALLS.append(call)
    return call


def has_ended(call):
    return isinstance(call.outcome, zmqraft.ClosedError)


async def call_in_task(peer):
    call = new_call((peer.id, "tasks"))
    if RANDOM.random() < 0.01:
        asyncio.get_running_loop().call_later(RANDOM.choice([0, 0.001, 0.003]), asyncio.current_task().cancel)
    try:
        call.outcome = await peer.apply(call.data, **call.options)
    except (zmqraft.ZmqRaftError, asyncio.CancelledError) as error:
        call.outcome = error
    return call


async def run_tasks(peer):
    while True:
        count = RANDOM.choice([1, 1, 1, 5, 5, 60, 700])
        calls = await asyncio.gather(*(call_in_task(peer) for _ in range(count)))
        if any(map(has_ended, calls)):
            return


def call_blocking(peer, caller):
    call = new_call(caller)
    try:
        call.outcome = peer.apply(call.data, **call.options)
    except zmqraft.ZmqRaftError as error:
        call.outcome = error
    return call


def submit(peer, caller):
    call = new_call(caller)
    try:
        future = peer.submit(call.data, **call.options)
    except zmqraft.ClosedError as error:
        call.outcome = error
    else:
        future.add_done_callback(lambda _: setattr(call, "outcome", future.exception() or future.result()))


def run_thread(peer):
    caller = object()
    while not has_ended(call_blocking(peer, caller)):
        if RANDOM.random() < 0.02:
            submit(peer, caller)


class Signals:
    """Interrupts the main thread with handlers that make calls of their own, or that raise."""

    def __init__(self, peers):
        self._peers = peers
        self._may_raise = False
        self._is_handling = False
        signal.signal(signal.SIGUSR1, self._handle)

    def _handle(self, _number, _frame):
        if self._is_handling or not all(peer.is_ready for peer in self._peers):
            return
        COUNTS["signals"] += 1
        if self._may_raise and RANDOM.random() < 0.5:
            self._may_raise = False
            raise Interrupt
        self._is_handling = True
        call = new_call(None)
        try:
            call.outcome = likely_leader(self._peers).apply(call.data, **call.options)
        except (zmqraft.ZmqRaftError, RuntimeError) as error:  # A handler's wait has a limit.
            call.outcome = error
        self._is_handling = False

    def run_calls(self):
        while True:
            call = new_call("main")
            peer = likely_leader(self._peers)
            try:
                try:
                    self._may_raise = True
                    call.outcome = peer.apply(call.data, **call.options)
                finally:
                    self._may_raise = False
            except (zmqraft.ZmqRaftError, Interrupt) as error:
                call.outcome = error
            if has_ended(call):
                return


def likely_leader(peers):
    return max(peers, key=lambda peer: peer.state == "leader").peer


def call_in_child(peer):
    """Fork, and return the exit status of the child, which must be refused."""
    with warnings.catch_warnings(action="ignore"):
        child = os.fork()
    if child == 0:
        signal.alarm(PATIENT_S)
        try:
            peer.apply(b"from a child")
        except zmqraft.ClosedError:
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(child, 0)[1]


def campaign(peer):
    """Start an election at once, which can drop entries of the leader."""
    now = time.monotonic()
    peer.engine.raft.step_down(now, "a test")
    peer.engine.raft.become_candidate(now, "a test")


async def inject_faults(peers):
    async with zmqraft.asyncio.ZmqRaftClient(URLS, secret="s") as client:
        for fault in itertools.cycle(RANDOM.sample(["election", "transfer", "fork", "stall", "election"], 5)):
            await asyncio.sleep(RANDOM.random())
            COUNTS[fault] += 1
            victim = RANDOM.choice(peers).peer
            if fault == "election":
                victim.call_soon(lambda victim=victim: campaign(victim))
            elif fault == "stall":
                likely_leader(peers).call_soon(lambda: time.sleep(RANDOM.random() / 2))
            elif fault == "fork":
                COUNTS["failed children"] += bool(await asyncio.to_thread(call_in_child, likely_leader(peers)))
            else:
                await asyncio.gather(client.transfer_leadership(), return_exceptions=True)


def send_signals(stop):
    while not stop.wait(RANDOM.random() / 20):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)


async def run_cluster(peers, is_started):
    await asyncio.gather(*(peer.start(timeout=PATIENT_S) for peer in peers))
    is_started.set()
    stop = threading.Event()
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(20) as pool:
        callers = asyncio.gather(
            loop.run_in_executor(pool, send_signals, stop),
            *(run_tasks(peer) for peer in peers * 2),
            *(loop.run_in_executor(pool, run_thread, peer.peer) for peer in peers * 6),
        )
        faults = asyncio.create_task(inject_faults(peers))
        await asyncio.sleep(float(SECONDS))
        # On a slow machine, faults can keep the lanes closed.
        faults.cancel()
        while EXTENSIONS and not count_direct_calls(peers):
            await asyncio.sleep(0.01)
        await asyncio.gather(*(peer.close(wait=False) for peer in peers))
        stop.set()
        await callers
    COUNTS["direct"] = count_direct_calls(peers)


def count_direct_calls(peers):
    return sum(lifecycle_of(peer.peer).local_updates.direct_count for peer in peers)


def check(machines):
    history = max((machine.entries for machine in machines), key=len)
    assert all(machine.entries == history[: len(machine.entries)] for machine in machines)
    ids = dict(history)
    assert len(ids) == len(history), "an update was applied twice"
    last_positions = collections.defaultdict(int)
    for call in CALLS:
        COUNTS[type(call.outcome).__name__] += 1
        if call.position is None:
            check_failure(call, ids)
            continue
        data, request_id = history[call.position - 1]
        assert data == call.data, f"{call} got the result of another call"
        assert call.request_id in (None, request_id), call
        assert getattr(call.outcome, "request_id", request_id) == request_id, call
        if call.caller is not None:
            assert call.position > last_positions[call.caller], f"{call} has overtaken an earlier call"
            last_positions[call.caller] = call.position


def check_failure(call, ids):
    """Check that an error is justified, and that it tells the truth about its update."""
    error = call.outcome
    if isinstance(error, (asyncio.CancelledError, Interrupt, RuntimeError)):
        return
    if isinstance(error, zmqraft.NotSupportedError):
        assert call.data.startswith(b"reused"), call
    elif isinstance(error, zmqraft.RequestTimeoutError):
        assert call.timeout < PATIENT_S, f"{call} has hung"
    else:
        assert isinstance(error, zmqraft.ClosedError), call
    if call.data in ids:
        assert error.request_id == ids[call.data], f"{call} was applied, but its error lacks that id"


def main():
    # Let the lanes open and close often.
    direct_calls._PAUSE_S = 0.005
    direct_calls._LONG_PAUSE_S = 0.02
    machines = [History() for _ in URLS]
    peers = [
        zmqraft.asyncio.ZmqRaft(peer_id, URLS, machine, data_dir="data", secret="s")
        for peer_id, machine in zip(URLS, machines, strict=True)
    ]
    signals = Signals(peers)
    is_started = threading.Event()
    if MAIN == "loop":
        asyncio.run(run_cluster(peers, is_started))
    else:
        with ThreadPoolExecutor() as pool:
            cluster = pool.submit(asyncio.run, run_cluster(peers, is_started))
            assert is_started.wait(PATIENT_S)
            signals.run_calls()
            cluster.result()
    check(machines)
    print(json.dumps(COUNTS))


main()
