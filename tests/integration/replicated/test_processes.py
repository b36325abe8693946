"""Programs with replicated objects, each peer in a process of its own."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from support.abused import Abused
from support.applications import ScriptCluster
from support.command import WAIT_TIMEOUT_S
from support.journal import Journal
from support.local_cluster import wait_for
from zmqraft import Client, KeyValue, Peer, new_request_id
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import RequestError
from zmqraft.replicated import duties
from zmqraft.replicated.replica import MAGIC, codec_for, encode_call

ROOT = Path(__file__).parents[3]


class Program(ScriptCluster):
    """One program, with a process for each peer."""

    def __init__(self, directory: Path, source: str) -> None:
        super().__init__(directory)
        self.write("program.py", source)

    def run(self, name: str, *, clock_ahead_s: int = 0) -> None:
        """Run the program as one of the peers."""
        run = f"""
import runpy, sys, time
clock = time.time
time.time = lambda: clock() + {clock_ahead_s}
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
        self.python(name, "-W", "error", *(["-c", run] if clock_ahead_s else []), "program.py", name)

    def change(self, constant: str, value: int) -> None:
        """Change the program for the processes that start from now on."""
        path = self.directory / "program.py"
        source = path.read_text(encoding="utf-8")
        path.write_text(re.sub(rf"^{constant} = .*", f"{constant} = {value}", source, flags=re.M), encoding="utf-8")

    def has_more(self, name: str) -> Callable[[], bool]:
        """Return a condition: that the program has printed two more lines."""
        count = len(self.lines(name))
        return lambda: len(self.lines(name)) >= count + 2


def test_calls_survive_the_death_of_any_peer(tmp_path: Path) -> None:
    """No call of the other peers fails, and each one takes effect once."""
    source = (ROOT / "tests/support/journal.py").read_text(encoding="utf-8")
    with Program(tmp_path, source) as journal:
        for name in "abc":
            journal.run(name)
        for name in "abc":
            for each in "abc":
                wait_for(journal.has_more(each), f"results of {each}")
            journal.kill(name)
            for other in {*"abc"} - {name}:
                wait_for(journal.has_more(other), f"results of {other} without {name}")
            journal.run(name)
        lines = [line for name in "abc" for line in journal.lines(name) if re.match(r"error|[abc]-", line)]
        with Client(journal.peers, secret="demo", timeout=WAIT_TIMEOUT_S) as client:
            counts = client.query(Journal.all_counts)
    assert [line for line in lines if not line.endswith(" 1")] == []
    assert {*counts.values()} == {1}
    assert {line.split()[0] for line in lines} <= counts.keys()


def test_the_first_program(tmp_path: Path) -> None:
    """Any peer can be killed and started again. No number is lost, or printed twice."""
    source = (ROOT / "examples/counter.py").read_text(encoding="utf-8").replace("sleep(1)", "sleep(0.1)")
    with Program(tmp_path, source) as counter:
        counter.run("a")
        wait_for(lambda: counter.lines("a"), "a message")
        assert counter.lines("a")[0].startswith("a has started without data and is bootstrapping: waiting for b, c")
        counter.run("b")
        counter.run("c")
        for name in "abc":
            for each in "abc":
                wait_for(counter.has_more(each), f"numbers from {each}")
            counter.kill(name)
            for other in {*"abc"} - {name}:
                wait_for(counter.has_more(other), f"numbers from {other} without {name}")
            counter.run(name)
        lines = [line for name in "abc" for line in counter.lines(name)]
    assert "Traceback" not in "".join(lines)
    numbers = [int(line.split()[1]) for line in lines if re.fullmatch(r"[abc] \d+", line)]
    assert len(set(numbers)) == len(numbers)
    # What was committed just before a peer was killed is not printed.
    assert max(numbers) - len(numbers) <= 3


def test_a_forked_process_does_not_hold_up_the_next_peer(tmp_path: Path) -> None:
    """It cannot use the peer either, and says so instead of waiting forever."""
    source = """
import os, sys, threading
from zmqraft import Client, ClosedError, KeyValue, Peer

def hold_locks():
    # This thread will not exist in the forked process.
    with peer.reading(), peer._runner._executor._shutdown_lock, client._client._driver._lock:
        is_held.set()
        threading.Event().wait()

peers, store = {"a": "127.0.0.1:8047"}, KeyValue()  # and 127.0.0.1:8147, 127.0.0.1:8247
with Peer("a", peers, store, data_dir="data", secret="demo") as peer, Client(peers, secret="demo") as client:
    peer.apply(store.put, "color", "red")
    client.apply(KeyValue.put, "size", 5)
    is_held = threading.Event()
    threading.Thread(target=hold_locks, daemon=True).start()
    is_held.wait()
    if os.fork():
        os.kill(os.getpid(), 9)
    apply, query = lambda: peer.apply(store.put, "color", "blue"), lambda: client.query(KeyValue.get, "color")
    for call in (apply, peer.reading, query):
        try:
            call()
        except ClosedError as error:
            print(error, peer.ready)
print("left")
sys.stdin.read()
"""
    with Program(tmp_path, source) as programs:
        programs.python("first", "program.py").wait(WAIT_TIMEOUT_S)
        programs.wait_for_lines("first", "left")
        errors = programs.lines("first")[:3]
        assert [error.split("; ")[1] for error in errors] == ["create a new one after forking False"] * 3
        store = KeyValue()
        with Peer("a", {"a": programs.peers["a"]}, store, data_dir=tmp_path / "data", secret="demo"):
            assert store.items() == {"color": "red", "size": 5}


# --- abuse ------------------------------------------------------------------------------------------------------------


