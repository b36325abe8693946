"""``zmqraft init`` and ``zmqraft keys``."""

from __future__ import annotations

import json
import re
import shlex
import stat
from pathlib import Path

import pytest

from support.clusters.local_cluster import SteadyCluster, wait_for
from support.clusters.variants import Words
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_ports, printed, run_command
from support.process import running_peer
from zmqraft.config.loading import load_settings
from zmqraft.protocol.keys import read_authorized_keys
from zmqraft.protocol.url import split_key


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_init_creates_working_encrypted_cluster(tmp_path: Path) -> None:
    """The configuration that `init` writes is complete, for peers and for commands on the same machine."""
    directory = tmp_path / "cluster"
    (port,) = free_ports(1)
    assert run_command("init", directory, f"127.0.0.1:{port}").returncode == 0
    config = directory / "cluster.yaml"
    with running_peer(config, "a"):
        assert printed("log", "append", "-c", config, input=b"word") == b"2\n"
        assert run_command("keys", "new", directory / "keys/reader", "--role", "reader").returncode == 0
        reader = ("-c", config, "--keys", directory / "keys/reader")
        assert printed("log", "read", *reader) == b"word\n"
        assert_fails_in_one_line(run_command("log", "append", *reader, input=b"word"), "has the role reader")
        url = f"127.0.0.1:{port}"
        # After a stall, a short timeout expires before the client has seen the cause.
        for timeout in ("1.5", "15"):
            result = run_command("log", "read", "--url", url, "--timeout", timeout)
            assert_fails_in_one_line(result, f"{timeout} s: the request timed out")
            if b"accepts only encrypted connections" in result.stderr:
                break
        assert_fails_in_one_line(result, "accepts only encrypted connections")
        assert_fails_in_one_line(
            run_command("log", "read", "--url", url, *reader[2:]), "needs the public key of its peer"
        )
        # A peer's host may have only that peer's key.
        (directory / "keys/admin").unlink()
        key = printed("keys", "public", directory / "keys/a").decode().strip()
        assert [line.split() for line in printed("member", "list", "-c", config).decode().splitlines()] == [
            ["id", "url", "role", "key"],
            ["a", f"tcp://{url}", "leader", key],
        ]
    assert [mode(directory / name) for name in ("keys", "data", "data/a")] == [0o700] * 3


def test_spare_joins_and_leaves_by_id(tmp_path: Path) -> None:
    """Scaling needs no edit of the file, and no command asks for one."""
    addresses = [f"web-{number}=127.0.0.1:{port}" for number, port in enumerate(free_ports(3))]
    assert run_command("init", tmp_path, *addresses[:2], "--spare", addresses[2]).returncode == 0
    config = tmp_path / "cluster.yaml"

    def change(action: str) -> list[str]:
        result = run_command("member", action, "web-2", "-c", config, "--json", "--timeout", str(WAIT_TIMEOUT_S))
        assert (result.returncode, b"different" in result.stderr) == (0, False), result.stderr
        assert b"outdated file" not in run_command("doctor", "-c", config, "--json").stdout
        return [peer_id for peer_id, _ in json.loads(result.stdout)["peers"]]

    def is_refused() -> bool:
        return b"no response from web-2" in run_command("member", "add", "web-2", "-c", config, "--timeout", "2").stderr

    with running_peer(config, "web-0"), running_peer(config, "web-1"):
        wait_for(is_refused, "the refusal of a spare that is not running")
        with running_peer(config, "web-2") as spare:
            spare.wait_logged("zmqraft member add -c FILE web-2")
            assert change("add") == ["web-0", "web-1", "web-2"]
            assert change("remove") == ["web-0", "web-1"]


def test_init_writes_pub_and_www(tmp_path: Path) -> None:
    addresses = ("127.0.0.1:8047", "127.0.0.1:8147", "--spare", "[::1]")
    assert_fails_in_one_line(run_command("init", tmp_path, *addresses, "--pub", "8147"), "8147 is listed twice")
    assert_fails_in_one_line(run_command("init", tmp_path, *addresses, "--www", "65500"), "65600")
    assert run_command("init", tmp_path, *addresses, "--pub", "8048", "--www", "8050").returncode == 0
    settings = load_settings(tmp_path / "cluster.yaml", id="b")
    assert [(peer.pub, peer.www) for peer in settings.known_peers] == [
        ("tcp://127.0.0.1:8048", "http://127.0.0.1:8050"),
        ("tcp://127.0.0.1:8148", "http://127.0.0.1:8150"),
        ("tcp://[::1]:8048", "http://[::1]:8050"),
    ]
    assert settings.webmonitor.enable


