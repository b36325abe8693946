"""``zmqraft run``: runs one peer from its configuration file.

Standard output gets a single line: the url of the peer, once it is ready. Programs that start peers wait for that line.
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import shlex
import signal
import socket
import threading
import types
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from typing import TYPE_CHECKING

import click

from zmqraft.cli.options import peer_options
from zmqraft.cli.output import remark
from zmqraft.errors import ClosedError, ConfigurationError, CorruptionError, StorageError, ZmqRaftError
from zmqraft.server.config.settings import Settings
from zmqraft.storage import OS_FILE_SYSTEM, DiskSpace, is_disk_full

if TYPE_CHECKING:
    from zmqraft.replicated import Replicated
    from zmqraft.replicated.node import Node
    from zmqraft.server.runtime.peer import ZmqRaft

logger = logging.getLogger(__name__)

_WAIT_S = 1.0

www_option = click.option("-w", "--www", metavar="URL", help="Serve the web monitor of the peer at this url.")


@click.command()
@peer_options
@click.option("-p", "--pub", metavar="URL", help="The url of the peer's broadcast socket.")
@www_option
@click.option(
    "--object",
    "names",
    multiple=True,
    metavar="FILE.py:CLASS",
    help="Hold a replicated object of this class, also as MODULE:CLASS. Can be given several times.",
)
def run(settings: Settings, names: tuple[str, ...]) -> int:
    """Run the peer ID until it gets SIGTERM or SIGINT.

    ID and the options override the configuration file. The peer prints its url when it is ready. If its log is damaged,
    it first fetches the damaged entries from the other peers.
    """
    if not names:
        return run_peer(settings)
    from zmqraft.replicated import Replicated
    from zmqraft.server.runtime.offline import load_class

    classes = [load_class(name, Replicated) for name in names]
    return run_peer(settings, lambda: [cls() for cls in classes])


def run_peer(settings: Settings, make_objects: Callable[[], Sequence[Replicated]] = tuple) -> int:
    """Run a peer until it is asked to stop or fails. Return the exit status, which is 0 only if the peer was asked to
    stop and did.

    With ``make_objects``, the peer holds these replicated objects. Raises ConfigurationError if the settings are wrong.

    The peer is restarted in two cases. If it finds a damaged entry in its log, the restart repairs the log first. If a
    disk is full, it restarts when there is space again, and trusts only what is on the disk, as after any restart.
    """
    run = _Run(settings, make_objects)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, run.stop)
    # The health checks must also answer while the peer starts or waits.
    with _web_monitor(settings, lambda: run.owner), _watchdog(lambda: run.peer):
        return _run_until_stopped(run, settings)


def _web_monitor(
    settings: Settings, find: Callable[[], ZmqRaft | Node | None]
) -> contextlib.AbstractContextManager[None]:
    """Return a context in which the peer's web monitor is served, if it has one."""
    if not settings.webmonitor.enable:
        return contextlib.nullcontext()
    try:
        from zmqraft.monitor.server import serving
    except ModuleNotFoundError as error:
        raise ConfigurationError(
            f"the web monitor needs the package {error.name}: pip install 'zmqraft[monitor]', or remove www and "
            "webmonitor.enable from the settings"
        ) from error
    return serving(settings.webmonitor, find)


