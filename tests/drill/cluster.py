"""The hosts of the drill, and the operator's tools. Each host has its own copy of the configuration and the keys."""

from __future__ import annotations

import contextlib
import functools
import http.client
import json
import shutil
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from drill.forks import ForkedPeer, ForkServer
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, run_command
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.errors import RequestError, StorageError
from zmqraft.protocol.url import with_key
from zmqraft.storage import OS_FILE_SYSTEM
from zmqraft.storage.fs.overlay import OverlayFileSystem
from zmqraft.storage.log.index_file import IndexFile

#: Long enough for a busy machine. A planned change of the leader does not wait for it.
_ELECTION_TIMEOUTS = {"electionTimeoutMin": 1500, "electionTimeoutMax": 2500}
_POLL_INTERVAL_S = 0.05


def wait_until_fine(find_problem: Callable[[], str | None]) -> None:
    """Wait until a function finds no problem. At the deadline, raise AssertionError with the last one."""
    began = time.monotonic()
    while problem := find_problem():
        elapsed = time.monotonic() - began
        assert elapsed < WAIT_TIMEOUT_S, problem
        time.sleep(_POLL_INTERVAL_S + elapsed / 10)


def json_lines(output: str) -> list[dict[str, Any]]:
    """Return the objects that a command has printed, without its notices."""
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]


@dataclass(frozen=True)
class Address:
    """A peer's entry in the configuration file."""

    endpoint: str = field(default_factory=free_url)
    pub: str = field(default_factory=free_url)
    www_port: int = field(default_factory=lambda: free_ports(1)[0])
    key: str | None = None
    plain: str | None = None

    @property
    def url(self) -> str:
        return self.endpoint if self.key is None else with_key(self.endpoint, self.key)

    @property
    def www(self) -> str:
        return f"http://127.0.0.1:{self.www_port}"

    def entry(self, peer_id: str) -> dict[str, str]:
        plain = {} if self.plain is None else {"plain": self.plain}
        return {"id": peer_id, "url": self.url, "pub": self.pub, "www": self.www, **plain}


@dataclass
class Host:
    """What the operator knows about one host."""

    directory: Path
    address: Address = field(default_factory=Address)
    state_port: int = field(default_factory=lambda: free_ports(1)[0])
    #: The ids in the `peers` setting of this host's file. The file has all other hosts under `spares`.
    listed: set[str] = field(default_factory=set)
    #: Whether the file listed the peer as a spare when it last started.
    is_spare: bool = False
    #: The members as the peer last knew them. A peer without data knows none.
    known: dict[str, Address] = field(default_factory=dict)


