"""``zmqraft demo``: replicate a file, kill the leader halfway, and read the file back from every log.

The peers are ``zmqraft run`` subprocesses, which the demo stops on success, error or interruption.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn, TypeVar

import click

from zmqraft.cli.options import UserPath
from zmqraft.cli.output import describe_version, is_terminal, notice
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient, ZmqRaftProducer, ZmqRaftSubscriber
from zmqraft.config.settings import WebMonitorSettings
from zmqraft.errors import RequestError, ZmqRaftError
from zmqraft.protocol import LogEntry
from zmqraft.protocol.connections import check_platform
from zmqraft.replicated import KeyValue, Observer
from zmqraft.server.monitor import web_monitor
from zmqraft.server.monitor.source import source_of
from zmqraft.storage import FileLog
from zmqraft.storage.fs.failure import wrap_os_errors

_IDS = ("a", "b", "c")
_HOST = "127.0.0.1"
#: The default input: a few thousand lines of real text that come with Python.
DEFAULT_FILE = Path(sysconfig.get_path("stdlib"), "argparse.py")
#: Ports for the peers: below the ephemeral range, and above the test suite's ports.
_PORTS = range(28_000, 32_768)
#: Timeout of each step, in seconds. Long enough for an election on a very slow machine.
_STEP_TIMEOUT_S = 60.0
_REQUEST_TIMEOUT_S = 2.0
_POLL_INTERVAL_S = 0.05
_SIGNALS = (signal.SIGINT, signal.SIGTERM)
#: The maximum number of lines between two flushes.
_BATCH_SIZE_MAX = 256
#: The number of characters from the end of a peer's log that an error message quotes.
_LOG_TAIL_LENGTH = 500
#: The number of threads that generate load for the dashboard.
_WRITERS = 16
#: Each of those threads pauses for this many seconds after each call.
_WRITE_INTERVAL_S = 0.01
#: The dashboard demo repeats three phases of this many seconds: healthy, one peer down, and recovered.
_PHASE_S = 20.0

_Result = TypeVar("_Result")


@click.command()
@click.argument("file", type=UserPath(exists=True, dir_okay=False, path_type=Path), required=False)
@click.option("--keep", is_flag=True, help="Keep the peers' data, and print its path.")
@click.option("--json", "as_json", is_flag=True, help="Print only the results, as a JSON object.")
@click.option("--dashboard", is_flag=True, help="Instead, keep a key-value store busy, and serve its dashboard.")
def demo(file: Path | None, keep: bool, as_json: bool, dashboard: bool) -> None:
    """Try a local three-peer cluster with a leader failure.

    Replicates FILE line by line, kills the leader halfway, and reads the file back from a subscriber and from each
    peer's log. Exits with 0 only if all copies are identical to FILE, which defaults to argparse.py from the standard
    library.

    With --dashboard, runs until Ctrl-C, and kills and restarts the leader once a minute.
    """
    check_platform()
    if dashboard:
        if file is not None or as_json:
            raise click.UsageError("--dashboard cannot be combined with FILE or --json")
        with SignalGuard() as signals, _directory(keep) as directory:
            _show_dashboard(directory, signals)
    else:
        _run_file_demo(file, keep, as_json)


def _run_file_demo(file: Path | None, keep: bool, as_json: bool) -> None:
    if file is None and not DEFAULT_FILE.is_file():
        raise click.ClickException(
            f"the default input {DEFAULT_FILE} does not exist; pass any text file: zmqraft demo FILE"
        )
    file = file or DEFAULT_FILE
    with file.open("rb") as source:
        lines = source.readlines()
    if len(lines) < 2:
        raise click.ClickException(f"{file}: the demo needs a file with at least 2 lines")
    with SignalGuard() as signals, _directory(keep) as directory, Reporter(quiet=as_json) as reporter:
        reporter.message(f"{describe_version()}: starting three peers in {directory}")
        reporter.message(f"input: {file} ({len(lines)} lines, {sum(map(len, lines))} bytes)")
        result = _replicate(directory, lines, reporter, signals)
    if as_json:
        if keep:
            result["directory"] = str(directory)
        click.echo(json.dumps(result))
    if not result["ok"]:
        raise click.ClickException("one or more replicas differ from the input file")


@contextlib.contextmanager
def _directory(keep: bool) -> Iterator[Path]:
    with wrap_os_errors("create a temporary directory (set TMPDIR to a writable directory)"):
        directory = Path(tempfile.mkdtemp(prefix="zmqraft-demo-"))
    try:
        yield directory
    finally:
        if keep:
            notice(f"the peers' data is in {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)


def _replicate(directory: Path, lines: list[bytes], reporter: Reporter, signals: SignalGuard) -> dict[str, Any]:
    """Run the demo, and return a JSON-serializable summary."""
    with _DemoCluster(directory, signals) as cluster:
        urls = list(cluster.urls.values())
        secret = cluster.secret
        received: list[LogEntry] = []
        with (
            ZmqRaftClient(urls, secret=secret) as client,
            ZmqRaftProducer(urls, secret=secret, timeout=_STEP_TIMEOUT_S) as producer,
            ZmqRaftSubscriber(urls, secret=secret, last_index=0) as subscriber,
        ):
            thread = threading.Thread(target=_collect, args=(subscriber, received), name="zmqraft-demo", daemon=True)
            thread.start()
            indexes, result = _append_with_failover(cluster, client, producer, lines, reporter, signals)
            last_index = indexes[len(lines)]
            for peer_id in _IDS:
                cluster.wait_committed(peer_id, last_index)

            def is_subscriber_done() -> bool:
                if not thread.is_alive():
                    return True  # The subscriber has failed. The comparison below reports the missing lines.
                return len(received) > 0 and received[-1].index >= last_index

            signals.wait_for(is_subscriber_done, f"the subscriber did not receive entry {last_index}")
        reporter.message("stopping the peers to read their logs")
        cluster.stop()
    copies: dict[str, Iterable[LogEntry]] = {"subscriber": received}
    copies |= {f"peer {peer_id}": _read_log(directory / peer_id) for peer_id in _IDS}
    identical = {}
    for name, entries in copies.items():
        mismatch = first_mismatch(entries, lines, indexes)
        identical[name] = mismatch is None
        if mismatch:
            reporter.message(f"{name}: NOT IDENTICAL: {mismatch}")
        else:
            reporter.message(f"{name}: identical, each line exactly once")
    size = sum(map(len, lines))
    return {"ok": all(identical.values()), "lines": len(lines), "sizeBytes": size, **result, "identical": identical}


def _append_with_failover(
    cluster: _DemoCluster,
    client: ZmqRaftClient,
    producer: ZmqRaftProducer,
    lines: list[bytes],
    reporter: Reporter,
    signals: SignalGuard,
) -> tuple[dict[int, int], dict[str, Any]]:
    """Append all lines, killing the leader after half of them and restarting it after three quarters.

    Returns the index that each flush has returned, by line number, and a JSON-serializable summary.
    """

    def find_leader(excluded: str | None = None) -> str:
        """Wait until the cluster has a leader other than ``excluded``, and return its ID."""

        def query() -> str | None:
            leader_id = client.request_config(timeout=_STEP_TIMEOUT_S).leader_id
            return None if leader_id == excluded else leader_id

        return signals.wait_for(query, "no leader was elected")

    total = len(lines)
    half = total // 2
    # The killed peer is restarted once this many lines are committed.
    restart_at_line = max(total * 3 // 4, half + 1)
    reporter.message(f"{find_leader()} is the leader; replicating")
    # The IDs of the killed leader and of its successor. Each is "" until it is known.
    killed = ""
    new_leader = ""
    is_restarted = False
    indexes: dict[int, int] = {}
    commit_gap_max_s = 0.0
    start = time.monotonic()
    last_commit_at = start
    # For a short file, send fewer lines at once. Otherwise, all lines might commit before the leader is killed.
    batch_size = max(min(_BATCH_SIZE_MAX, total // 8), 1)
    committed = 0
    while committed < total:
        signals.check()
        batch = lines[committed : committed + batch_size]
        should_kill = committed >= half and not killed
        if should_kill:
            killed = find_leader()
        for line in batch:
            producer.send(line)
        if should_kill:
            # Before the flush, so that the failure hits updates that are in flight.
            cluster.kill(killed)
            reporter.message(f"killed the leader, {killed}, with {committed} lines committed")
        index = producer.flush()
        committed += len(batch)
        indexes[committed] = index
        previous_commit_at = last_commit_at
        last_commit_at = time.monotonic()
        if should_kill:
            new_leader = find_leader(excluded=killed)
            reporter.message(f"{new_leader} is the new leader")
        reporter.progress(committed, total)
        if killed and not is_restarted:
            commit_gap_max_s = max(commit_gap_max_s, last_commit_at - previous_commit_at)
            if committed >= restart_at_line:
                reporter.message(f"longest gap between commits after the kill: {commit_gap_max_s:.3f} s")
                cluster.launch(killed)
                is_restarted = True
                reporter.message(f"restarted {killed}")
    rate = total / (time.monotonic() - start)
    reporter.message(f"all {total} lines are committed: {rate:.0f} updates/s")
    cluster.wait_ready(killed)
    return indexes, {
        "firstLeader": killed,
        "secondLeader": new_leader,
        "updatesPerSecond": round(rate, 1),
        "longestCommitGapSeconds": round(commit_gap_max_s, 3),
    }


def _show_dashboard(directory: Path, signals: SignalGuard) -> NoReturn:
    """Serve the dashboard of a busy cluster whose leader keeps failing, until a signal arrives."""
    cluster = _DemoCluster(directory, signals, command=("kv", "run"))
    store = KeyValue()
    www = WebMonitorSettings(enable=True, host=_HOST, port=cluster.spare_port)
    # An observer serves the dashboard, so that it survives the failure of any peer.
    observer = Observer(cluster.urls, store, secret=cluster.secret, timeout=_STEP_TIMEOUT_S)

    def write(key: str) -> None:
        # Closing the observer ends this thread.
        with contextlib.suppress(ZmqRaftError):
            for count in itertools.count():
                observer.apply(store.put, key, count)
                time.sleep(_WRITE_INTERVAL_S)

    with (
        web_monitor(www, partial(source_of, observer)),
        cluster,
        observer,
        ZmqRaftClient(list(cluster.urls.values()), secret=cluster.secret, timeout=_STEP_TIMEOUT_S) as client,
    ):
        for number in range(_WRITERS):
            threading.Thread(target=write, args=(f"writer/{number}",), name="zmqraft-demo", daemon=True).start()
        click.echo(f"the dashboard is at {www.url}; press Ctrl-C to stop")
        while True:
            signals.sleep(_PHASE_S)
            leader = signals.wait_for(lambda: client.request_config().leader_id, "no leader was elected")
            cluster.kill(leader)
            click.echo(f"killed the leader, {leader}")
            signals.sleep(_PHASE_S)
            cluster.launch(leader)
            cluster.wait_ready(leader)
            click.echo(f"restarted {leader}")
            signals.sleep(_PHASE_S)


def _collect(subscriber: ZmqRaftSubscriber, received: list[LogEntry]) -> None:
    with contextlib.suppress(ZmqRaftError):
        received.extend(subscriber)


def _read_log(directory: Path) -> Iterator[LogEntry]:
    with contextlib.closing(FileLog.open(directory / "log", directory / "snap")) as log:
        for batch in log.batches(log.first_index, log.last_index):
            yield from batch


def first_mismatch(entries: Iterable[LogEntry], lines: Sequence[bytes], indexes: Mapping[int, int]) -> str | None:
    """Describe the first update in ``entries`` that does not match ``lines`` and ``indexes``, or return None.

    ``indexes`` has the log indexes of some lines, by line number.
    """
    written = [entry for entry in entries if entry.is_state]
    for number, (entry, line) in enumerate(zip(written, lines, strict=False), start=1):
        if entry.data != line:
            return f"line {number} should be {line!r}, but is {entry.data!r}"
        if number in indexes and entry.index != indexes[number]:
            return f"line {number} should be at index {indexes[number]}, but is at {entry.index}"
    if len(written) != len(lines):
        return f"{len(written)} lines instead of {len(lines)}"
    return None


class _DemoCluster:
    """Three peer processes, started on entering the context and killed on leaving it.

    Methods raise click.ClickException if a peer exits unexpectedly or a step times out.
    """

    def __init__(self, directory: Path, signals: SignalGuard, command: Sequence[str] = ("run",)) -> None:
        self._command = command
        self.secret = secrets.token_hex(8)
        self._directory = directory
        self._signals = signals
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        # Each peer needs a port for requests and one for broadcasts. The spare port is for the dashboard.
        self.spare_port, *ports = _free_ports(2 * len(_IDS) + 1)
        self.urls = {peer_id: f"tcp://{_HOST}:{ports.pop()}" for peer_id in _IDS}
        peers = [{"id": name, "url": url, "pub": f"tcp://{_HOST}:{ports.pop()}"} for name, url in self.urls.items()]
        data = {"path": str(directory), "appendIdToPath": True}
        self._config = directory / "zmqraft.json"
        self._config.write_text(json.dumps({"raft": {"secret": self.secret, "peers": peers, "data": data}}, indent=2))

    def __enter__(self) -> _DemoCluster:
        try:
            for peer_id in _IDS:
                self.launch(peer_id)
            for peer_id in _IDS:
                self.wait_ready(peer_id)
        except BaseException:
            self.kill(*self._processes)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self._processes)

    def launch(self, peer_id: str) -> None:
        """Start a peer. Does not wait until it is ready."""
        command = [sys.executable, "-m", "zmqraft", *self._command, "-c", str(self._config), peer_id]
        # The peer would refuse the data directory of the user's own cluster.
        environment = os.environ | {"ZMQRAFT_DATA_DIR": ""}
        with self._file(peer_id, "out").open("wb") as output, self._file(peer_id, "err").open("wb") as log:
            # A separate session shields the peer from Ctrl-C; the demo handles the signal and stops its peers.
            self._processes[peer_id] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=log, env=environment, start_new_session=True
            )

    def _file(self, peer_id: str, suffix: str) -> Path:
        return self._directory / f"{peer_id}.{suffix}"

    def wait_ready(self, peer_id: str) -> None:
        """Wait until a peer prints its URL."""
        output = self._file(peer_id, "out")
        self._wait_for(peer_id, lambda: output.stat().st_size > 0, "was not ready")

    def wait_committed(self, peer_id: str, index: int) -> None:
        """Wait until a peer's commit index reaches ``index``."""
        with ZmqRaftPeerClient(self.urls[peer_id], secret=self.secret, timeout=_REQUEST_TIMEOUT_S) as peer:

            def has_committed() -> bool:
                with contextlib.suppress(RequestError):
                    return peer.request_log_info().commit_index >= index
                return False

            self._wait_for(peer_id, has_committed, f"did not receive entry {index}")

    def _wait_for(self, peer_id: str, probe: Callable[[], object], failure: str) -> None:
        """Wait until ``probe`` returns a truthy value, but fail at once if the peer exits."""

        def check() -> object:
            if self._processes[peer_id].poll() is not None:
                raise self._exit_error(peer_id)
            return probe()

        self._signals.wait_for(check, f"peer {peer_id} {failure}")

    def _exit_error(self, peer_id: str) -> click.ClickException:
        log = self._file(peer_id, "err").read_text(errors="replace")
        one_line = " ".join(log.split())
        text = one_line[-_LOG_TAIL_LENGTH:]
        return click.ClickException(f"peer {peer_id} exited with status {self._processes[peer_id].returncode}: {text}")

    def kill(self, *peer_ids: str) -> None:
        """Kill peers with SIGKILL, so that they cannot close their files."""
        for peer_id in peer_ids:
            self._processes[peer_id].kill()
        for peer_id in peer_ids:
            self._processes[peer_id].wait()

    def stop(self) -> None:
        """Stop all peers with SIGTERM, and check that they exit with status 0."""
        processes = self._processes
        for peer_id, process in processes.items():
            if process.poll() is not None:
                raise self._exit_error(peer_id)
            process.terminate()
        self._signals.wait_for(
            lambda: all(process.poll() is not None for process in processes.values()), "the peers did not stop"
        )
        for peer_id, process in processes.items():
            if process.returncode != 0:
                raise self._exit_error(peer_id)