def _tell_systemd(message: bytes) -> None:
    """Send a message to systemd if it runs this process as a service with ``Type=notify``; see sd_notify(3)."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        if address.startswith("@"):
            address = "\0" + address[1:]
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.settimeout(_WAIT_S)
                sender.sendto(message, address)
        except OSError as error:
            logger.warning("cannot send %s to systemd: %s", message.decode(), error)


@contextlib.contextmanager
def _watchdog(find: Callable[[], ZmqRaft | None]) -> Iterator[None]:
    """Return a context in which systemd hears regularly that the peer takes its turns, if the service has a watchdog.

    ``find`` returns None while the peer starts or waits, which may take long.
    """
    limit = os.environ.get("WATCHDOG_USEC", "")
    if not limit.isdecimal() or int(limit) == 0:
        yield
        return
    end = threading.Event()

    def watch() -> None:
        while not end.wait(int(limit) / 2e6):
            if (peer := find()) is not None:
                # While the peer hangs, it does not answer, so systemd hears nothing and restarts the service.
                wait([peer.status()])
            _tell_systemd(b"WATCHDOG=1")

    thread = threading.Thread(target=watch, name="zmqraft watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        end.set()
        thread.join()


def _run_until_stopped(run: _Run, settings: Settings) -> int:
    damaged: set[int] = set()
    while True:
        try:
            error = run.run_once()
        except StorageError as problem:
            if not is_disk_full(problem):
                raise
            error = problem
        if error is None or run.is_stopping:
            return 0 if error is None else 1
        if is_disk_full(error):
            logger.error("%s: a disk is full (%s); restarting when there is room", settings.id, error)
            if not run.wait_for_space():
                return 0
            logger.warning("%s: there is room again; starting", settings.id)
        elif isinstance(error, CorruptionError) and error.index is not None and error.index not in damaged:
            damaged.add(error.index)
            logger.error("%s: entry %d of the log is damaged; restarting to repair it", settings.id, error.index)
        else:
            # The peer has already logged why it failed. If a repaired entry is damaged again, restarting does not help.
            return 1


class _Run:
    """Runs a peer, and notices when it should stop."""

    def __init__(self, settings: Settings, make_objects: Callable[[], Sequence[Replicated]]) -> None:
        self.is_stopping = False
        #: The peer, or the objects that it holds. None while there is none.
        self.owner: ZmqRaft | Node | None = None
        self.peer: ZmqRaft | None = None
        self._settings = settings
        self._make_objects = make_objects
        self._has_said_url = False
        # Wakes up the main thread. A signal handler may put into a SimpleQueue at any time. Setting an Event could
        # deadlock.
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()

    def stop(self, number: int, frame: types.FrameType | None) -> None:
        """Handle a signal. The second signal of a kind kills the process at once."""
        signal.signal(number, signal.SIG_DFL)
        self.is_stopping = True
        self._wake.put(None)

    def run_once(self) -> BaseException | None:
        """Run the peer until it ends. Return the error if it failed after it had started, otherwise None."""
        from zmqraft.server.runtime.builder import build_peer

        owner: ZmqRaft | Node
        try:
            if objects := self._make_objects():
                from zmqraft.replicated.peer import host

                owner, peer = host(self._settings, objects, stopped=lambda: self.is_stopping)
            else:
                owner = peer = build_peer(self._settings, stopped=lambda: self.is_stopping)
        except ClosedError:
            # The peer was asked to stop while its log was being repaired.
            return None
        peer.on("close", lambda *_: self._wake.put(None))
        try:
            with contextlib.closing(owner):
                owner.start()
                self.owner, self.peer = owner, peer
                if not self._has_said_url:
                    click.echo(peer.url)
                    _tell_systemd(b"READY=1")
                    self._has_said_url = True
                    if self._settings.own_address is None and peer.id not in peer.peers:
                        command = f"zmqraft config -c FILE --add {shlex.quote(peer.url)}"
                        remark(f"{peer.id} is not a member of the cluster yet. To add it: {command}")
                while not self.is_stopping and not peer.wait_closed(0):
                    self._wait()
        except ZmqRaftError:
            if peer.error is None:
                raise
        finally:
            self.owner = self.peer = None
        return peer.error

    def wait_for_space(self) -> bool:
        """Wait until every disk with data of the peer has space. Return False if the peer is asked to stop first."""
        data = self._settings.data
        folders = {str(path.parent) for path in (data.log_path, data.raft_path, data.snapshot_path)}
        disks = [DiskSpace(OS_FILE_SYSTEM, folder) for folder in sorted(folders)]
        while not self.is_stopping:
            with contextlib.suppress(OSError):
                if not any(disk.shortage() for disk in disks):
                    return True
            self._wait()
        return False

    def _wait(self) -> None:
        """Wait until something happens, but only for a second.

        A signal that arrives just before the wait does not interrupt it, and its Python handler runs only afterwards.
        """
        with contextlib.suppress(queue.Empty):
            self._wake.get(timeout=_WAIT_S)
