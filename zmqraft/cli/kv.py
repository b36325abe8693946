"""``zmqraft kv``: run and use a replicated key-value store."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Any

import click

from zmqraft.cli.options import (
    ClusterAddress,
    OrderedGroup,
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
from zmqraft.server.config.settings import Settings

_STATUS_NO_MATCH = 1

_revision_option = click.option(
    "--revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Only if KEY has this revision (see get --json). 0 requires that it does not exist.",
)


@click.group(cls=OrderedGroup)
def kv() -> None:
    """Run and use a replicated key-value store.

    Reads are linearizable: they include every write acknowledged before them.
    """


@kv.command()
@www_option
@peer_options
def run(settings: Settings) -> int:
    """Run a peer of a key-value store.

    Use this instead of 'zmqraft run' for every peer of the cluster.
    """
    return run_peer(settings, lambda: [KeyValue()])


@kv.command()
@json_option
@encoding_option
@click.argument("key")
@cluster_options
def get(cluster: ClusterAddress, key: str, as_json: bool, encoding: str) -> int:
    """Print the value of KEY.

    Exits with 1 if KEY does not exist.
    """
    with _client(cluster) as client:
        value, revision = client.query(KeyValue.get_with_revision, key)
    if value is None:
        return _STATUS_NO_MATCH
    output = Output()
    if as_json:
        output.json({"key": key, "revision": revision, **encode_data(_as_bytes(value), encoding)})
    else:
        output.line(_as_bytes(value))
    return 0


@kv.command()
@request_id_option
@_revision_option
@click.option(
    "--ttl", type=click.FloatRange(min=0, min_open=True), metavar="SECONDS", help="Delete KEY after this time."
)
@click.argument("key")
@click.argument("value", required=False)
@cluster_options
def put(
    cluster: ClusterAddress,
    key: str,
    value: str | None,
    request_id: bytes | None,
    revision: int | None,
    ttl: float | None,
) -> int:
    """Store VALUE, or standard input, under KEY.

    Prints the new revision. Exits with 1 if --revision does not match.
    """
    data = sys.stdin.buffer.read() if value is None else os.fsencode(value)
    with _client(cluster, request_id) as client:
        changed = client.apply(KeyValue.put, key, _as_text(data), ttl=ttl, revision=revision)
    if not changed:
        return _STATUS_NO_MATCH
    Output().line(str(changed))
    return 0


@kv.command()
@request_id_option
@_revision_option
@click.argument("key")
@cluster_options
def delete(cluster: ClusterAddress, key: str, request_id: bytes | None, revision: int | None) -> int:
    """Delete KEY.

    Exits with 1 if KEY does not exist or --revision does not match.
    """
    with _client(cluster, request_id) as client:
        return 0 if client.apply(KeyValue.delete, key, revision=revision) else _STATUS_NO_MATCH


@kv.command()
@json_option
@encoding_option
@click.argument("prefix", default="")
@cluster_options
def scan(cluster: ClusterAddress, prefix: str, as_json: bool, encoding: str) -> None:
    """List the keys that start with PREFIX, and their values.

    Lines are sorted by key and tab-separated.
    """
    with _client(cluster) as client:
        items = client.query(KeyValue.items, prefix)
    output = Output()
    for key, value in sorted(items.items()):
        if as_json:
            output.json({"key": key, **encode_data(_as_bytes(value), encoding)})
        else:
            output.line(key.encode() + b"\t" + _as_bytes(value))


@kv.command()
@json_option
@encoding_option
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N lines.")
@click.argument("prefix", default="")
@cluster_options
def watch(cluster: ClusterAddress, prefix: str, count: int | None, as_json: bool, encoding: str) -> None:
    """List the keys that start with PREFIX, then stream changes.

    Each line has the revision, key and value, separated by tabs. A deletion has no value. Rapid changes to one key may
    be coalesced.
    """
    with _client(cluster) as client:
        client.query(KeyValue.get, "")  # times out if the cluster is not a key-value store
    with ZmqRaftClient(cluster.urls, timeout=cluster.timeout, **cluster.credentials) as members:
        peers = urls_with_keys(members.request_config().peers, cluster.configured_urls)
    output, store = Output(), KeyValue()
    with Observer(peers, store, **cluster.credentials) as observer:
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
    """Connect to the store, and translate its exceptions into command errors."""
    try:
        with Client(cluster.urls, timeout=cluster.timeout, **cluster.credentials) as client:
            yield client.options(request_id=request_id)
    except OutcomeUnknownError as error:
        advice = f"retry it safely with --request-id {error.request_id.hex()}"
        raise RequestTimeoutError(f"the write may still take effect; {advice}") from error
    except ZmqRaftError:
        raise
    except ValueError as error:
        raise click.ClickException(str(error)) from error


def _as_text(data: bytes) -> str | bytes:
    """Decode valid UTF-8, so that Python applications read the value as ``str``."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _as_bytes(value: Any) -> bytes:
    """Format a value for output. Applications can store types other than ``str`` and ``bytes``."""
    return value if isinstance(value, bytes) else str(value).encode()
