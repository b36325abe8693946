"""``zmqraft locks``."""

from __future__ import annotations

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.clusters.local_cluster import wait_for
from support.command import assert_fails_in_one_line, free_url, printed, run_command
from zmqraft import LeaseLostError, Peer


def test_lists_and_breaks_lock(tmp_path: Path) -> None:
    url = free_url()
    cluster = ("-u", url, "-k", "s")

    def wait() -> None:
        with peer.lock("job", ttl=600, label="second"):
            pass

    with ThreadPoolExecutor() as pool, Peer("a", {"a": url}, [], data_dir=tmp_path, secret="s") as peer:
        with contextlib.suppress(LeaseLostError), peer.lock("job", ttl=600, label="first") as lock:
            waiter = pool.submit(wait)
            wait_for(lambda: peer.locks()["job"].waiters, "the waiter")
            rows = [json.loads(line) for line in printed("locks", "list", *cluster, "--json", "job").splitlines()]
            assert [(row["state"], row["label"]) for row in rows] == [("held", "first"), ("waiting", "second")]
            assert rows[0]["token"] == lock.token
            assert printed("locks", "list", *cluster, "job").split()[7:10] == [b"job", b"held", b"%d" % lock.token]
            assert b"broke the lock" in printed("locks", "break", *cluster, "job")
            assert peer.locks()["job"].holder.is_broken
        waiter.result()
        wait_for(lambda: not peer.locks("job"), "the release")
        assert_fails_in_one_line(run_command("locks", "break", *cluster, "job"), "not held")
        with contextlib.suppress(LeaseLostError), peer.lock("job", ttl=600):
            assert b"may still be running" in printed("locks", "break", *cluster, "--force", "job")
            assert not peer.locks()
