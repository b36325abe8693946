"""The configuration file of `Peer.local` and `ZmqRaft.local`, through which other processes find that peer."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from zmqraft._user_files import expand_path
from zmqraft.config.loading import NAMESPACE_DEFAULT, load_local_settings, read_config_file
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import host_and_port
from zmqraft.storage import OS_FILE_SYSTEM, lock_directory

_PEER_ID: Final = "local"
_FILE_NAME: Final = "zmqraft.json"
#: The environment variables that configure a real cluster.
_CLUSTER_VARIABLES: Final = ("ZMQRAFT_CONFIG", "ZMQRAFT_PEERS", "ZMQRAFT_ID")
#: The ports to choose from. They are below the ephemeral range, because any outgoing connection could take an ephemeral
#: port while the peer is stopped.
_PORTS: Final = range(28_000, 32_768)
#: Seconds to wait for other processes that are checking the file or starting the peer.
_WAIT_TIMEOUT: Final = 30.0
#: Seconds between attempts during that wait.
_WAIT_INTERVAL: Final = 0.02
_CONTAINER_REMEDY: Final = "stop it first, or use from_env() to share the state between containers"

_T = TypeVar("_T")


def local_config(data_dir: str | Path, load: Callable[[Path], _T], *, create: bool) -> _T:
    """Return the result of calling ``load`` with the path of a directory's configuration file.

    The file is created first if it is missing and ``create`` is true. If its port is unusable, it gets a new one.
    ``load`` runs while the directory is locked. A process that reaches the directory by another path, as from a
    container, could otherwise rewrite the file meanwhile.

    Raises:
        ConfigurationError: The directory is unusable or in use in another container, or it or the environment belongs
            to a real cluster.
    """
    directory = expand_path(Path(data_dir)).resolve()
    path = directory / _FILE_NAME
    for name in _CLUSTER_VARIABLES:
        # ZMQRAFT_CONFIG may name this very file, for the `zmqraft` command.
        value = os.environ.get(name)
        if value and os.path.realpath(os.path.expanduser(value)) != str(path):
            raise ConfigurationError(
                f"local() is for development, but {name} configures a real cluster; use from_env(), or for Django "
                "and rate limits, the location 'env'"
            )
    try:
        _check_directory(path)
        if not create and not path.exists():
            raise ConfigurationError(f"{directory} has no {_FILE_NAME}; check the path, or start Peer.local() first")
        deadline = time.monotonic() + _WAIT_TIMEOUT
        while time.monotonic() < deadline:
            if (lock := _try_lock(directory)) is not None:
                with lock:
                    if _prepare(path):
                        return load(path)
            time.sleep(_WAIT_INTERVAL)
    except OSError as error:
        raise ConfigurationError(f"cannot use the data directory {directory}: {error}") from error
    raise ConfigurationError(
        f"the process that uses {directory} was not reachable on 127.0.0.1 for {_WAIT_TIMEOUT:g} s; {_CONTAINER_REMEDY}"
    )


def _check_directory(path: Path) -> None:
    """Raise ConfigurationError if the directory of the configuration file ``path`` belongs to another cluster."""
    # Another process may create the configuration file, and then its data, at any time. So look for data first: if that
    # process's data is found, then the file exists by the time it is checked.
    foreign_files = [*path.parent.glob("raft.pers"), *path.parent.glob("*/raft.pers")]
    if path.exists():
        if read_config_file(path).get("local"):
            own_directory = path.parent / _PEER_ID
            foreign_files = [each for each in foreign_files if each.parent != own_directory]
        else:
            foreign_files = [path]
    if foreign_files:
        raise ConfigurationError(
            f"{foreign_files[0]} belongs to another cluster; give local() a directory of its own, or use from_config()"
        )


def _try_lock(directory: Path) -> contextlib.ExitStack | None:
    """Lock a directory, or return None if it is already locked."""
    try:
        return lock_directory(directory)
    except ConfigurationError as error:
        if isinstance(error.__cause__, BlockingIOError):
            return None
        raise


def _prepare(path: Path) -> bool:
    """Create or update the file. Return False if a running peer is not listening yet, so the caller must retry."""
    if not path.exists():
        _write(path)
        return True
    settings = load_local_settings(path)
    has_moved = Path(settings.data.path) != path.parent
    _, port = host_and_port(settings.url)
    if (lock := _try_lock(path.parent / _PEER_ID)) is None:
        if has_moved:
            raise ConfigurationError(
                f"a peer is using {path.parent} under another path, {settings.data.path}; {_CONTAINER_REMEDY}"
            )
        return _is_listening(port)
    with lock:
        # No peer is using this directory, so a listener on the port is another program. And if the directory has moved,
        # it may be a copy, whose original still needs the port. In both cases, choose a new port.
        if has_moved or _is_listening(port):
            _write(path)
    return True


def _is_listening(port: int) -> bool:
    # Probe by connecting. A trial bind could take the port away from a worker that is just starting.
    with socket.socket() as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(("127.0.0.1", port))
        except OSError as error:
            # A free port refuses the connection at once, so a timeout counts as a listener.
            return isinstance(error, TimeoutError)
    return True


def _write(path: Path) -> None:
    """Create the file, or give it a new port and keep its other settings."""
    port = secrets.choice(_PORTS)
    while _is_listening(port):
        port = secrets.choice(_PORTS)
    defaults = {"local": True, "id": _PEER_ID, "secret": secrets.token_hex(16)}
    old = read_config_file(path) if path.exists() else defaults
    data = {"path": str(path.parent), "appendIdToPath": True}
    section = {**old, "peers": [{"id": _PEER_ID, "url": f"tcp://127.0.0.1:{port}"}], "data": data}
    draft = path.with_suffix(".new")
    draft.touch(mode=0o600)
    with draft.open("w", encoding="utf-8") as file:
        print(json.dumps({NAMESPACE_DEFAULT: section}, indent=2), file=file, flush=True)
        # The file must survive a crash, because the data cannot be opened without the secret in it.
        os.fsync(file.fileno())
    draft.replace(path)
    OS_FILE_SYSTEM.sync_directory(str(path.parent))
