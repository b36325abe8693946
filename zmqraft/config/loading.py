"""Loads configuration files in YAML, JSON, HJSON or TOML, and settings from environment variables.

Every error is a ConfigurationError that names the source. Duplicate keys are errors too, because one value would be
silently ignored.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from zmqraft._user_files import expand_path, read_text
from zmqraft.config.client_settings import ClientSettings, PeerAddress, read_peers, settings_for_clients
from zmqraft.errors import ConfigurationError

if TYPE_CHECKING:
    from zmqraft.config.settings import Settings

#: The top-level key that contains the settings.
NAMESPACE_DEFAULT = "raft"
#: The environment variables that take the place of a configuration file, and so conflict with ``ZMQRAFT_CONFIG``.
_FILE_VARIABLES = ("ZMQRAFT_PEERS", "ZMQRAFT_DATA_DIR", "ZMQRAFT_SECRET", "ZMQRAFT_KEYS")


def load_settings(path: str | Path, *, namespace: str = NAMESPACE_DEFAULT, **overrides: str | None) -> Settings:
    """Load one peer's settings from a file.

    Args:
        path: A YAML, JSON, HJSON or TOML file.
        namespace: The top-level key that contains the settings.
        **overrides: Keyword arguments for `Settings.from_mapping`.

    Returns:
        The validated settings.

    Raises:
        ConfigurationError: The file is unreadable or invalid. The message gives the file, key path and value.
    """
    with _error_context(path, namespace) as mapping:
        return _peer_settings(mapping, **overrides)


def load_local_settings(path: Path) -> Settings:
    """Load the file of `Peer.local` as `load_settings` does, but even if its directory is a copy."""
    mapping = read_config_file(path)
    with _prefixed(f"{path}: {NAMESPACE_DEFAULT}."):
        return _peer_settings(mapping)


def _peer_settings(mapping: Mapping[str, Any], **overrides: str | None) -> Settings:
    from zmqraft.config.settings import Settings  # Clients use this module too, and start faster without that one.

    return Settings.from_mapping(mapping, **overrides)


def load_for_clients(path: str | Path, *, namespace: str = NAMESPACE_DEFAULT) -> ClientSettings:
    """Return a client's settings from a configuration file. Raises like `load_settings`."""
    with _error_context(path, namespace) as mapping:
        return settings_for_clients(mapping)


def client_arguments(loaded: ClientSettings, keys: str | Path | None = None) -> dict[str, Any]:
    """Turn the result of `load_for_clients` into the arguments of a client. ``keys`` takes priority."""
    return {
        "peers": {peer.id: peer.url for peer in loaded.peers},
        "spares": {peer.id: peer.url for peer in loaded.spares},
        "secret": loaded.secret,
        "keys": keys or loaded.keys,
    }


def load_peers(path: str | Path, name: str, *, namespace: str = NAMESPACE_DEFAULT) -> tuple[PeerAddress, ...]:
    """Return the setting ``peers`` or ``spares`` from a configuration file. Raises like `load_settings`."""
    with _error_context(path, namespace) as mapping:
        return read_peers(mapping, name)


def with_env_defaults(**overrides: str | None) -> dict[str, str | None]:
    """Return the overrides, with a missing ``id``, ``bind``, ``pub`` or ``www`` read from ``ZMQRAFT_ID`` and so on."""
    # An empty variable counts as unset.
    defaults = {name: os.environ.get(f"ZMQRAFT_{name.upper()}") or None for name in ("id", "bind", "pub", "www")}
    given = {name: value for name, value in overrides.items() if value is not None}
    return defaults | given


def settings_from_env(**overrides: str | None) -> Settings:
    """Load the settings from the file that ``ZMQRAFT_CONFIG`` names, or else from ``ZMQRAFT_PEERS`` and so on."""
    overrides = with_env_defaults(**overrides)
    if path := os.environ.get("ZMQRAFT_CONFIG"):
        # Variables must not override the file. `zmqraft run` and `zmqraft restore` read only the file, so they could
        # otherwise use another data directory than this process does.
        _reject_variables(*_FILE_VARIABLES)
        return load_settings(path, namespace=NAMESPACE_DEFAULT, **overrides)
    mapping = _read_env()
    mapping["data"] = {"path": _require("ZMQRAFT_DATA_DIR", "the parent of the data directory"), "appendIdToPath": True}
    if not overrides["id"]:
        overrides["id"] = _require("ZMQRAFT_ID", "the id of this peer")
    with _prefixed("ZMQRAFT_* variables: "):
        return _peer_settings(mapping, **overrides)


