"""The limits on connections are process-wide, so each test runs in a subprocess."""

from __future__ import annotations

import os
import sys
import sysconfig
from pathlib import Path

import pytest

from support.command import free_ports
from support.missing import linux_only
from support.process import run_program, run_python


def check_output(name: str, directory: Path, expected: str) -> None:
    done = run_program(f"connections/{name}", cwd=directory)
    assert done.stdout == expected, done.stderr


@pytest.mark.parametrize(
    ("soft", "hard", "raised"), [(256, 1000, 1000), (256, 10_000, 8192), (9000, 10_000, 9000), (256, 256, 256)]
)
def test_raises_descriptor_limit(tmp_path: Path, soft: int, hard: int, raised: int) -> None:
    done = run_python(
        "import resource\n"
        "from zmqraft.server.transport import connection_limits as limits\n"
        f"resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))\n"
        "limits.raise_descriptor_limit()\nprint(resource.getrlimit(resource.RLIMIT_NOFILE))",
        tmp_path,
    )
    assert done.stdout.strip() == f"({raised}, {hard})", done.stderr


@linux_only("TCP_INFO")
def test_evicts_only_accepted_connections(tmp_path: Path) -> None:
    """The connections that have been idle longest are evicted first."""
    check_output("evicts_only_accepted_connections", tmp_path, "Too many open files\nb'untouched'\n")


def test_spares_reused_descriptor(tmp_path: Path) -> None:
    """libzmq closes a descriptor as soon as the connection ends, and the application may reuse the number at once."""
    check_output("spares_reused_descriptor", tmp_path, "b'untouched'\n")


def test_first_memory_check_evicts_nothing(tmp_path: Path) -> None:
    """Clients may have sent large messages between the bind and the first check."""
    check_output("first_memory_check_evicts_nothing", tmp_path, "Counter()\n")


@linux_only("the idle time in TCP_INFO")
def test_evicts_unauthenticated_connections(tmp_path: Path) -> None:
    """Eviction starts only under overload, and spares idle authenticated clients."""
    expected = "b'response'\nCounter({'127.0.0.1': 1})\nFalse True\nTrue\nb'another response'\nCounter()\n"
    check_output("evicts_unauthenticated_connections", tmp_path, expected)


def test_authenticated_clients_do_not_count_as_flood(tmp_path: Path) -> None:
    """With many clients, a new one that was slow to send its first message was evicted, and had to start over."""
    check_output("authenticated_clients_do_not_count_as_flood", tmp_path, "False Counter()\n")


@linux_only("/proc")
@pytest.mark.skipif(bool(sysconfig.get_config_var("Py_GIL_DISABLED")), reason="needs a GIL")
def test_scans_do_not_release_gil_per_connection(tmp_path: Path) -> None:
    """Beside a busy application thread, a scan of 1,000 connections stalled the peer for longer than an election."""
    check_output("scans_do_not_release_gil_per_connection", tmp_path, "Counter({'127.0.0.1': 200}) True\n")


@linux_only("TCP_INFO")
def test_evicts_endless_message(tmp_path: Path) -> None:
    """Clients that complete their messages are not limited, nor are those of a busy peer in the same process."""
    check_output("evicts_endless_message", tmp_path, "False False True Counter({'oversized message': 1})\n")


def test_ignores_application_descriptors(tmp_path: Path) -> None:
    """A web server may exceed the peer's connection limit, which must not cause the peer to evict its own clients."""
    check_output("ignores_application_descriptors", tmp_path, "Counter()\n")


@linux_only("127.0.0.2")
def test_spares_application_sockets(tmp_path: Path) -> None:
    """Even on the peer's port number, they are not made non-blocking, disconnected, or closed in a child process."""
    check_output("spares_application_sockets", tmp_path, "True Counter() 0\n")


def test_routing_ids_do_not_depend_on_rand(tmp_path: Path) -> None:
    """A client that guesses one of the next ids, and chooses it as its own, makes libzmq abort."""
    check_output("routing_ids_do_not_depend_on_rand", tmp_path, "2 True\n")


def test_tuning_of_io_threads_needs_no_free_descriptor(tmp_path: Path) -> None:
    done = run_python(
        "import resource, zmq\n"
        "from zmqraft.server.transport.sockets import IoThreads\n"
        "with zmq.Context() as context:\n"
        "    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))\n"
        "    IoThreads(context).update_policy(100_000)",
        tmp_path,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("has_statistics", [0, 1])
def test_close_resets_backlogged_connections(tmp_path: Path, has_statistics: int) -> None:
    """Connections without a backlog stay for their last replies, and so do those of another listener."""
    done = run_program("connections/close_resets_backlogged_connections", *free_ports(2), has_statistics, cwd=tmp_path)
    assert done.stdout == "False False\n", done.stderr


@pytest.mark.parametrize("lacking", ["descriptors", "threads"])
@pytest.mark.parametrize("kind", ["start", "peer", "client", "asyncio"])
def test_shortage_is_an_error(tmp_path: Path, kind: str, lacking: str) -> None:
    """libzmq aborts the process if a context cannot start its threads."""
    if lacking == "threads" and (sys.platform != "linux" or os.geteuid() != 0):
        pytest.skip("needs root on Linux")
    done = run_program("short_of_resources", kind, lacking, f"127.0.0.1:{free_ports(1)[0]}", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


def test_bind_without_a_free_descriptor_is_an_error(tmp_path: Path) -> None:
    done = run_python(
        "import resource, zmq\n"
        "from zmqraft.server.transport.binding import bind\n"
        "with zmq.Context() as context, context.socket(zmq.ROUTER) as router:\n"
        "    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))\n"
        f"    next(bind(router, 'tcp://127.0.0.1:{free_ports(1)[0]}'))",
        tmp_path,
    )
    assert "Too many open files: '/dev/null'" in done.stderr