def test_init_says_how_to_start_a_plain_log(tmp_path: Path) -> None:
    result = run_command("init", tmp_path, "web1=10.0.0.1")
    assert f"For a plain log: zmqraft run -c {tmp_path}/cluster.yaml web1\n" in result.stderr.decode()


def test_only_client_keys_are_authorized(tmp_path: Path) -> None:
    """Peer keys are in the cluster configuration instead."""
    keys = tmp_path / "keys"
    assert run_command("init", tmp_path, "10.0.0.1", "10.0.0.2", "--data-dir", "/srv/raft").returncode == 0
    result = run_command("keys", "new", keys / "worker")
    assert (result.returncode, result.stdout) == (0, b"")
    result = run_command("keys", "new", keys / "c", "--role", "peer")
    public = {
        name: printed("keys", "public", keys / name).decode().strip() for name in ("a", "b", "c", "admin", "worker")
    }
    assert f"HOST:PORT?key={public['c']}" in result.stderr.decode()
    assert len(set(public.values())) == len(public)
    lines = (keys / "authorized_keys").read_text().splitlines()
    assert lines[-2:] == [f"admin {public['admin']} admin", f"writer {public['worker']} worker"]
    settings = load_settings(tmp_path / "cluster.yaml", id="b")
    assert [split_key(peer.url)[1] for peer in settings.peers] == [public["a"], public["b"]]
    assert settings.data.directory == Path("/srv/raft/b")
    assert settings.keys is not None
    assert settings.keys.path == keys / "b"
    assert (mode(keys), mode(keys / "worker"), mode(keys / "authorized_keys")) == (0o700, 0o600, 0o644)
    assert_fails_in_one_line(run_command("keys", "new", keys / "worker"), "already exists")
    assert_fails_in_one_line(run_command("init", tmp_path, "10.0.0.1"), "already exists")


def test_adds_peer_while_member_is_down(tmp_path: Path) -> None:
    """The new quorum needs the spare, whose key may not copy the snapshot before the change is requested."""
    *addresses, spare = (f"{name}=127.0.0.1:{port}" for name, port in zip("abcd", free_ports(4), strict=True))
    assert run_command("init", tmp_path, *addresses, "--spare", spare).returncode == 0
    config = tmp_path / "cluster.yaml"
    options = ("-c", config, "--timeout", str(WAIT_TIMEOUT_S))
    with SteadyCluster() as cluster:
        a, b, c, d = (cluster.add(load_settings(config, id=name), Words()) for name in "abcd")
        wait_for(lambda: all(peer.is_admitted for peer in (a, b, c)), "the bootstrap")
        c.close()
        printed("log", "append", *options, input=b"word")
        for peer in (a, b):
            peer.query(b"word", timeout=WAIT_TIMEOUT_S)
            peer.compact(force=True, timeout=WAIT_TIMEOUT_S)
        result = run_command("member", "add", "d", "--json", *options)
        assert result.returncode == 0, result.stderr
        assert d.is_admitted
    assert [peer_id for peer_id, _ in json.loads(result.stdout)["peers"]] == [*"abcd"]


def test_new_key_after_missing_final_newline(tmp_path: Path) -> None:
    authorized = tmp_path / "authorized_keys"
    authorized.write_text(f"reader {'0' * 64} bob")
    assert run_command("keys", "new", tmp_path / "worker").returncode == 0
    assert [name for _, name in read_authorized_keys(authorized).values()] == ["bob", "worker"]


