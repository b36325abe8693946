"""Applications with default settings tolerate real networks: DNS, NAT, firewalls, and slow links.

A busy machine can cause an election at any time, so no test fails because of one. The simulator checks the timing.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from support.clusters.applications import KeyValueCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from support.network.namespaces import PORT, Connection, NamespaceNetwork

pytestmark = pytest.mark.network

CLIENTS = ("observer", "client", "subscriber")
NODES = (*"abc", *CLIENTS)
#: Far more than the 3 s in which a dead connection must be noticed, and less than TCP needs by itself.
RECONNECT_S = 20.0
LARGE_BYTES = 4_000_000
RATE_KBIT = 40_000


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def network(stack: contextlib.ExitStack) -> NamespaceNetwork:
    return NamespaceNetwork(NODES, stack)


@pytest.fixture
def apps(tmp_path: Path, network: NamespaceNetwork, stack: contextlib.ExitStack) -> KeyValueCluster:
    return stack.enter_context(KeyValueCluster(tmp_path, network))


# --- names and addresses --------------------------------------------------------------------------------------------


def test_member_behind_stale_dns_record_counts_once(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    network = NamespaceNetwork("abcde", stack)
    apps = stack.enter_context(KeyValueCluster(tmp_path, network, "abcde"))
    apps.begin(*"abcde")
    leader, x, y, *rest = apps.settle()
    apps.kill(x)
    apps.kill(y)
    network.resolver.overrides.update({(node, y): network.address(y) for node in (leader, *rest)})
    network.swap(x, y)
    apps.begin(x)
    leader = next(node for node in apps.settle() if node != x)
    wait_for(network.resolver.served.total, "a query for the stale record")

    network.resolver.overrides.clear()
    apps.begin(y)
    apps.wait([y], "status()")
    majority = apps.urls.keys() - {leader, x}
    cut = network.block([route for one in (leader, x) for other in majority for route in ((one, other), (other, one))])
    assert not apps.put(leader, "minority", timeout=2), "two of five peers committed a write"
    assert apps.put(y, "majority")
    cut.lift()
    apps.wait("abcde", "'majority' in kv")


def test_dns_outage_does_not_stall_connections(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    apps.begin(*NODES)
    *alive, gone = apps.settle()
    with network.resolver.outage(NODES):
        apps.kill(gone)
        wait_for(lambda: any(network.resolver.dropped[node] for node in alive), "a query for the dead peer")
        # If each write waited for a query to time out, these would miss the deadline.
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        for _ in range(25):
            apps.settle()
            assert time.monotonic() < deadline
    apps.begin(gone)
    apps.settle()


def test_own_name_resolves_to_loopback(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    """Debian and Ubuntu resolve the machine's own name to 127.0.1.1."""
    network.resolver.overrides.update({(node, node): "127.0.1.1" for node in "abc"})
    apps.begin(*"abc")
    apps.settle()


