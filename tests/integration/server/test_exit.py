"""A peer works until its process ends. These tests fail if pyzmq renames the private names that this relies on."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.process import run_program, run_python


@pytest.mark.quick
def test_queued_frames_keep_their_bytes(tmp_path: Path) -> None:
    result = run_program("tracked_frames_at_exit", cwd=tmp_path)
    assert (result.returncode, result.stdout) == (0, "hook 100\nfinalizer 100\n"), result.stderr


def test_peer_sends_large_replies_after_the_hooks_of_pyzmq(tmp_path: Path) -> None:
    code = """
import atexit
ENTRY = b"x" * 500_000
def read():
    entries = [entry.data for entry in client.request_entries(0) if entry.is_state]
    print(entries == [ENTRY] * 10, peer.error)
atexit.register(read)
import zmqraft
class Machine(zmqraft.StateMachineBase):
    def apply(self, entry): pass
peer = zmqraft.ZmqRaft.local(Machine, "data")
peer.start()
client = zmqraft.ZmqRaftClient.from_config("data/zmqraft.json", timeout=20)
for _ in range(10):
    client.request_update(ENTRY)
"""
    result = run_python(code, tmp_path)
    assert (result.returncode, result.stdout) == (0, "True None\n"), result.stderr


def test_frames_and_sockets_of_the_application_do_not_block_the_exit(tmp_path: Path) -> None:
    code = """
import zmq, zmqraft.server.transport.tracking
frames = [zmq.Frame(b"x", copy=False, copy_threshold=0) for _ in range(5000)]
socket = zmq.Context().socket(zmq.PUSH)
socket.connect("ipc://nobody")
socket.send(frames[0], copy=False)
"""
    result = run_python(code, tmp_path)
    assert (result.returncode, result.stderr) == (0, "")


def test_finalizer_that_creates_a_frame_does_not_block_the_exit(tmp_path: Path) -> None:
    code = """
import zmq, zmqraft.server.transport.tracking
class Goodbye:
    def __del__(self, Frame=zmq.Frame):
        Frame(b"x", copy=False, copy_threshold=0)
zmq.Frame(b"x", copy=False, copy_threshold=0)
kept = Goodbye()
"""
    assert run_python(code, tmp_path).returncode == 0


def test_import_works_if_pyzmq_renames_its_hook(tmp_path: Path) -> None:
    code = "import zmq.utils.garbage as g; del g.GarbageCollector._atexit; import zmqraft.server.transport.tracking"
    result = run_python(code, tmp_path)
    assert (result.returncode, result.stderr) == (0, "")