class DrillCluster(ProcessCluster):
    """The peers of the drill. The operator's own files are in `directory`, and each host's in a subdirectory.

    Attributes:
        members: The members that the cluster must have.
        listed: The ids in the `peers` setting of the operator's file.
        release: The release of the application that a peer gets when it starts.
    """

    def __init__(self, directory: Path, layer: str, settings: dict[str, Any]) -> None:
        super().__init__(directory, {})
        self.layer = layer
        self.hosts: dict[str, Host] = {}
        self.members: set[str] = set()
        self.listed: set[str] = set()
        self.release = 1
        self.has_keys = False
        self.secret = SECRET
        self._shared_settings = {**_ELECTION_TIMEOUTS, **settings}
        self._fork_server = self.enter_context(ForkServer())
        self._journal = self.enter_context((directory / "commands.log").open("w", buffering=1))

    @property
    def running_members(self) -> set[str]:
        return self.members & self.running.keys()

    @property
    def running_spares(self) -> set[str]:
        return self.running.keys() - self.members

    @property
    def replicas(self) -> set[str]:
        return set(filter(self.is_authorized, self.running_spares))

    @property
    def member_addresses(self) -> dict[str, Address]:
        return {each: self.hosts[each].address for each in self.members}

    def has_quorum(self, members: set[str], without: Iterable[str] = ()) -> bool:
        return len((members & self.running.keys()).difference(without)) > len(members) / 2

    # --- commands -----------------------------------------------------------------------------------------------------

    def note(self, text: str) -> None:
        print(time.strftime("%T"), text, file=self._journal)

    def attempt(self, *arguments: str | Path) -> tuple[int, str]:
        """Run ``zmqraft``, and return its exit status and all its output."""
        self.note(f"$ zmqraft {' '.join(map(str, arguments))}")
        result = run_command(*arguments)
        output = (result.stdout + result.stderr).decode()
        self.note(f"exit status {result.returncode}\n{output}")
        return result.returncode, output

    def run(self, *arguments: str | Path) -> str:
        """Run ``zmqraft``, which must succeed."""
        status, output = self.attempt(*arguments)
        assert status == 0, f"zmqraft {' '.join(map(str, arguments))}: exit status {status}: {output}"
        return output

    @property
    def options(self) -> tuple[str | Path, ...]:
        """The options of a command that the operator sends to the cluster."""
        return ("-c", self.config, "--timeout", str(WAIT_TIMEOUT_S))

    def operate(self, *arguments: str | Path) -> str:
        return self.run(*arguments, *self.options)

    def run_on(self, peer_id: str, *arguments: str | Path) -> str:
        """Run a command on the host of a stopped peer."""
        return self.run(*arguments, "-c", self.config_of(peer_id), peer_id)

    def doctor(self) -> list[dict[str, Any]]:
        _, output = self.attempt("doctor", "--json", *self.options)
        return json_lines(output)

    # --- files --------------------------------------------------------------------------------------------------------

    def add_host(self, peer_id: str) -> Host:
        host = self.hosts[peer_id] = Host(self.directory / peer_id)
        (host.directory / "keys").mkdir(mode=0o700, parents=True)
        if self.has_keys:
            self.create_peer_key(peer_id)
            self.install_peer_key(peer_id)
            self.copy_authorized_keys()
        return host

    def config_of(self, peer_id: str) -> Path:
        return self.hosts[peer_id].directory / "cluster.json"

    def data(self, peer_id: str) -> Path:
        return self.hosts[peer_id].directory / "data"

    def save(self) -> None:
        """Write the operator's file."""
        self._write_config(self.config, self.listed)

    def copy_config(self, peer_id: str, listed: set[str]) -> None:
        """Give one host the current addresses, with ``listed`` as its peers."""
        self.hosts[peer_id].listed = set(listed)
        self._write_config(self.config_of(peer_id), listed)

    def publish(self, listed: set[str] | None = None) -> None:
        """Copy the operator's file to every host, optionally with another list of peers."""
        self.listed = set(listed or self.listed)
        self.save()
        for peer_id in self.hosts:
            self.copy_config(peer_id, self.listed)

    def _write_config(self, path: Path, listed: set[str]) -> None:
        entries = {each: host.address.entry(each) for each, host in self.hosts.items()}
        section = {
            **self._shared_settings,
            "secret": self.secret,
            "peers": [entry for each, entry in entries.items() if each in listed],
            "spares": [entry for each, entry in entries.items() if each not in listed],
            "data": {"path": str(path.parent / "data"), **self._shared_settings.get("data", {})},
        }
        if self.has_keys:
            section["keys"] = "keys"
        path.write_text(json.dumps({"raft": section}))

    def wipe(self, *ids: str) -> None:
        for peer_id in ids:
            self.hosts[peer_id].known = {}
            for name in ("data", "second disk"):
                shutil.rmtree(self.hosts[peer_id].directory / name, ignore_errors=True)

    # --- keys ---------------------------------------------------------------------------------------------------------

    def create_peer_key(self, peer_id: str) -> None:
        """Create or replace a peer's key, on the operator's machine."""
        (self.keys / peer_id).unlink(missing_ok=True)
        output = self.run("keys", "new", self.keys / peer_id, "--role", "peer")
        host = self.hosts[peer_id]
        host.address = replace(host.address, key=output.rpartition("key=")[2].strip())

    def install_peer_key(self, peer_id: str) -> None:
        shutil.copy(self.keys / peer_id, self.hosts[peer_id].directory / "keys")

    def is_authorized(self, peer_id: str) -> bool:
        return not self.has_keys or self.hosts[peer_id].address.key in (self.keys / "authorized_keys").read_text()

    def authorize(self, peer_id: str) -> None:
        if not self.is_authorized(peer_id):
            self.run("keys", "authorize", self.keys / peer_id)
            self.copy_authorized_keys()

    def revoke(self, name: str) -> None:
        path = self.keys / "authorized_keys"
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line for line in lines if line.split()[-1:] != [name]))
        self.copy_authorized_keys()

    def copy_authorized_keys(self) -> None:
        for host in self.hosts.values():
            # Replace the file atomically, because the peer may be reading it.
            new = Path(shutil.copy(self.keys / "authorized_keys", host.directory))
            new.replace(host.directory / "keys" / "authorized_keys")

    # --- peers --------------------------------------------------------------------------------------------------------

    def up(self, *ids: str, arguments: Iterable[str] = ()) -> None:
        """Start peers, and wait until they listen."""
        for peer_id in ids:
            self.note(f"start {peer_id}")
            host = self.hosts[peer_id]
            host.is_spare = peer_id not in host.listed and not arguments
            program = (self.layer, str(self.release), str(host.state_port))
            command = (*program, "-c", self.config_of(peer_id), *arguments, peer_id)
            self.adopt(peer_id, ForkedPeer(self._fork_server, host.directory, command))
        for peer_id in ids:
            wait_until_fine(functools.partial(self._startup_problem, peer_id))

    def _startup_problem(self, peer_id: str) -> str | None:
        self.check_alive()
        process = self.running[peer_id]
        return None if any(line.startswith("tcp://") for line in process.log) else f"no URL from {process}"

    def down(self, *ids: str) -> None:
        """Stop those of the peers that run."""
        for peer_id in sorted(self.running.keys() & ids):
            self.note(f"stop {peer_id}")
            self.stop(peer_id)

    def restart(self, peer_id: str) -> None:
        self.down(peer_id)
        self.up(peer_id)
        self.wait_ready(peer_id)

    def readiness_problem(self, peer_id: str) -> str | None:
        self.check_alive()
        connection = http.client.HTTPConnection("127.0.0.1", self.hosts[peer_id].address.www_port, WAIT_TIMEOUT_S)
        with contextlib.closing(connection):
            try:
                connection.request("GET", "/readyz")
                response = connection.getresponse()
                return None if response.status == 200 else f"{peer_id} is not ready: {response.read().decode()}"
            except OSError as error:
                return f"{peer_id} is not ready: {error}"

    def dashboard_headline(self, peer_id: str) -> str:
        """Return the headline in the first event of a peer's dashboard."""
        connection = http.client.HTTPConnection("127.0.0.1", self.hosts[peer_id].address.www_port, WAIT_TIMEOUT_S)
        with contextlib.closing(connection):
            connection.request("GET", "/cluster")
            line = next(line for line in connection.getresponse() if line.startswith(b"data: "))
        return json.loads(line.removeprefix(b"data: "))["verdict"]["headline"]

    def wait_ready(self, *ids: str) -> None:
        """Wait for the members among these peers. No procedure has to wait for a spare."""
        for peer_id in sorted(self.members.intersection(ids)):
            wait_until_fine(functools.partial(self.readiness_problem, peer_id))

    def peer_client(self, peer_id: str) -> ZmqRaftPeerClient:
        keys = self.keys / "admin" if self.has_keys else None
        return ZmqRaftPeerClient(self.hosts[peer_id].address.url, secret=self.secret, keys=keys, timeout=WAIT_TIMEOUT_S)

    def leader(self) -> str:
        """Wait for a leader among the running members."""
        leaders = []

        def find_leader() -> str | None:
            self.check_alive()
            for peer_id in sorted(self.running_members):
                with contextlib.suppress(RequestError), self.peer_client(peer_id) as client:
                    if client.request_log_info().is_leader:
                        leaders.append(peer_id)
                        return None
            return "the running members have no leader"

        wait_until_fine(find_leader)
        return leaders[0]

    def wait_for_members(self) -> None:
        """Wait until the leader has the expected members."""

        def find_difference() -> str | None:
            with self.peer_client(self.leader()) as client:
                actual = sorted(dict(client.request_config().peers))
            return None if actual == sorted(self.members) else f"the members are {actual}, not {sorted(self.members)}"

        wait_until_fine(find_difference)

    def numbers_of(self, peer_id: str) -> list[int] | str:
        """Return the local state of a running peer, or why it cannot be read."""
        if self.layer == "plain":
            return _numbers_in_log(self.data(peer_id) / "log")
        address = ("127.0.0.1", self.hosts[peer_id].state_port)
        with socket.create_connection(address, WAIT_TIMEOUT_S) as connection, connection.makefile() as stream:
            return json.load(stream)


def _numbers_in_log(directory: Path) -> list[int] | str:
    """Read the log of a running peer, as ``zmqraft data dump`` does."""
    numbers = []
    try:
        for path in sorted(directory.resolve().rglob("*.rlog")):
            file = IndexFile.open(str(path), fs=OverlayFileSystem(OS_FILE_SYSTEM), tolerant=True)
            with contextlib.closing(file):
                for entries, _ in file.parts(file.first_index, file.last_index):
                    if isinstance(entries, StorageError):
                        raise entries
                    numbers += [int(entry.data) for entry in entries if entry.is_state]
    except StorageError as error:
        return repr(error)
    return numbers
