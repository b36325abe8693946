"""A Patroni DCS backend that embeds a zmqraft peer. See examples/patroni/README.md."""

import contextlib
import json
import logging
import math
import threading
import time

from patroni import dcs
from patroni.exceptions import DCSError, PatroniFatalException

from zmqraft import KeyValue, Observer, Peer, ZmqRaftError

log = logging.getLogger(__name__)


class ZmqRaft(dcs.AbstractDCS):
    """Stores Patroni's keys in a `KeyValue`. Their revisions are the versions for compare-and-swap."""

    def __init__(self, config, mpp):
        super().__init__(config, mpp)
        self._ttl, self._retry_timeout = config.get("ttl", 30), config.get("retry_timeout", 10)
        self._renewed_at = -math.inf
        self._kv = KeyValue()
        is_voter = not self._ctl and (self._name in config.get("peers", ()) or "bind" in config)
        if "peers" not in config or (is_voter and "data_dir" not in config):
            raise PatroniFatalException("the zmqraft section needs peers, and data_dir if this node is one of them")
        options = {"keys": config.get("keys"), "secret": config.get("secret"), "wait": False}
        if is_voter:
            options |= {"data_dir": config["data_dir"], "bind": config.get("bind")}
            self._peer = Peer(self._name, config["peers"], self._kv, **options)
        else:
            self._peer = Observer(config["peers"], self._kv, **options)
        self._peer.start()
        if not self._ctl:
            threading.Thread(target=self._wake_on_changes, daemon=True).start()

    @property
    def ttl(self):
        return self._ttl

    def set_ttl(self, ttl):
        self._ttl = ttl

    def set_retry_timeout(self, retry_timeout):
        self._retry_timeout = retry_timeout

    def watch(self, leader_version, timeout):
        is_woken = self.event.wait(timeout)
        self.event.clear()
        return is_woken

    def _wake_on_changes(self):
        seen, get = None, self._kv.get
        with contextlib.suppress(ZmqRaftError):  # the peer has stopped, which the next call reports
            for _ in self._peer.changes(self._kv):
                # The primary must not be woken by its own status updates.
                leader = get(self.leader_path)
                if (state := (leader, get(self.config_path), leader != self._name and get(self.status_path))) != seen:
                    seen = state
                    self.event.set()

    def _call(self, method, *args, **kwargs):
        # One iteration of Patroni's loop makes several calls. On the primary, they share one timeout, so that it has
        # time to demote itself before the leader key expires.
        age = time.monotonic() - self._renewed_at
        remaining = max(self.loop_wait + self._retry_timeout - age, 1) if age < self._ttl else math.inf
        try:
            return method(self._peer.options(timeout=min(self._retry_timeout, remaining)), *args, **kwargs)
        except ZmqRaftError as error:
            raise DCSError(f"zmqraft: {error}") from error

    def _write(self, command, *args, **kwargs):
        """Return the new revision, or False after a conflict or an error."""
        try:
            return self._call(Peer.apply, command, *args, **kwargs) or False
        except DCSError as error:
            log.warning("%s", error)
            return False

    def _load_cluster(self, path, loader):
        self._call(Peer.refresh)
        with self._peer.reading():
            return loader(path)

    def _postgresql_cluster_loader(self, path):
        items = {key.removeprefix(path): self._kv.get_with_revision(key)[::-1] for key in self._kv.items(path)}
        values = {key: value for key, (_, value) in items.items()}
        members = {
            name: dcs.Member.from_node(revision, name, None, value)
            for key, (revision, value) in items.items()
            if (name := key.removeprefix("members/")) != key
        }
        name = values.get("leader")
        return dcs.Cluster(
            values.get("initialize"),
            dcs.ClusterConfig.from_node(*items["config"]) if "config" in items else None,
            name and dcs.Leader(items["leader"][0], None, members.get(name) or dcs.Member(-1, name, None, {})),
            dcs.Status.from_node(values.get("status")),
            [*members.values()],
            dcs.Failover.from_node(*items["failover"]) if "failover" in items else None,
            dcs.SyncState.from_node(*items.get("sync", (None, None))),
            dcs.TimelineHistory.from_node(*items["history"]) if "history" in items else None,
            json.loads(values.get("failsafe", "null")),
        )

    def _mpp_cluster_loader(self, path):
        groups = {key.removeprefix(path).partition("/")[0] for key in self._kv.items(path)}
        return {int(group): self._postgresql_cluster_loader(f"{path}{group}/") for group in groups if group.isdigit()}

    def _put_leader(self, revision):
        # Not ``ttl=``, because a step of the wall clocks would expire the key under a running primary. And not
        # `Peer.lease`, because its renewals would keep the key although Patroni's loop hangs.
        sent_at = time.monotonic()
        lease = self._call(Peer.grant_lease, ttl=self._ttl)
        if not self._call(Peer.apply, self._kv.put, self.leader_path, self._name, lease=lease, revision=revision):
            return False
        self._renewed_at = sent_at
        return True

    def attempt_to_acquire_leader(self):
        return self._put_leader(revision=0)

    def take_leader(self):
        with contextlib.suppress(DCSError):
            return self._put_leader(revision=None)
        return False

    def _update_leader(self, leader):
        name, revision = self._kv.get_with_revision(self.leader_path)
        return self._put_leader(revision if name == self._name else 0)

    def _delete_leader(self, leader):
        name, revision = self._kv.get_with_revision(self.leader_path)
        return name == self._name and self._write(self._kv.delete, self.leader_path, revision=revision)

    def touch_member(self, data):
        with contextlib.suppress(DCSError):
            lease = self._call(Peer.grant_lease, ttl=self._ttl)
            return self._write(self._kv.put, self.member_path, json.dumps(data), lease=lease)
        return False

    def initialize(self, create_new=True, sysid=""):
        return self._write(self._kv.put, self.initialize_path, sysid, revision=0 if create_new else None)

    def cancel_initialization(self):
        return self._write(self._kv.delete, self.initialize_path)

    def delete_cluster(self):
        return self._write(self._kv.delete_prefix, self.client_path(""))

    def set_failover_value(self, value, version=None):
        return self._write(self._kv.put, self.failover_path, value, revision=version)

    def set_config_value(self, value, version=None):
        return self._write(self._kv.put, self.config_path, value, revision=version)

    def set_history_value(self, value):
        return self._write(self._kv.put, self.history_path, value)

    def set_sync_state_value(self, value, version=None):
        return self._write(self._kv.put, self.sync_path, value, revision=version)

    def delete_sync_state(self, version=None):
        return self._write(self._kv.delete, self.sync_path, revision=version)

    def _write_leader_optime(self, last_lsn):
        return self._write(self._kv.put, self.leader_optime_path, last_lsn)

    def _write_status(self, value):
        return self._write(self._kv.put, self.status_path, value)

    def _write_failsafe(self, value):
        return self._write(self._kv.put, self.failsafe_path, value)