def test_ipv6_only_names(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    if not Path("/proc/net/if_inet6").exists():
        pytest.skip("this kernel has no IPv6")
    for number, node in enumerate(NODES, 1):
        network.run(node, "ip", "addr", "add", f"fd77::{number}/64", "dev", "eth0", "nodad")
        network.resolver.records[node] = f"fd77::{number}"
    apps.begin(*NODES)
    apps.settle()


def test_nat_without_hairpinning(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    """The port is forwarded only for packets from outside: there is no hairpinning."""
    rule = f'type nat hook prerouting priority -100; iif "eth0" tcp dport {PORT} redirect to :9000;'
    for node in "abc":
        network.run(node, "nft", f"table ip nat {{ chain forwarded {{ {rule} }}; }}")
    apps.begin(*"abc", bind="0.0.0.0:9000")
    apps.begin("observer")
    apps.settle()
    apps.wait(apps.running, "peer.refresh() or peer.ready")


# --- firewalls that forget connections ------------------------------------------------------------------------------


def connections_between(network: NamespaceNetwork, peers: list[str]) -> set[Connection]:
    """Wait until each peer has connected to each of the others, and return these connections."""
    routes = set(itertools.permutations(peers, 2))
    wait_for(lambda: routes <= {(each.source, each.target) for each in network.connections(*peers)}, "all connections")
    return {each for each in network.connections(*peers) if each.target in peers}


def wait_until_closed(network: NamespaceNetwork, dead: set[Connection], timeout_s: float = RECONNECT_S) -> None:
    deadline = time.monotonic() + timeout_s
    while dead := dead & network.connections(*{each.source for each in dead}):
        assert time.monotonic() < deadline, f"still open: {dead}"
        time.sleep(0.2)


def test_busy_peers_replace_dead_connections(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    """First those of one follower, while the leader keeps its quorum, and then all."""
    apps.begin(*"abc")
    peers = apps.settle()
    for behind in ({peers[-1]}, set(peers)):
        dead = {each for each in connections_between(network, peers) if behind & {each.source, each.target}}
        network.forget(dead)
        assert apps.put(peers[-1], "after", timeout=RECONNECT_S)
        wait_until_closed(network, dead)


def test_idle_followers_replace_dead_connections(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    apps.begin(*"abc")
    leader, *followers = apps.settle()
    dead = connections_between(network, followers)
    network.forget(dead)
    wait_until_closed(network, dead)
    apps.kill(leader)
    assert apps.put(followers[0], "after", timeout=RECONNECT_S)


def test_clients_replace_dead_connections(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    apps.begin(*NODES)
    apps.settle()
    wait_for(lambda: any(each.target_port != PORT for each in network.connections("subscriber")), "a subscription")
    dead = network.connections(*CLIENTS)
    assert {each.source for each in dead} == set(CLIENTS)
    network.forget(dead)
    # Without keepalive, the timeouts of requests would close these connections, too, but only after 10 s.
    wait_until_closed(network, dead, 7.0)
    assert apps.put("a", "after")
    index = apps.evaluate("a", "status()['commitIndex']")
    apps.wait(["observer"], "'after' in kv", RECONNECT_S)
    apps.wait(["subscriber"], f"indexes[-1] >= {index}", RECONNECT_S)
    apps.settle()


# --- slow links -----------------------------------------------------------------------------------------------------


def test_150_ms_round_trip(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    """With keys, a handshake takes the most round trips."""
    network.delay(0.15)
    apps.create_keys()
    apps.begin(*NODES)
    leader, *_ = apps.settle()
    began = time.monotonic()
    assert apps.put(leader, "delayed")
    assert time.monotonic() - began >= 0.15
    apps.kill(leader)
    apps.settle()


def assert_copies(apps: KeyValueCluster, nodes: list[str], copies: int, transfer: Callable[[], None]) -> None:
    """Check that some nodes receive a large value about ``copies`` times in total, without an election.

    A stalled machine also causes elections and retransmissions, so one good attempt out of five is enough.
    """
    attempts = []
    for _ in range(5):
        leader, *_ = apps.settle()
        term, before = apps.evaluate(leader, "status()['currentTerm']"), apps.network.received_bytes(*nodes)
        transfer()
        # These writes queue up behind any duplicates that are still in flight.
        leader, *_ = apps.settle()
        elections = apps.evaluate(leader, "status()['currentTerm']") - term
        received = (apps.network.received_bytes(*nodes) - before) / LARGE_BYTES
        if not elections and copies <= received < copies + 0.75:
            return
        attempts.append(f"{received:.1f} copies and {elections} elections")
    pytest.fail(f"expected {copies} copies, but saw {', '.join(attempts)}")


def put_large(apps: KeyValueCluster, node: str) -> None:
    """Write a value that cannot be compressed, and wait until all peers have it."""
    revision = apps.evaluate(node, f"put('large', os.urandom({LARGE_BYTES}), {WAIT_TIMEOUT_S})")
    assert revision, "the large value was not acknowledged"
    apps.wait("abc", f"kv.revision >= {revision}")


@pytest.mark.parametrize("writer", ["follower", "client"])
def test_large_write_crosses_each_slow_link_once(
    network: NamespaceNetwork, apps: KeyValueCluster, stack: contextlib.ExitStack, writer: str
) -> None:
    nodes = [*"abc", "client"] if writer == "client" else [*"abc"]
    for node in nodes:
        stack.enter_context(network.limited(node, RATE_KBIT))
    apps.begin(*nodes)

    def write() -> None:
        _, follower, _ = apps.settle()
        put_large(apps, follower if writer == "follower" else "client")

    assert_copies(apps, nodes, 3, write)


def test_large_value_reaches_observers_and_subscribers_once(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    apps.begin(*"abc", "observer", "subscriber")
    with network.limited("observer", RATE_KBIT // 8), network.limited("subscriber", RATE_KBIT // 8):
        assert_copies(apps, ["observer", "subscriber"], 2, lambda: put_large(apps, "a"))


def test_large_value_reaches_wiped_peer_once(network: NamespaceNetwork, apps: KeyValueCluster) -> None:
    apps.begin(*"abc")
    leader, _, node = apps.settle()
    put_large(apps, leader)

    def recover() -> None:
        apps.wipe(node)
        apps.begin(node)
        apps.wait([node], "'large' in kv")

    with network.limited(node, RATE_KBIT // 4):
        assert_copies(apps, [node], 1, recover)
