"""Options and arguments that several commands share."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Any, TypeVar

import click

from zmqraft.cli.output import ENCODINGS, LOG_FORMATS, LOG_LEVELS, configure_logging
from zmqraft.constants import PORT_DEFAULT
from zmqraft.errors import ConfigurationError, RequestTimeoutError
from zmqraft.protocol.request_id import request_id_from_text
from zmqraft.protocol.url import parse_url, split_key
from zmqraft.server.config.loading import NAMESPACE_DEFAULT, load_for_clients, load_settings
from zmqraft.server.config.settings import PeerAddress

_URL_DEFAULT = f"tcp://127.0.0.1:{PORT_DEFAULT}"
#: The names to look for in the working directory if no file is given.
_CONFIG_FILE_NAMES = tuple(f"zmqraft.{suffix}" for suffix in ("yaml", "yml", "json", "hjson", "toml"))

_Function = TypeVar("_Function", bound=Callable[..., Any])

_namespace_option = click.option(
    "--ns", "namespace", default=NAMESPACE_DEFAULT, show_default=True, help="The root key of the settings."
)
_config_option = click.option(
    "-c",
    "--config",
    metavar="FILE",
    envvar="ZMQRAFT_CONFIG",
    help="Configuration file [default: ./zmqraft.yaml, .json, ...].",
)


def encoding_option(command: _Function) -> _Function:
    """Give a command the option --encoding."""
    return click.option(
        "--encoding",
        type=click.Choice(ENCODINGS),
        default="text",
        show_default=True,
        help="How to show data in JSON. Data that is not UTF-8 is shown in base64 instead of text.",
    )(command)


def json_option(what: str) -> Callable[[_Function], _Function]:
    """Give a command the option --json. ``what`` completes "Print a JSON object for"."""
    return click.option("--json", "as_json", is_flag=True, help=f"Print a JSON object for {what}.")


def _parse_request_id(ctx: click.Context, param: click.Parameter, value: str | None) -> bytes | None:
    try:
        return None if value is None else request_id_from_text(value)
    except ValueError as error:
        raise click.UsageError(f"--request-id: {error}") from None


def request_id_option(command: _Function) -> _Function:
    """Give a command the option --request-id."""
    return click.option(
        "--request-id",
        metavar="ID",
        callback=_parse_request_id,
        help="The request id of the update. Repeating an update with the same id never applies it twice.",
    )(command)


# --- clients --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClusterAddress:
    """The urls of some peers, the secret of the cluster, the path of the key file, and how long to wait for an answer.

    The time is in seconds. ``config`` is the configuration file from which these come, if any, and its root key.
    """

    urls: tuple[str, ...]
    secret: bytes = field(repr=False)
    timeout: float
    keys: str | None = None
    config: tuple[str, str] | None = None
    #: The peers in this file.
    listed: tuple[PeerAddress, ...] = ()

    @property
    def listed_urls(self) -> dict[str, str]:
        """The urls of the peers in the configuration file, by id."""
        return {peer.id: peer.url for peer in self.listed}


def cluster_options(command: _Function) -> Callable[..., Any]:
    """Give a command the options that locate a cluster, and pass it a `ClusterAddress` as its first argument.

    The urls, the secret and the keys come from the command line, then from the environment, then from a configuration
    file. If the command has an argument called ``hosts``, its values are treated like those of --url.
    """

    @click.option(
        "-u",
        "--url",
        "urls",
        multiple=True,
        metavar="URL",
        envvar="ZMQRAFT_URL",
        help="The url of a peer, as tcp://host:port or just the host. Can be given several times. "
        f"[default: {_URL_DEFAULT}]",
    )
    @click.option("-k", "--secret", metavar="TEXT", envvar="ZMQRAFT_SECRET", help="The cluster's secret.")
    @click.option(
        "--keys",
        metavar="FILE",
        envvar="ZMQRAFT_KEYS",
        help="Your key file, if the cluster has keys (see zmqraft keys).",
    )
    @_config_option
    @_namespace_option
    @click.option(
        "--timeout",
        "timeout",
        type=click.FloatRange(min=0.001),
        default=10.0,
        show_default=True,
        metavar="SECONDS",
        envvar="ZMQRAFT_TIMEOUT",
        help="How long to wait for the cluster before giving up.",
    )
    @click.option(
        "-t", "timeout_ms", type=click.FloatRange(min=1), metavar="MS", help="Like --timeout, in milliseconds."
    )
    @functools.wraps(command)
    def with_cluster(
        urls: tuple[str, ...],
        secret: str | None,
        keys: str | None,
        config: str | None,
        namespace: str,
        timeout: float,
        timeout_ms: float | None,
        hosts: tuple[str, ...] = (),
        **arguments: Any,
    ) -> Any:
        if config is None and not (urls or hosts) and any(Path(name).is_file() for name in _CONFIG_FILE_NAMES):
            config = str(_checked_owner(find_config_file(Path())))
        known, known_secret, known_keys = (
            load_for_clients(config, namespace=namespace) if config is not None else ((), b"", None)
        )
        cluster = ClusterAddress(
            tuple(map(_parse_url, (*urls, *hosts))) or tuple(peer.url for peer in known) or (_URL_DEFAULT,),
            known_secret if secret is None else os.fsencode(secret),
            timeout if timeout_ms is None else timeout_ms / 1000,
            known_keys if keys is None else keys,
            None if config is None else (config, namespace),
            known,
        )
        try:
            return command(cluster, **arguments)
        except RequestTimeoutError as error:
            if error.problem is None:
                reason = f"no answer from {', '.join(split_key(url)[0] for url in cluster.urls)} within"
            else:
                reason = f"{error.problem}. Gave up after"
            message = str(error).removesuffix(f" ({error.problem})").rstrip(".")
            raise RequestTimeoutError(
                f"{reason} {cluster.timeout:g} s: {message}. To find out more, run zmqraft doctor with the same options"
            ) from error

    return with_cluster


def _parse_url(text: str) -> str:
    try:
        return parse_url(text)
    except ConfigurationError as error:
        raise ConfigurationError(f"--url: {error}") from None


# --- peers ----------------------------------------------------------------------------------------------------------


def peer_options(command: _Function) -> Callable[..., Any]:
    """Give a command the options that name a peer in a configuration file, and pass it the peer's `Settings`.

    If the command has options ``pub`` and ``www``, they override the file. This also sets up logging.
    """

    @_config_option
    @click.option("-b", "--bind", metavar="URL", help="The url that the peer's socket binds. Overrides router.bind.")
    @_namespace_option
    @click.option(
        "--log-level", type=click.Choice(LOG_LEVELS), default="warning", show_default=True, help="The lowest log level."
    )
    @click.option(
        "--log-format", type=click.Choice(LOG_FORMATS), default="text", show_default=True, help="The log format."
    )
    @click.argument("peer_id", metavar="[ID]", required=False)
    @functools.wraps(command)
    def with_settings(
        config: str | None,
        bind: str | None,
        namespace: str,
        log_level: str,
        log_format: str,
        peer_id: str | None,
        pub: str | None = None,
        www: str | None = None,
        **arguments: Any,
    ) -> Any:
        configure_logging(log_level, log_format)
        path = find_config_file(Path()) if config is None else Path(config)
        settings = load_settings(path, namespace=namespace, id=peer_id, bind=bind, pub=pub, www=www)
        return command(settings, **arguments)

    return with_settings


def find_config_file(directory: Path) -> Path:
    """Return the configuration file in a directory. Raises ConfigurationError unless there is exactly one."""
    found = [directory / name for name in _CONFIG_FILE_NAMES if (directory / name).is_file()]
    if not found:
        raise ConfigurationError(f"no configuration file: name one with -c, or create {_CONFIG_FILE_NAMES[0]} here")
    if len(found) > 1:
        raise ConfigurationError(f"several configuration files: choose one with -c ({', '.join(map(str, found))})")
    return found[0]


def _checked_owner(path: Path) -> Path:
    """Raise ConfigurationError if a file that nobody named could send our secret to the machine of another user."""
    if hasattr(os, "geteuid") and path.stat().st_uid not in (0, os.geteuid()):
        raise ConfigurationError(f"{path} belongs to another user; to use it nevertheless, name it with -c")
    return path


def data_path(command: _Function) -> _Function:
    """Give a command the argument PATH."""
    return click.argument("path", metavar="PATH", type=click.Path(exists=True), callback=_normal_path)(command)


def _normal_path(ctx: click.Context, param: click.Parameter, value: str) -> str:
    return str(PurePath(os.fsdecode(value)))
