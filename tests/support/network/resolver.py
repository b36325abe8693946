"""A DNS server that can give each node different records, or no response."""

from __future__ import annotations

import contextlib
import ipaddress
import struct
from collections import Counter
from collections.abc import Collection, Iterator

DOMAIN = ".test"
_HEADER_SIZE = 12
#: The record types A and AAAA, by IP version.
_TYPES = {4: 1, 6: 28}
_NOERROR, _NXDOMAIN = 0x8180, 0x8183


class Resolver:
    """Resolves ``n<node>.test`` (RFC 1035). Records have a TTL of 0.

    Attributes:
        records: The address of each node.
        overrides: Addresses that are served to only one node, by (querying node, queried node).
        served: How often each override was sent.
        dropped: How many queries of each node got no response.
    """

    def __init__(self, records: dict[str, str]) -> None:
        self.records = records
        self.overrides: dict[tuple[str, str], str] = {}
        self.served: Counter[tuple[str, str]] = Counter()
        self.dropped: Counter[str] = Counter()
        self._outages: list[Collection[str]] = []

    @contextlib.contextmanager
    def outage(self, nodes: Collection[str]) -> Iterator[None]:
        """Drop the queries of some nodes. Each still resolves its own name, as it would from its hosts file."""
        self._outages.append(nodes)
        try:
            yield
        finally:
            self._outages.remove(nodes)

    def respond(self, source: str, query: bytes) -> bytes | None:
        """Return the response to a query of the node ``source``, or None to drop it."""
        labels, end = [], _HEADER_SIZE
        while size := query[end]:
            labels.append(query[end + 1 : end + 1 + size].decode())
            end += 1 + size
        node = ".".join(labels).removeprefix("n").removesuffix(DOMAIN)
        if node != source and any(source in nodes for nodes in self._outages.copy()):
            self.dropped[source] += 1
            return None
        override = self.overrides.get((source, node))
        record = override or self.records.get(node)
        (query_type,) = struct.unpack_from("!H", query, end + 1)
        answer = b""
        if record and _TYPES[(address := ipaddress.ip_address(record)).version] == query_type:
            answer = (
                struct.pack("!HHHIH", 0xC000 | _HEADER_SIZE, query_type, 1, 0, len(address.packed)) + address.packed
            )
            self.served[source, node] += override is not None
        header = struct.pack("!5H", _NOERROR if record else _NXDOMAIN, 1, bool(answer), 0, 0)
        return query[:2] + header + query[_HEADER_SIZE : end + 5] + answer