class AbusedCluster:
    """Two peers in processes of their own, and one in this process."""

    def __init__(self, program: Program, peer: Peer, abused: Abused) -> None:
        self.program = program
        self.peer = peer
        self.abused = abused

    def log(self) -> str:
        """Return what the two programs have logged."""
        return "\n".join(line for name in "ab" for line in self.program.lines(name))

    def let_lead(self, name: str) -> None:
        """Make one of the two programs the leader."""
        raft = self.peer._node.raft
        while (leader := raft.leader_id) != name:
            if leader == self.peer.id:
                with contextlib.suppress(RequestError):
                    raft.transfer_leadership(name).result()
            elif leader is not None:
                self.program.running[leader].send_signal(signal.SIGSTOP)
                wait_for(lambda leader=leader: raft.leader_id not in (leader, None), "another leader")
                self.program.running[leader].send_signal(signal.SIGCONT)

    def check_equal(self) -> None:
        """Wait until all peers work and have the same state."""

        def are_equal() -> bool:
            state = f"{self.abused.count} {self.abused.values}"
            printed = [[line for line in self.program.lines(name) if re.match(r"\d+ \[", line)][-1:] for name in "ab"]
            return self.peer.ready and printed == [[state]] * 2

        wait_for(are_equal, "the same state everywhere")
        assert self.peer.apply(self.abused.add) == self.abused.count


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AbusedCluster]:
    directory = tmp_path_factory.mktemp("abused")
    source = (ROOT / "tests/support/abused.py").read_text(encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch, Program(directory, source) as programs:
        patch.setattr(duties, "_CHECK_INTERVAL", 0.2)
        patch.setattr(duties, "_REBUILD_DELAY", 0.2)
        programs.run("a")
        programs.run("b")
        abused = Abused()
        with Peer("c", programs.peers, abused, data_dir=directory, secret="demo", timeout=WAIT_TIMEOUT_S) as peer:
            yield AbusedCluster(programs, peer, abused)


def test_a_poison_entry(cluster: AbusedCluster) -> None:
    """It is skipped. Meanwhile, and afterwards, commands work."""
    call = encode_call(codec_for([Abused]), "Abused.add", 0, {}, {})
    with ZmqRaftClient([*cluster.peer._node.peers.items()], secret="demo", timeout=WAIT_TIMEOUT_S) as client:
        for data in (b"text", MAGIC, MAGIC + b"\x91" * 100_000, call[:-1], call + b"\0", call[:9] + call[10:]):
            client.request_update(new_request_id(), data)
    cluster.check_equal()
    assert "skipped entry" in cluster.log()


def test_an_exception_and_recursion(cluster: AbusedCluster) -> None:
    with pytest.raises(KeyError, match="key"):
        cluster.peer.apply(cluster.abused.fail)
    with pytest.raises(RecursionError):
        cluster.peer.apply(cluster.abused.recurse)
    cluster.check_equal()
    assert "kept" in cluster.abused.values


@pytest.mark.parametrize("name", ["use_clock", "use_order_of_set"])
def test_states_that_differ_everywhere(cluster: AbusedCluster, caplog: pytest.LogCaptureFixture, name: str) -> None:
    """One of them is copied."""
    cluster.peer.apply(getattr(cluster.abused, name))
    wait_for(
        lambda: re.search(rf"the state of Abused differs from .*Abused\.{name} \(1x\)", cluster.log() + caplog.text),
        "a peer that names the command",
    )
    cluster.check_equal()


def test_an_upgrade_without_a_new_version(cluster: AbusedCluster) -> None:
    """The upgraded peer gets the state of the majority."""
    cluster.program.kill("b")
    cluster.program.change("STEP", 2)
    cluster.program.run("b")

    def has_been_found() -> bool:
        cluster.peer.apply(cluster.abused.add)
        return re.search(r"differs from that of the majority.*Abused\.add", cluster.log()) is not None

    wait_for(has_been_found, "b to name the command")
    cluster.program.kill("b")
    cluster.program.change("STEP", 1)
    cluster.program.run("b")
    cluster.check_equal()


def test_a_clock_that_is_14_minutes_ahead(cluster: AbusedCluster) -> None:
    """It does not change the time of the log at once, and so ends no leases."""
    cluster.program.kill("a")
    cluster.program.run("a", clock_ahead_s=14 * 60)
    cluster.let_lead("a")
    cluster.check_equal()
    with Client(cluster.program.peers, secret="demo", timeout=WAIT_TIMEOUT_S) as client:
        for told in (cluster.peer.apply(cluster.abused.tell_time), client.apply(Abused.tell_time)):
            assert abs(told - time.time()) < 7 * 60
    cluster.program.kill("a")
    cluster.program.run("a")
    cluster.check_equal()


def test_a_clock_that_is_30_days_ahead(cluster: AbusedCluster) -> None:
    """The leader refuses what this program writes, so the program cannot start. Its log says why."""
    cluster.program.kill("a")
    cluster.program.run("a", clock_ahead_s=30 * 86400)
    wait_for(lambda: "check the clocks of this host and the leader" in cluster.log(), "the reason")
    cluster.program.kill("a")
    cluster.program.run("a")
    cluster.check_equal()


def test_a_blocked_event_loop(cluster: AbusedCluster) -> None:
    """The peer goes on leading, and the other programs do not have to wait for it."""
    cluster.let_lead("a")
    cluster.program.running["a"].send_signal(signal.SIGUSR1)
    wait_for(lambda: "blocked" in cluster.program.lines("a"), "the event loop")
    with Client(cluster.program.peers, secret="demo", timeout=WAIT_TIMEOUT_S) as client:
        assert client.apply(Abused.add) < cluster.peer.apply(cluster.abused.add) == client.query(Abused.total)
    assert cluster.peer._node.raft.leader_id == "a"
    (cluster.program.directory / "go on").touch()
    cluster.check_equal()
