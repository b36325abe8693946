"""Manifests, which describe the objects, commands and queries that the code of a member defines.

Each member announces its manifest to the leader, which stores it in the replicated state. The leader uses the manifests
to decide when to upgrade the data, and which member can run a call. A leader that cannot run a call transfers
leadership to a member that can. Leadership only moves toward more complete or newer code, so it never bounces between
two versions.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import msgpack

from zmqraft._msgpack import unpack_untrusted
from zmqraft.errors import SchemaError, shown
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.records import EMPTY, Space, WriteSet
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    SCHEMAS,
    Code,
    check_code,
    conflicts,
    decode_code,
    read_schema,
    with_code,
    with_first_types,
    write_schema,
)

#: The name of the space with one record per member id. A record starts with the cluster time, in microseconds, at which
#: any member first announced the same manifest. The manifest follows.
MEMBERS: Final = "#members"

#: The size of the time in such a record, in bytes. The time is big-endian, so times can be compared as bytes.
_TIME_SIZE: Final = 8


class Interface(NamedTuple):
    """One top-level object in a manifest."""

    #: The encoded `Code`: the object's version, and the names and types of its attributes and classes.
    code: bytes
    commands: list[str]
    queries: list[str]


def encode(catalog: Catalog) -> bytes:
    """Return the encoded manifest of the objects in a catalog."""
    interfaces = {name: Interface(each.code, [], []) for name, each in sorted(catalog.definitions.items())}
    for method, target in sorted(catalog.commands.items()):
        interfaces[target.definition.name].commands.append(method)
    for method, target in sorted(catalog.queries.items()):
        interfaces[target.definition.name].queries.append(method)
    return bytes(msgpack.packb(interfaces))


@functools.lru_cache(maxsize=16)
def decode(manifest: bytes) -> dict[str, Interface]:
    """Return the objects of a manifest, by name. Raises ValueError if it is malformed."""
    objects = unpack_untrusted(manifest)
    if not isinstance(objects, dict):
        raise ValueError("a manifest must be a map")
    return {name: _decode_interface(name, fields) for name, fields in objects.items()}


def _decode_interface(name: object, fields: object) -> Interface:
    match name, fields:
        case str(), [bytes(code), list(commands), list(queries)] if decode_code(code).version > 0:
            if all(type(each) is str for each in (*commands, *queries)):
                return Interface(code, commands, queries)
    raise ValueError(f"invalid interface of {shown(name)}")


def stored(spaces: Mapping[str, Space], member_id: str) -> bytes | None:
    """Return the manifest that a member has last announced, if any."""
    record = spaces.get(MEMBERS, EMPTY).get(member_id.encode())
    return None if record is None else record[_TIME_SIZE:]


def code_of(spaces: Mapping[str, Space], member_id: str, name: str) -> Code | None:
    """Return a member's code for an object, or None if the member has announced no manifest with that object."""
    manifest = stored(spaces, member_id)
    if manifest is None:
        return None
    interface = decode(manifest).get(name)
    return None if interface is None else decode_code(interface.code)


def codes_of(spaces: Mapping[str, Space], name: str) -> list[Code]:
    """Return the code that each member has last announced for an object."""
    codes = (code_of(spaces, key.decode(), name) for key in spaces.get(MEMBERS, EMPTY).keys())  # noqa: SIM118
    return [code for code in codes if code is not None]


def update_schemas(writes: WriteSet, members: Collection[str], names: Iterable[str] | None = None) -> None:
    """Record the members' code in the `Schema` of each object, so that `check_code` compares other code with it.

    ``names`` limits this to some of the stored objects.
    """
    if names is None:
        names = [key.decode() for key in writes.space(SCHEMAS).keys()]  # noqa: SIM118
    for name in names:
        schema = read_schema(writes.spaces, name)
        assert schema is not None
        codes = {member_id: code_of(writes.spaces, member_id, name) for member_id in sorted(members)}
        # `updated` adds the members' current code to the stored schema. `running` has only the current code.
        updated = schema
        running = NO_SCHEMA
        accepted = []
        is_settled = True
        for code in codes.values():
            if code is None or code.version != schema.version:
                continue
            if any(conflicts(code, updated)):
                # This code is refused. The schema must remember the code that the member ran before. If that were
                # forgotten, the conflict would disappear, and the refused code would pass on its second start.
                is_settled = False
            else:
                updated = with_code(updated, code)
                running = with_code(running, code)
                accepted.append(code)
        deployed = updated.deployed
        if is_settled:
            # For each class in the current code, forget the variants that no member runs anymore.
            deployed = deployed | running.deployed
            updated = with_first_types(updated, accepted)
        versions = {member_id: None if code is None else code.version for member_id, code in codes.items()}
        # A failed upgrade is remembered only until the version of a member changes.
        failure = schema.failure if versions == schema.members else None
        write_schema(writes, name, updated._replace(deployed=deployed, members=versions, failure=failure))


def record(writes: WriteSet, member_id: str, manifest: bytes, members: Collection[str], now_us: int) -> None:
    """Store the manifest of a member, and delete the manifests of former members."""
    since = now_us.to_bytes(_TIME_SIZE)
    for key, data in writes.space(MEMBERS).items():
        if data[_TIME_SIZE:] == manifest:
            since = min(since, data[:_TIME_SIZE])
        if key.decode() not in members:
            writes.put(MEMBERS, key, data=None)
    writes.put(MEMBERS, member_id.encode(), since + manifest)


def successor(spaces: Mapping[str, Space], name: str, leader_id: str, reachable: Collection[str]) -> str | None:
    """Return the member that should take over because the leader cannot run the method ``name``, if any."""
    # For each member: the methods that it can run, and the time at which its code was first announced.
    runnable: dict[str, set[str]] = {}
    since: dict[str, bytes] = {}
    for key, data in spaces.get(MEMBERS, EMPTY).items():
        member_id = key.decode()
        if member_id == leader_id or member_id in reachable:
            runnable[member_id] = _runnable(spaces, data[_TIME_SIZE:])
            since[member_id] = data[:_TIME_SIZE]
    # Leadership moves only toward more complete or newer code, so it cannot bounce. The best members are those with the
    # most complete code: no other member can run all of their methods and more.
    best = []
    for member_id, methods in runnable.items():
        if not any(methods < other_methods for other_methods in runnable.values()):
            best.append(member_id)
    candidates = []
    for member_id in best:
        if member_id == leader_id or name not in runnable[member_id]:
            continue
        # A leader that is among the best members only hands over to newer code.
        if leader_id not in best or since[member_id] > since[leader_id]:
            candidates.append(member_id)
    return max(candidates, key=since.__getitem__, default=None)


def _runnable(spaces: Mapping[str, Space], manifest: bytes) -> set[str]:
    """Return the methods in a manifest, except those of objects whose code does not fit the stored schema."""
    names: set[str] = set()
    for name, interface in decode(manifest).items():
        with suppress(SchemaError):
            check_code(read_schema(spaces, name), name, interface.code, "a member")
            names.update(interface.commands, interface.queries)
    return names