def test_add_peer_to_encrypted_cluster(tmp_path: Path) -> None:
    """Follows docs/security.md, "Adding a peer". The command resolves the new peer's ID."""
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    assert run_command("init", tmp_path, first).returncode == 0
    config = tmp_path / "cluster.yaml"
    assert run_command("keys", "new", tmp_path / "keys/b", "--role", "peer").returncode == 0
    with running_peer(config, "a"), running_peer(config, "-b", second, "b") as new:
        hint = new.wait_logged("To add it:")
        assert "b is not a member" in hint
        *_, url = shlex.split(hint)
        change = ("member", "add", "-c", config, "--timeout", str(WAIT_TIMEOUT_S))
        wrong = url.replace("?", "/c?")
        assert_fails_in_one_line(run_command(*change, wrong), f"the peer at tcp://{second} is 'b', not 'c'")
        result = run_command(*change, url)
        assert result.returncode == 0, result.stderr.decode()
        assert [line.split()[0] for line in result.stdout.decode().splitlines()] == ["id", "a", "b"]
        # The command prints how the file should list the members.
        _, _, peers = result.stderr.decode().partition("  peers:\n")
        config.write_text(re.sub(r"(?m)(^    - .*\n)+", peers, config.read_text()))
        assert [(peer.id, peer.url) for peer in load_settings(config, id="b").peers][1:] == [("b", url)]
        assert run_command("member", "list", "-c", config).stderr == b""
        assert run_command("member", "remove", "-c", config, "--timeout", str(WAIT_TIMEOUT_S), "b").returncode == 0
        new.stop()
        assert len(printed("status", "-c", config, "--timeout", str(WAIT_TIMEOUT_S)).splitlines()) == 2
        assert printed("log", "append", "-c", config, "--timeout", str(WAIT_TIMEOUT_S), input=b"word")


@pytest.mark.parametrize(
    ("name", "change", "reason"),
    [
        ("a", lambda path: path.chmod(0o644), "other users can read this file; run: chmod go-rwx"),
        ("a", lambda path: path.unlink(), "copy the file here, or create a key"),
        ("a", lambda path: path.write_text("secret abc"), "line 1: a key has 64 hexadecimal digits"),
        ("a", lambda path: path.write_text("hush\n"), "line 1: must begin with reader, writer, admin or secret"),
        ("a", lambda path: path.write_text(""), "must contain one secret key, not 0"),
        ("a", lambda path: path.write_text(f"secret {'1' * 64}"), "correct the url"),
        ("authorized_keys", lambda path: path.chmod(0o666), "other users can change this file; run: chmod go-w"),
        ("authorized_keys", lambda path: path.write_text(f"secret {'0' * 64}"), "contains a secret key"),
        ("authorized_keys", lambda path: path.write_text(f"reader {'0' * 64}\n" * 2), "occurs twice"),
    ],
)
def test_run_rejects_invalid_or_exposed_keys(tmp_path: Path, name: str, change: object, reason: str) -> None:
    assert run_command("init", tmp_path, "127.0.0.1").returncode == 0
    change(tmp_path / "keys" / name)  # type: ignore[operator]
    result = run_command("run", "-c", tmp_path / "cluster.yaml", "a")
    assert_fails_in_one_line(result, reason)
    assert b"hush" not in result.stderr


@pytest.mark.parametrize(
    ("last", "reason"),
    [
        ("127.0.0.1", "tcp://127.0.0.1:8047 is listed twice"),
        ("a=127.0.0.2", "a is listed twice"),
        ("admin=127.0.0.2", "invalid ID 'admin'"),
        ("../c=127.0.0.2", "invalid ID '../c'"),
    ],
)
def test_init_rejects_invalid_peer(tmp_path: Path, last: str, reason: str) -> None:
    """No peer could load the file, and its existence would block a corrected `init`."""
    result = run_command("init", tmp_path / "cluster", "127.0.0.1:8047", "127.0.0.1:8147", last)
    assert_fails_in_one_line(result, reason)
    assert not (tmp_path / "cluster").exists()


@pytest.mark.quick
def test_key_files_may_have_byte_order_mark(tmp_path: Path) -> None:
    key, authorized = tmp_path / "web", tmp_path / "authorized_keys"
    assert run_command("keys", "new", key).returncode == 0
    expected = printed("keys", "public", key), read_authorized_keys(authorized)
    for path in (key, authorized):
        path.write_text(path.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert (printed("keys", "public", key), read_authorized_keys(authorized)) == expected


def test_undecodable_authorized_keys_are_left_alone(tmp_path: Path) -> None:
    authorized = tmp_path / "authorized_keys"
    content = "# Keys\n# of José\n".encode("cp1252")
    authorized.write_bytes(content)
    result = run_command("keys", "new", tmp_path / "web")
    assert_fails_in_one_line(result, str(authorized), "not UTF-8", "line 2")
    assert ([*tmp_path.iterdir()], authorized.read_bytes()) == ([authorized], content)


def test_refuses_name_that_authorized_keys_would_cut(tmp_path: Path) -> None:
    assert_fails_in_one_line(run_command("keys", "new", tmp_path / "web#2"), "'web#2'", "another name")
    assert not [*tmp_path.iterdir()]
