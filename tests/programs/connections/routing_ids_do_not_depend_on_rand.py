"""The process of `test_routing_ids_do_not_depend_on_rand`."""

import ctypes
import pathlib
import platform

from support.clusters.local_cluster import cluster_settings
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.server import build_peer


class Echo(StateMachineBase):
    def start(self, peer):
        self.peer = peer

    def apply_entries(self, entries, term):
        pass

    def on_message(self, route, message_type, frames):
        self.peer.send(route, [route[0]])


libc, ids, (settings,) = ctypes.CDLL(None), set(), cluster_settings(pathlib.Path.cwd(), 1)
libc.srand(7)
expected = libc.rand()
for _ in range(2):
    libc.srand(7)
    with build_peer(settings, state_machine=lambda _: Echo()) as peer:
        is_undisturbed = libc.rand() == expected or platform.libc_ver()[0] != "glibc"
        with ZmqRaftPeerClient(peer.url, secret=settings.secret, timeout=60) as client:
            ids.update(client.request_message(b"echo"))
print(len(ids), is_undisturbed)