def _free_ports(count: int) -> list[int]:
    ports: set[int] = set()
    while len(ports) < count:
        port = secrets.choice(_PORTS)
        with socket.socket() as probe:
            is_listening = probe.connect_ex((_HOST, port)) == 0
            if not is_listening:
                ports.add(port)
    return list(ports)


class SignalGuard:
    """Defers SIGINT and SIGTERM to safe points. Use as a context manager in the main thread.

    Code that waits must call `check` regularly. A KeyboardInterrupt would be simpler, but it would leak a subprocess
    if it were raised while that process is being started.
    """

    def __init__(self) -> None:
        self._is_interrupted = False
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def check(self) -> None:
        """Raise click.Abort if a signal has arrived since the last check."""
        if self._is_interrupted:
            self._is_interrupted = False
            raise click.Abort

    def wait_for(self, probe: Callable[[], _Result | None], failure: str, timeout: float = _STEP_TIMEOUT_S) -> _Result:
        """Poll ``probe`` and return its first truthy result. Raises click.ClickException on timeout."""
        deadline = time.monotonic() + timeout
        while not (result := probe()):
            self.check()
            if time.monotonic() > deadline:
                raise click.ClickException(f"{failure} within {timeout:.0f} s")
            time.sleep(_POLL_INTERVAL_S)
        return result

    def sleep(self, seconds: float) -> None:
        """Sleep, but raise click.Abort if a signal arrives."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.check()
            time.sleep(_POLL_INTERVAL_S)

    def _handle_signal(self, signum: int, frame: FrameType | None) -> None:
        self._is_interrupted = True

    def __enter__(self) -> SignalGuard:
        self._previous_handlers = {signum: signal.signal(signum, self._handle_signal) for signum in _SIGNALS}
        return self

    def __exit__(self, *_: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)
        self.check()


class Reporter:
    """Shows the progress of the demo: a progress bar on a terminal, plain lines otherwise, nothing if ``quiet``."""

    def __init__(self, quiet: bool = False) -> None:
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

        self._quiet = quiet
        self._tenths_shown = 0
        columns = BarColumn(), MofNCompleteColumn(), TextColumn("lines"), TimeElapsedColumn()
        self._bar = Progress(TextColumn("replicating"), *columns, disable=quiet or not is_terminal())
        self._task = self._bar.add_task("replicating", total=None)

    def __enter__(self) -> Reporter:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()

    def message(self, text: str) -> None:
        """Show a message."""
        if not self._bar.disable:
            self._bar.console.print(text, markup=False, highlight=False, soft_wrap=True)
        elif not self._quiet:
            click.echo(text)

    def progress(self, done: int, total: int) -> None:
        """Show how many lines are committed. May be called for every line."""
        if not self._bar.disable:
            self._bar.update(self._task, completed=done, total=total)
            return
        # Without a progress bar, print a line after each tenth of the work.
        tenths = done * 10 // total
        if tenths > self._tenths_shown:
            self._tenths_shown = tenths
            self.message(f"{done} of {total} lines are committed")
