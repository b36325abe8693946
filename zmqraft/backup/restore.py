"""Turns a backup into the data from which a new cluster starts."""

from __future__ import annotations

import itertools
import secrets

from zmqraft.backup.file import Backup
from zmqraft.backup.replay import replay, state_before
from zmqraft.errors import ConfigurationError, ZmqRaftError
from zmqraft.replicated.agent.restore import RESTORED
from zmqraft.replicated.leader.sessions import SESSIONS
from zmqraft.replicated.manifests import MEMBERS
from zmqraft.replicated.store.records import SNAPSHOT_MAGIC
from zmqraft.server.offline.restore import RestoredData

#: The size in bytes of `Store.origin`, the random id that tells apart clusters that were created separately.
_ORIGIN_SIZE = 8


def check_new_secret(backup: Backup, secret: bytes) -> None:
    """Raise ConfigurationError if members of the old cluster could join the restored one.

    A new cluster id normally keeps them out. But zmq-raft peers know no ids, and the members of a cluster that zmq-raft
    has founded accept any. The only thing that all of them check is the secret.
    """  # noqa: DOC501
    if backup.has_secret(secret):
        raise ConfigurationError(
            f"{backup.name} is from a cluster that zmq-raft has founded, or in which it may have run (on a member that "
            "had not responded, too), so only a new secret keeps out its old members. Set one in the configuration, "
            "also for the clients, and retry"
        )


def restored_data(backup: Backup, before: int | None) -> tuple[RestoredData, str]:
    """Validate a backup. Return its data before a revision or an index, and a description of that data."""
    return _load_objects(backup, before) if backup.has_objects else _load_log(backup, before)


def _load_objects(backup: Backup, revision: int | None) -> tuple[RestoredData, str]:
    """Return the state before a revision, and its description."""
    store = state_before(replay(backup), revision)
    # The client sessions and the members' records belong to the old cluster.
    spaces = {name: space for name, space in store.spaces.items() if name not in (SESSIONS, MEMBERS)}
    # With a new origin, positions in the old log are no longer valid. The store keeps its old term, which is far
    # below the new term, so the first leader skips the revisions that the old cluster may have used. See
    # `zmqraft.replicated.store.gaps`.
    store = store._replace(spaces=spaces, origin=secrets.token_bytes(_ORIGIN_SIZE), entry_id=RESTORED, fragments=())
    return RestoredData(store.term, itertools.chain([SNAPSHOT_MAGIC], store.parts())), f"revision {store.revision}"


def _load_log(backup: Backup, before: int | None) -> tuple[RestoredData, str]:
    """Validate all entries. Return the log before an index, and its description."""
    snapshot = backup.snapshot
    last_index = snapshot.index
    last_term = snapshot.term
    for batch in backup.batches():
        last_index = batch.last_index
        last_term = batch.term(len(batch) - 1)
    if before is not None:
        if before <= snapshot.index:
            raise ZmqRaftError(
                f"entry {before} is too old: the snapshot includes all entries up to {snapshot.index}; "
                "use an older backup"
            )
        if before > last_index:
            raise ZmqRaftError(f"entry {before} is too new: the backup ends with {last_index}")
        last_index = before - 1
    kept = (batch.slice(batch.first_index, last_index) for batch in backup.batches() if batch.first_index <= last_index)
    return RestoredData(last_term, backup.chunks(), snapshot, kept), f"the entries up to {last_index}"
