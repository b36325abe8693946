"""Runs a peer under the seccomp rule of systemd's RestrictAddressFamilies, which forbids netlink sockets.

The arguments are the layer, the peer's address and the address to bind. It prints "runs", or the error.
"""

import ctypes
import errno
import platform
import socket
import struct
import sys

from zmqraft import ConfigurationError, KeyValue, Peer, ZmqRaft
from zmqraft.client import ZmqRaftClient

# See linux/filter.h, linux/seccomp.h and linux/prctl.h.
BPF_LOAD, BPF_JEQ, BPF_RET = 0x20, 0x15, 0x06
RET_ERRNO, RET_ALLOW = 0x00050000, 0x7FFF0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2
SYS_SOCKET = {"x86_64": 41, "aarch64": 198}


def forbid_netlink():
    instructions = [
        (BPF_LOAD, 0, 0, 0),  # the number of the system call
        (BPF_JEQ, 0, 2, SYS_SOCKET[platform.machine()]),
        (BPF_LOAD, 0, 0, 16),  # its first argument
        (BPF_JEQ, 1, 0, socket.AF_NETLINK),
        (BPF_RET, 0, 0, RET_ALLOW),
        (BPF_RET, 0, 0, RET_ERRNO | errno.EAFNOSUPPORT),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    prctl = ctypes.CDLL(None).prctl
    if prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program, 0, 0):
        sys.exit("no seccomp")


layer, url, bind = sys.argv[1:]
forbid_netlink()
peer_type, state = (Peer, KeyValue()) if layer == "objects" else (ZmqRaft, None)
try:
    with (
        peer_type("a", {"a": url}, state, data_dir="data", secret="s", insecure=True, bind=bind),
        ZmqRaftClient(url, secret="s") as client,
    ):
        client.request_config()
        print("runs")
except ConfigurationError as error:
    print(error)
