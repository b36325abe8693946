"""``zmqraft kv``: runs a replicated key-value store, and reads and changes it.

Values are printed exactly as they were stored. A missing key prints nothing, and the exit status is 1.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import click

from zmqraft.cli.options import (
    ClusterAddress,
    cluster_options,
    encoding_option,
    json_option,
    peer_options,
    request_id_option,
)
from zmqraft.cli.output import Output, encode_data
from zmqraft.cli.run import run_peer, www_option
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import OutcomeUnknownError, RequestTimeoutError, ZmqRaftError
from zmqraft.protocol.url import urls_with_keys
from zmqraft.replicated import Client, KeyValue, Observer
from zmqraft.replicated.values import UnknownHereError
from zmqraft.server.config.settings import Settings

STATUS_ABSENT = 1

_Function = TypeVar("_Function", bound=Callable[..., Any])


def _revision_option(command: _Function) -> _Function:
    return click.option(
        "--revision",
        type=click.IntRange(min=0),
        metavar="N",
        help="Change KEY only if it still has this revision, which get --json shows. 0 means that it does not exist.",
    )(command)


@click.group()
def kv() -> None:
    """Use a replicated key-value store. A read sees every change that was acknowledged before it."""


@kv.command()
@peer_options
@www_option
def run(settings: Settings) -> int:
    """Run the peer ID of a key-value store, like `zmqraft run`. Run every peer of the cluster with this command."""
    return run_peer(settings, lambda: [KeyValue()])


@kv.command()
@cluster_options
@json_option("each value")
@encoding_option
@click.argument("key")
def get(cluster: ClusterAddress, key: str, as_json: bool, encoding: str) -> int:
    """Print the value of KEY. The exit status is 1 if there is none."""
    with _client(cluster) as client:
        value, revision = client.query(KeyValue.get_with_revision, key)
    if value is None:
        return STATUS_ABSENT
    output = Output()
    if as_json:
        output.json({"key": key, "revision": revision, **encode_data(_as_bytes(value), encoding)})
    else:
        output.line(_as_bytes(value))
    return 0


@kv.command()
@cluster_options
@request_id_option
@_revision_option
@click.option(
    "--ttl", "ttl", type=click.FloatRange(min=0, min_open=True), metavar="SECONDS", help="Delete KEY after this time."
)
@click.argument("key")
@click.argument("value", required=False)
def put(
    cluster: ClusterAddress,
    key: str,
    value: str | None,
    request_id: bytes | None,
    revision: int | None,
    ttl: float | None,
) -> int:
    """Store VALUE, or standard input, under KEY. Print the revision.

    The exit status is 1 if KEY has another revision than --revision.
    """
    data = sys.stdin.buffer.read() if value is None else os.fsencode(value)
    with _client(cluster, request_id) as client:
        changed = client.apply(KeyValue.put, key, _as_text(data), ttl=ttl, revision=revision)
    if not changed:
        return STATUS_ABSENT
    Output().line(str(changed))
    return 0


@kv.command()
@cluster_options
@request_id_option
@_revision_option
@click.argument("key")
def delete(cluster: ClusterAddress, key: str, request_id: bytes | None, revision: int | None) -> int:
    """Remove KEY. The exit status is 1 if it had no value, or another revision than --revision."""
    with _client(cluster, request_id) as client:
        return 0 if client.apply(KeyValue.delete, key, revision=revision) else STATUS_ABSENT


@kv.command()
@cluster_options
@json_option("each value")
@encoding_option
@click.argument("prefix", default="")
def scan(cluster: ClusterAddress, prefix: str, as_json: bool, encoding: str) -> None:
    """Print the keys that begin with PREFIX, in order. Each line has a key, a tab and the value."""
    with _client(cluster) as client:
        items = client.query(KeyValue.items, prefix)
    output = Output()
    for key, value in sorted(items.items()):
        if as_json:
            output.json({"key": key, **encode_data(_as_bytes(value), encoding)})
        else:
            output.line(key.encode() + b"\t" + _as_bytes(value))


@kv.command()
@cluster_options
@json_option("each value")
@encoding_option
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N lines.")
@click.argument("prefix", default="")
def watch(cluster: ClusterAddress, prefix: str, count: int | None, as_json: bool, encoding: str) -> None:
    """Print the keys that begin with PREFIX, and then every change of such a key. Each line has the revision, the key
    and the value, separated by tabs.

    If a key is removed, its line ends after the key. If it changes several times within a moment, only the last change
    may be printed.
    """
    with _client(cluster) as client:
        client.query(KeyValue.get, "")  # fails in time if this is no key-value store
    with ZmqRaftClient(cluster.urls, secret=cluster.secret, keys=cluster.keys, timeout=cluster.timeout) as members:
        peers = urls_with_keys(members.request_config().peers, cluster.listed_urls)
    output, store = Output(), KeyValue()
    with Observer(peers, store, secret=cluster.secret, keys=cluster.keys) as observer:
        for number, change in enumerate(store.watch(observer, prefix), 1):
            value = None if change.value is None else _as_bytes(change.value)
            if as_json:
                record = {"key": change.key, "revision": change.revision}
                output.json({**record, **({"deleted": True} if value is None else encode_data(value, encoding))})
            else:
                fields = [b"%d" % change.revision, change.key.encode(), *([] if value is None else [value])]
                output.line(b"\t".join(fields))
            output.flush()
            if number == count:
                return


@contextlib.contextmanager
def _client(cluster: ClusterAddress, request_id: bytes | None = None) -> Iterator[Client]:
    """Connect to the store. Its errors become messages for the user."""
    try:
        with Client(cluster.urls, secret=cluster.secret, keys=cluster.keys, timeout=cluster.timeout) as client:
            yield client.options(request_id=request_id)
    except OutcomeUnknownError as error:
        advice = f"to be sure, repeat it with --request-id {error.request_id.hex()}"
        raise RequestTimeoutError(f"the change may still take effect; {advice}") from error
    except ZmqRaftError:
        raise
    except (ValueError, UnknownHereError) as error:
        raise click.ClickException(str(error)) from error


def _as_text(data: bytes) -> str | bytes:
    """Return text if the data is UTF-8, so that Python programs find it under the same type as their own."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _as_bytes(value: Any) -> bytes:
    """Return what to print for a value. Python programs can also store other types than text and bytes."""
    return value if isinstance(value, bytes) else str(value).encode()
