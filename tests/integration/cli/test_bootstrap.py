"""``zmqraft bootstrap``, and the findings of ``zmqraft doctor`` for peers without data."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import run_command
from zmqraft.config.loading import load_settings
from zmqraft.protocol import new_request_id
from zmqraft.server.builder import build_peer


def advice(cluster: ProcessCluster, problem: str) -> str:
    findings = map(json.loads, run_command("doctor", "--json", "-c", cluster.config).stdout.splitlines())
    return " ".join(f"{each['message']} {each['remedy']}" for each in findings if each["problem"] == problem)


def test_partial_bootstrap_then_loss_of_two_disks(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, 3, has_keys=True) as cluster:
        cluster.start("1", "2")
        cluster.running["1"].wait_logged("waiting for 3")
        assert "Start 3" in (text := advice(cluster, "not admitted"))
        assert "zmqraft bootstrap -c" in text
        result = run_command("bootstrap", "-c", cluster.config, "--timeout", "60")
        assert result.returncode == 0, result
        request_id = new_request_id()
        index = cluster.client().request_update(request_id, b"sold")
        cluster.start("3")
        cluster.wait_applied(index)
        wait_for(lambda: not advice(cluster, "not admitted"), "the admission of 3")

        cluster.stop()
        for peer_id in "12":
            shutil.rmtree(tmp_path / "data" / peer_id)
        cluster.start()
        result = run_command("bootstrap", "-c", cluster.config)
        assert result.returncode == 1
        assert b"with data on 3" in result.stderr
        wait_for(lambda: "zmqraft data recover" in advice(cluster, "quorum without data"), "the remedy")

        cluster.stop("3")
        assert run_command("data", "recover", "-c", cluster.config, "--yes", "3").returncode == 0
        cluster.start("3")
        client = cluster.client()
        wait_for(lambda: len(client.request_config().peers) == 3, "the promotion of 1 and 2")
        cluster.check_logs(client.request_update(None, b"later"), {request_id: index})


def test_doctor_explains_removed_peer_with_rejected_key(tmp_path: Path) -> None:
    """The peer receives no messages, so it cannot learn about the cluster or its own removal."""
    with ProcessCluster(tmp_path, 3, has_keys=True) as cluster:
        cluster.start()
        cluster.wait_applied(cluster.client().request_update(None, b"first"))
        assert run_command("member", "remove", "-c", cluster.config, "3", "--timeout", "60").returncode == 0
        cluster.stop("3")
        shutil.rmtree(tmp_path / "data" / "3")
        cluster.start("3")
        wait_for(lambda: advice(cluster, "not a member"), "the finding")
        assert "It was removed" in advice(cluster, "not a member")
        assert not advice(cluster, "not admitted")


def test_sole_founder_waits_while_a_leader_with_an_unknown_key_calls(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, 3, has_keys=True) as cluster:
        cluster.start()
        cluster.wait_applied(cluster.client().request_update(None, b"first"))
        cluster.stop("1")
        cluster.client().request_update(None, b"second")
        shutil.rmtree(tmp_path / "data" / "1")
        settings = load_settings(cluster.config, id="1")
        with build_peer(replace(settings, peers=settings.peers[:1])) as founder:
            wait_for(lambda: founder.is_admitted or "an unknown key" in str(founder.status()), "the decision")
            assert not founder.is_admitted
