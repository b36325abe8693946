"""What the code of each member defines, which decides when to upgrade and who can run a call.

Members announce a manifest, and the leader stores it. A leader that cannot run a call transfers leadership to a member
that can, but only toward more capable or newer code, so that leadership never bounces between two versions.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import msgpack

from zmqraft._msgpack import unpack_untrusted
from zmqraft.errors import SchemaError, shown
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.records import EMPTY, Space, WriteSet, within
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    SCHEMAS,
    Code,
    check_code,
    conflicts,
    decode_code,
    read_schema,
    with_code,
    write_schema,
)

#: By member id: the cluster time at which any member first ran this code, and the manifest.
MEMBERS: Final = "#members"

_TIME_SIZE: Final = 8


class Interface(NamedTuple):
    """One top-level object in a manifest."""

    #: The encoded `Code`.
    code: bytes
    commands: list[str]
    queries: list[str]


def encode(catalog: Catalog) -> bytes:
    """Return the manifest of this code."""
    interfaces = {
        name: Interface(
            definition.code,
            sorted(method for method in catalog.commands if within(method, name)),
            sorted(method for method in catalog.queries if within(method, name)),
        )
        for name, definition in sorted(catalog.definitions.items())
    }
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
    """Return a member's code for an object, or None if it lacks the object or has not announced itself."""
    manifest = stored(spaces, member_id)
    if manifest is None:
        return None
    interface = decode(manifest).get(name)
    return None if interface is None else decode_code(interface.code)


def codes_of(spaces: Mapping[str, Space], name: str) -> list[Code]:
    """Return the code that each member has last announced for an object."""
    codes = (code_of(spaces, key.decode(), name) for key in spaces.get(MEMBERS, EMPTY).keys())  # noqa: SIM118
    return [code for code in codes if code is not None]


def update_schemas(writes: WriteSet, members: Collection[str]) -> None:
    """Record the code of the members in the schemas, where the gate finds it."""
    for name in [key.decode() for key in writes.space(SCHEMAS).keys()]:  # noqa: SIM118
        schema = read_schema(writes.spaces, name)
        assert schema is not None
        codes = {member_id: code_of(writes.spaces, member_id, name) for member_id in sorted(members)}
        updated = schema
        running = NO_SCHEMA
        is_settled = True
        for code in codes.values():
            if code is None or code.version != schema.version:
                continue
            if any(conflicts(code, updated)):
                # Refused code must not displace what its member ran before, or its second start would pass.
                is_settled = False
            else:
                updated = with_code(updated, code)
                running = with_code(running, code)
        deployed = updated.deployed
        if is_settled:
            deployed = deployed | running.deployed
        versions = {member_id: None if code is None else code.version for member_id, code in codes.items()}
        failure = schema.failure if versions == schema.members else None
        write_schema(writes, name, updated._replace(deployed=deployed, members=versions, failure=failure))


def record(writes: WriteSet, member_id: str, manifest: bytes, members: Collection[str], now_us: int) -> None:
    """Store the manifest of a member, and delete those of former members."""
    since = now_us.to_bytes(_TIME_SIZE)
    for key, data in writes.space(MEMBERS).items():
        if data[_TIME_SIZE:] == manifest:
            since = min(since, data[:_TIME_SIZE])
        if key.decode() not in members:
            writes.put(MEMBERS, key, None)
    writes.put(MEMBERS, member_id.encode(), since + manifest)


def successor(spaces: Mapping[str, Space], name: str, leader_id: str, reachable: Collection[str]) -> str | None:
    """Return the member that should take over because the leader cannot run the method ``name``, if any."""
    runnable: dict[str, set[str]] = {}
    since: dict[str, bytes] = {}
    for key, data in spaces.get(MEMBERS, EMPTY).items():
        member_id = key.decode()
        if member_id == leader_id or member_id in reachable:
            runnable[member_id] = _runnable(spaces, data[_TIME_SIZE:])
            since[member_id] = data[:_TIME_SIZE]
    # Leadership moves only toward more complete or newer code, so it cannot bounce.
    best = [member_id for member_id, own in runnable.items() if not any(own < other for other in runnable.values())]
    candidates = [
        member_id
        for member_id in best
        if name in runnable[member_id]
        and member_id != leader_id
        and (leader_id not in best or since[member_id] > since[leader_id])
    ]
    return max(candidates, key=since.__getitem__, default=None)


def _runnable(spaces: Mapping[str, Space], manifest: bytes) -> set[str]:
    names: set[str] = set()
    for name, interface in decode(manifest).items():
        with suppress(SchemaError):
            check_code(read_schema(spaces, name), name, interface.code, "a member")
            names.update(interface.commands, interface.queries)
    return names
