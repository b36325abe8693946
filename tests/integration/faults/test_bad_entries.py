"""An entry that the state machine cannot apply does not stop a cluster permanently."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

from support import totals
from support.command import WAIT_TIMEOUT_S, run_command
from support.local_cluster import wait_for
from support.process_cluster import ProcessCluster

BAD = b"not a number"


class TotalsCluster(ProcessCluster):
    """Peers whose state machine fails on everything that is not a number."""

    command = (sys.executable, totals.__file__)

    def wait_for_majority_failure(self) -> list[str]:
        """Wait until two peers have exited, and stop the third. Return their logs."""
        peers = list(self.running.values())
        self.running.clear()
        wait_for(lambda: sum(peer.poll() is not None for peer in peers) >= 2, "a majority to exit")
        for peer in peers:
            peer.stop()
        return ["\n".join(peer.log) for peer in peers]

    def has_bad_entry(self, peer_id: str) -> bool:
        """Return whether the log of a stopped peer contains the bad entry."""
        return any(entry.data == BAD for entry in self.entries(peer_id))

    def states(self) -> list[list[int]]:
        """Return the total of each peer, with the index of the last entry in it."""
        states = []
        for peer_id in self.ids:
            with self.peer_client(peer_id) as client:
                states.append(json.loads(client.request_message(totals.MESSAGE, timeout=WAIT_TIMEOUT_S)[0]))
        return states


def test_skip_recovers_from_poison_entry(tmp_path: Path) -> None:
    with TotalsCluster(tmp_path, 3) as cluster:
        cluster.start()
        client = cluster.client()
        updates = [client.submit_update(b"%d" % number) for number in range(1, 101)]
        cluster.wait_applied(max(update.result(WAIT_TIMEOUT_S) for update in updates))
        bad = client.submit_update(BAD)
        cluster.wait_for_majority_failure()
        named: set[str] = set()
        # After a few starts, every peer has the entry, and one of them has named it in its log.
        while not named or not all(cluster.has_bad_entry(peer_id) for peer_id in cluster.ids):
            cluster.begin()
            for log in cluster.wait_for_majority_failure():
                assert log.count("stopped: ") <= 1
                named |= set(re.findall(r"zmqraft data skip \S+ (\d+)", log))
        (index,) = named
        advice = run_command("doctor", "-c", cluster.config)
        assert advice.returncode == 3
        directories = [tmp_path / "data" / peer_id for peer_id in cluster.ids]
        assert any(f"zmqraft data skip {each} {index}\n" in advice.stdout.decode() for each in directories), advice
        for peer_id in cluster.ids:
            result = run_command("data", "skip", tmp_path / "data" / peer_id, index)
            assert result.returncode == 0, result
            assert f"entry {index} (type STATE, request id ".encode() in result.stderr
        cluster.start()
        assert bad.result(WAIT_TIMEOUT_S) == int(index)
        last = client.request_update(None, b"1000")
        cluster.wait_applied(last)
        assert cluster.states() == [[sum(range(101)) + 1000, last]] * 3
        cluster.stop()