def check_data_dir_variable(settings: Settings) -> None:
    """Check that ``ZMQRAFT_DATA_DIR``, if it is set, agrees with the settings.

    Ignoring the variable would keep the data off the volume that it names. Following it would abandon existing data.

    Raises:
        ConfigurationError: The variable gives another directory.
    """
    value = os.environ.get("ZMQRAFT_DATA_DIR")
    if not value:
        return
    parent = Path(os.path.expanduser(value)).absolute()
    named = parent / settings.id
    configured = settings.data.directory
    # With or without the id, the data is where the variable asks for it.
    if _is_same_directory(named, configured) or _is_same_directory(parent, configured):
        return
    has_configured_data = os.path.isfile(settings.data.raft_path)
    has_named_data = os.path.isfile(named / settings.data.raft_path.name)
    use_named = f"set data.path to {parent}, with data.appendIdToPath"
    if has_configured_data and has_named_data:
        advice = f"Both have data. If that in {configured} is current, unset the variable. Otherwise, {use_named}"
    elif has_configured_data:
        advice = f"Its data is in {configured}. Unset the variable, or move the data to {named} and {use_named}"
    elif has_named_data:
        advice = f"Its data is in {named}. Move the data to {configured} and unset the variable, or {use_named}"
    else:
        advice = f"Neither has data yet. Unset the variable, or {use_named}"
    raise ConfigurationError(
        f"ZMQRAFT_DATA_DIR gives peer {settings.id!r} the directory {named}, but the configuration file gives it "
        f"{configured}. {advice}"
    )


def _is_same_directory(first: Path, second: Path) -> bool:
    """Return whether two paths lead to one directory, also through links or bind mounts. It need not exist yet."""
    first = Path(os.path.realpath(first))
    second = Path(os.path.realpath(second))
    if first == second:
        return True
    try:
        return first.samefile(second)
    except OSError:
        return first.name == second.name and _is_same_directory(first.parent, second.parent)


def env_for_clients() -> ClientSettings:
    """Return a client's settings from the environment, or from the file ``ZMQRAFT_CONFIG``."""
    if path := os.environ.get("ZMQRAFT_CONFIG"):
        _reject_variables("ZMQRAFT_PEERS")
        with _error_context(path, NAMESPACE_DEFAULT) as section:
            # As in the command-line tool, credentials in the environment override those in the file.
            return settings_for_clients({**section, **_read_credentials()})
    mapping = _read_env()
    with _prefixed("ZMQRAFT_* variables: "):
        return settings_for_clients(mapping)


def _read_env() -> dict[str, Any]:
    """Return the peers and the credentials in the environment, with the structure of a configuration file."""
    peers = []
    peer_list = _require("ZMQRAFT_PEERS", "a=HOST:PORT,b=HOST:PORT,..., or set ZMQRAFT_CONFIG to a file")
    for item in peer_list.split(","):
        peer_id, separator, url = item.partition("=")
        # A "?" means that the id is missing, and that the "=" belongs to the URL, as in HOST:PORT?key=KEY.
        if not separator or "?" in peer_id:
            raise ConfigurationError(f"ZMQRAFT_PEERS: each item must be ID=HOST:PORT, not {item!r}")
        peers.append({"id": peer_id.strip(), "url": url.strip()})
    credentials = _read_credentials()
    if not credentials:
        raise ConfigurationError("set ZMQRAFT_KEYS (a key file or directory; see `zmqraft init`) or ZMQRAFT_SECRET")
    return {"peers": peers, **credentials}


def _read_credentials() -> dict[str, Any]:
    """Return the settings ``secret`` and ``keys`` from the environment, leaving out those that are unset or empty."""
    values = {"secret": os.fsencode(os.environ.get("ZMQRAFT_SECRET", "")), "keys": os.environ.get("ZMQRAFT_KEYS")}
    return {name: value for name, value in values.items() if value}


def _require(variable: str, meaning: str) -> str:
    value = os.environ.get(variable)
    if not value:
        raise ConfigurationError(f"{variable} is not set; set it to {meaning}")
    return value


def _reject_variables(*variables: str) -> None:
    for variable in variables:
        if os.environ.get(variable):
            raise ConfigurationError(f"both ZMQRAFT_CONFIG and {variable} are set; move that setting into the file")


@contextlib.contextmanager
def _prefixed(prefix: str) -> Iterator[None]:
    """Put ``prefix`` before the message of any ConfigurationError."""
    try:
        yield
    except ConfigurationError as error:
        raise ConfigurationError(f"{prefix}{error}") from None


@contextlib.contextmanager
def _error_context(path: str | Path, namespace: str) -> Iterator[Mapping[str, Any]]:
    """Yield the settings in a file, and prefix validation errors with its path and the namespace."""
    mapping = read_config_file(path, namespace)
    if mapping.get("local"):
        _reject_copy(expand_path(path).resolve(), mapping)
    with _prefixed(f"{path}: {namespace}."):
        yield mapping


