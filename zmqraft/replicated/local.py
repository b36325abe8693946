"""The configuration file that `Peer.local` generates, and through which other processes find that peer."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import time
from pathlib import Path
from typing import Final

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import host_and_port
from zmqraft.server.config.loading import NAMESPACE_DEFAULT, load_settings, read_config_file
from zmqraft.storage import OS_FILE_SYSTEM, lock_directory

_PEER_ID: Final = "local"
_FILE_NAME: Final = "zmqraft.json"
_CLUSTER_VARIABLES: Final = ("ZMQRAFT_CONFIG", "ZMQRAFT_PEERS", "ZMQRAFT_ID")
#: Below the ephemeral ports, which any outgoing connection could take while the peer is stopped.
_PORTS: Final = range(28_000, 32_768)
#: Seconds to wait for other processes that are checking the file, and between attempts.
_LOCK_TIMEOUT, _LOCK_INTERVAL = 30.0, 0.005


def local_config(data_dir: str | Path, *, create: bool) -> Path:
    """Return the configuration file in a directory, after replacing its port if that can no longer be used.

    Raises:
        ConfigurationError: The directory is unusable, or it or the environment belongs to a real cluster.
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
        with _lock(directory):
            if not path.exists() or _must_move(path):
                _write(path)
    except OSError as error:
        raise ConfigurationError(f"cannot use the data directory {directory}: {error}") from error
    return path


def _check_directory(path: Path) -> None:
    # Listed first, because another process may create the file and then its data at any time.
    state_files = [*path.parent.glob("raft.pers"), *path.parent.glob("*/raft.pers")]
    if path.exists():
        is_local = read_config_file(path).get("local")
        state_files = [each for each in state_files if each.parent != path.parent / _PEER_ID] if is_local else [path]
    if state_files:
        raise ConfigurationError(
            f"{state_files[0]} belongs to another cluster; give local() a directory of its own, or use from_config()"
        )


def _lock(directory: Path) -> contextlib.ExitStack:
    deadline = time.monotonic() + _LOCK_TIMEOUT
    while True:
        try:
            return lock_directory(directory)
        except ConfigurationError as error:
            if not isinstance(error.__cause__, BlockingIOError) or time.monotonic() > deadline:
                raise
        time.sleep(_LOCK_INTERVAL)


def _must_move(path: Path) -> bool:
    """Return whether the port belongs to another program, or to the directory of which this one is a copy."""
    settings = load_settings(path)
    is_copy, (_, port) = Path(settings.data.path) != path.parent, host_and_port(settings.url)
    if not is_copy and not _is_listening(port):
        return False
    try:
        with lock_directory(path.parent / _PEER_ID):
            # The listener may have been this peer, just before it stopped.
            return is_copy or _is_listening(port)
    except ConfigurationError as error:
        if isinstance(error.__cause__, BlockingIOError):
            return False
        raise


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
    while _is_listening(port := secrets.choice(_PORTS)):
        pass
    old = read_config_file(path) if path.exists() else {"local": True, "id": _PEER_ID, "secret": secrets.token_hex(16)}
    data = {"path": str(path.parent), "appendIdToPath": True, "compact": {"keepSnapshots": 0}}
    section = {**old, "peers": [{"id": _PEER_ID, "url": f"tcp://127.0.0.1:{port}"}], "data": data}
    (draft := path.with_suffix(".new")).touch(0o600)
    with draft.open("w", encoding="utf-8") as file:
        print(json.dumps({NAMESPACE_DEFAULT: section}, indent=2), file=file, flush=True)
        # The data cannot be opened without its secret.
        os.fsync(file.fileno())
    draft.replace(path)
    OS_FILE_SYSTEM.sync_directory(str(path.parent))
