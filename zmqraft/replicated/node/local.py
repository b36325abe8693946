"""The configuration file that `Peer.local` generates, and through which other processes find that peer."""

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

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import host_and_port
from zmqraft.server.config.loading import NAMESPACE_DEFAULT, load_settings, read_config_file
from zmqraft.storage import OS_FILE_SYSTEM, lock_directory

_PEER_ID: Final = "local"
_FILE_NAME: Final = "zmqraft.json"
_CLUSTER_VARIABLES: Final = ("ZMQRAFT_CONFIG", "ZMQRAFT_PEERS", "ZMQRAFT_ID")
#: Below the ephemeral ports, which any outgoing connection could take while the peer is stopped.
_PORTS: Final = range(28_000, 32_768)
#: Seconds to wait for other processes that are checking the file or starting the peer.
_WAIT_TIMEOUT: Final = 30.0
#: Seconds between attempts during that wait.
_WAIT_INTERVAL: Final = 0.02
_CONTAINER_REMEDY: Final = "stop it first, or use from_env() to share the state between containers"

_T = TypeVar("_T")


def local_config(data_dir: str | Path, load: Callable[[Path], _T], *, create: bool) -> _T:
    """Return what ``load`` makes of a directory's configuration file, after replacing a port that is unusable.

    ``load`` runs under a lock, because a process that has another path to the directory would rewrite the file.

    Raises:
        ConfigurationError: The directory is unusable or in use in another container, or it or the environment belongs
            to a real cluster.
    """
    directory = Path(data_dir).expanduser().resolve()
    path = directory / _FILE_NAME
    for name in _CLUSTER_VARIABLES:
        # ZMQRAFT_CONFIG may name this very file, for the `zmqraft` command.
        if (value := os.environ.get(name)) and os.path.realpath(value) != str(path):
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
    # Listed first, because another process may create the file and then its data at any time.
    state_files = [*path.parent.glob("raft.pers"), *path.parent.glob("*/raft.pers")]
    if path.exists():
        if read_config_file(path).get("local"):
            state_files = [each for each in state_files if each.parent != path.parent / _PEER_ID]
        else:
            state_files = [path]
    if state_files:
        raise ConfigurationError(
            f"{state_files[0]} belongs to another cluster; give local() a directory of its own, or use from_config()"
        )


def _try_lock(directory: Path) -> contextlib.ExitStack | None:
    try:
        return lock_directory(directory)
    except ConfigurationError as error:
        if isinstance(error.__cause__, BlockingIOError):
            return None
        raise


def _prepare(path: Path) -> bool:
    """Create or update the file. Return False if a peer has the data but is not listening, as while it starts."""
    if not path.exists():
        _write(path)
        return True
    settings = load_settings(path)
    has_moved = Path(settings.data.path) != path.parent
    _, port = host_and_port(settings.url)
    if (lock := _try_lock(path.parent / _PEER_ID)) is None:
        if has_moved:
            raise ConfigurationError(
                f"a peer is using {path.parent} under another path, {settings.data.path}; {_CONTAINER_REMEDY}"
            )
        return _is_listening(port)
    with lock:
        # The port may belong to another program, or to the directory of which this one is a copy.
        if has_moved or _is_listening(port):
            _write(path)
    return True


def _is_listening(port: int) -> bool:
    # Binding the port instead could take it from a worker that is starting.
    with socket.socket() as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(("127.0.0.1", port))
        except OSError as error:
            return isinstance(error, TimeoutError)
    return True


def _write(path: Path) -> None:
    """Create the file, or give it a new port and keep its other settings."""
    port = secrets.choice(_PORTS)
    while _is_listening(port):
        port = secrets.choice(_PORTS)
    old = read_config_file(path) if path.exists() else {"local": True, "id": _PEER_ID, "secret": secrets.token_hex(16)}
    data = {"path": str(path.parent), "appendIdToPath": True}
    section = {**old, "peers": [{"id": _PEER_ID, "url": f"tcp://127.0.0.1:{port}"}], "data": data}
    draft = path.with_suffix(".new")
    draft.touch(0o600)
    with draft.open("w", encoding="utf-8") as file:
        print(json.dumps({NAMESPACE_DEFAULT: section}, indent=2), file=file, flush=True)
        # The data cannot be opened without its secret.
        os.fsync(file.fileno())
    draft.replace(path)
    OS_FILE_SYSTEM.sync_directory(str(path.parent))