def _reject_copy(file: Path, mapping: Mapping[str, Any]) -> None:
    """Raise ConfigurationError if a file of `Peer.local` was copied with the data, and so leads to the original."""
    match mapping:
        case {"id": str(peer_id), "data": {"path": str(original)}}:
            # If either directory is missing, only the file was copied, or a container knows the data by another path.
            with contextlib.suppress(OSError):
                if not (file.parent / peer_id).samefile(Path(original, peer_id)):
                    raise ConfigurationError(
                        f"{file.parent} is a copy of {original}, and {file.name} still leads to that original. To use "
                        f"the copy, open it with Peer.local() or ZmqRaft.local() first. To use the original, pass "
                        f"{Path(original, file.name)}"
                    )


def read_config_file(path: str | Path, namespace: str = NAMESPACE_DEFAULT) -> Mapping[str, Any]:
    """Parse a configuration file, in the format that its suffix indicates.

    Returns:
        The table under the key ``namespace``.

    Raises:
        ConfigurationError: The file cannot be read or parsed, lacks the key, or its parser is not installed.
    """
    suffix = Path(path).suffix.lower()
    if suffix not in _PARSERS:
        raise ConfigurationError(f"{path}: the file name must end in {', '.join(_PARSERS)}")
    file = expand_path(path)
    source = read_text(file)
    try:
        document = _PARSERS[suffix](source)
    except (ValueError, RecursionError) as error:
        one_line = " ".join(str(error).split())
        raise ConfigurationError(f"{path}: {one_line}") from None
    if not isinstance(document, Mapping) or namespace not in document:
        raise ConfigurationError(f"{path}: the top-level key {namespace!r} is missing; it must contain all settings")
    section: object = document[namespace]
    if not isinstance(section, Mapping):
        raise ConfigurationError(f"{path}: {namespace}: must be a table of settings, not {type(section).__name__}")
    keys = section.get("keys")
    if isinstance(keys, str) and not keys.startswith("~"):
        # Resolve against the file's directory, so that the working directory does not matter.
        section = {**section, "keys": str(expand_path(os.path.join(file.parent, keys)))}
    return section


def _parse_yaml(source: str) -> object:
    yaml = _import_parser("yaml", "YAML")

    class UniqueKeyLoader(yaml.SafeLoader):  # type: ignore[misc, name-defined]
        """Rejects duplicate keys. The default loader keeps the last one."""

    def construct_mapping(loader: Any, node: Any) -> dict[str, Any]:
        # Check for duplicates before resolving merge keys (<<), because a table may override the keys that it merges.
        own_keys = [key for key, _ in node.value if key.tag != "tag:yaml.org,2002:merge"]
        _check_keys([loader.construct_object(key) for key in own_keys])
        loader.flatten_mapping(node)
        return dict(loader.construct_pairs(node, deep=True))

    UniqueKeyLoader.add_constructor("tag:yaml.org,2002:map", construct_mapping)
    try:
        return yaml.load(source, UniqueKeyLoader)
    except yaml.MarkedYAMLError as error:
        # The exception's own message spans several lines and quotes the file.
        mark = error.problem_mark
        location = f": line {mark.line + 1}, column {mark.column + 1}" if mark is not None else ""
        raise ValueError(f"{error.problem}{location}") from None
    except yaml.YAMLError as error:
        raise ValueError(error) from None
    except (AttributeError, TypeError) as error:
        # PyYAML raises these for a value that does not match its tag, such as !!timestamp.
        raise ValueError(f"a value does not match its tag: {error}") from None


_PARSERS: dict[str, Callable[[str], object]] = {
    ".yaml": _parse_yaml,
    ".yml": _parse_yaml,
    ".json": lambda source: json.loads(source, object_pairs_hook=_table_of_unique_keys),
    ".hjson": lambda source: _import_parser("hjson", "HJSON").loads(source, object_pairs_hook=_table_of_unique_keys),
    ".toml": lambda source: _import_parser("tomllib", "TOML").loads(source),
}


def _import_parser(module: str, file_format: str) -> ModuleType:
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError:
        raise ConfigurationError(
            f"the {file_format} parser is not installed; in a checkout of zmqraft, run: pip install '.[cli]'"
        ) from None


def _table_of_unique_keys(pairs: list[tuple[Any, Any]]) -> dict[str, Any]:
    _check_keys([key for key, _ in pairs])
    return dict(pairs)


def _check_keys(keys: list[Any]) -> None:
    """Raise ConfigurationError unless the keys of a table are distinct strings."""
    seen = set()
    for key in keys:
        if not isinstance(key, str):
            raise ConfigurationError(f"a key must be a string, not {key!r}")
        if key in seen:
            raise ConfigurationError(f"the key {key!r} occurs twice in the same table")
        seen.add(key)
