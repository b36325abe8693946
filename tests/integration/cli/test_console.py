"""``zmqraft console``: its commands against a real peer, from a pipe and at a prompt."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import click
import pytest

from support.clusters.local_cluster import SECRET, WITH_SECRET
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_url, printed, run_command, write_config
from zmqraft import Client, KeyValue, Peer
from zmqraft.cli import main
from zmqraft.cli.console import prompted_lines
from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.config.loading import load_for_clients, read_config_file
from zmqraft.testing import LocalCluster


@pytest.fixture(autouse=True)
def _own_environment() -> Any:
    with mock.patch.dict(os.environ):
        yield


def test_piped_commands() -> None:
    with LocalCluster(None, 1, settings=WITH_SECRET) as cluster:
        peer = cluster.leader()
        options = ("--url", peer.url, "--secret", SECRET.decode(), "--timeout", "60")
        result = run_command(
            "console", *options, input=b"log append 'two  words'\n\n# a comment\nstatus --json\nquit\nnever\n"
        )
        index, info = result.stdout.decode().splitlines()
        assert (int(index) > 0, peer.url in info, result.returncode) == (True, True, 0)
        result = run_command("console", *options, input=f"'\nnever\nlog read --from {index}\n".encode())
        assert (result.stdout, result.returncode) == (b"two  words\n", 1)
        assert len(result.stderr.splitlines()) == 2


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Client, Path]]:
    """A client of a peer with a `KeyValue`, and their configuration file."""
    directory = tmp_path_factory.mktemp("store")
    with Peer.local(KeyValue(), directory), Client.local(directory, timeout=WAIT_TIMEOUT_S) as client:
        yield client, directory / "zmqraft.json"


@pytest.mark.quick
@pytest.mark.parametrize(
    ("typed", "value"),
    [
        ("user#42", "user#42"),
        ("#ff0000", "#ff0000"),
        ("'a # b' # it's a comment", "a # b"),
        (r"a\ #", "a #"),
        ("''", ""),
        (r"'C:\new\\x'", r"C:\new\\x"),
        (r'"C:\new \"x\""', r'C:\new "x"'),
        (r"'it'\''s'", "it's"),
        ("""'{"a": 1}'""", '{"a": 1}'),
        ("--ttl='600' ~/$HOME*", "~/$HOME*"),
        ("é\N{NO-BREAK SPACE}x\r", "é\N{NO-BREAK SPACE}x"),
    ],
)
def test_arguments_arrive_unchanged(store: tuple[Client, Path], typed: str, value: str) -> None:
    client, config = store
    printed("console", "-c", config, input=f"#a comment\nkv put key {typed}\n".encode())
    assert client.query(KeyValue.get, "key") == value


@pytest.mark.parametrize(
    "typed", [r"C:\new", r"\\host", "\\", '{"a":1}', "rock'n'roll", "O'Brien", 'name="x"', "'it''s'"]
)
def test_refuses_word_that_would_lose_characters(store: tuple[Client, Path], typed: str) -> None:
    client, config = store
    result = run_command("console", "-c", config, input=f"kv put refused {typed}\n".encode())
    assert_fails_in_one_line(result, typed, "in quotes")
    assert client.query(KeyValue.get, "refused") is None
    advised = result.stderr.decode().rpartition(" write ")[2].strip()
    printed("console", "-c", config, input=f"kv put advised {advised}\n".encode())
    assert client.query(KeyValue.get, "advised") == typed


def test_values_are_separate_lines(store: tuple[Client, Path]) -> None:
    client, config = store
    client.apply(KeyValue.put, "line", "value")
    result = run_command("console", "-c", config, input=b"kv get line\nkv get line\n")
    assert result.stdout == b"value\nvalue\n"


@pytest.mark.parametrize("line", ["kv put unset", "kv put unset -", "log append", "alarm check -"])
def test_command_does_not_read_script_as_data(store: tuple[Client, Path], line: str) -> None:
    client, config = store
    result = run_command("console", "-c", config, input=f"{line}\nquit\n".encode())
    assert_fails_in_one_line(result, "standard input has the console's commands")
    assert client.query(KeyValue.get, "unset") is None


def test_script_is_read_like_other_text_files(store: tuple[Client, Path]) -> None:
    client, config = store
    printed("console", "-c", config, input="kv put script é\r\n".encode("utf-8-sig"))
    result = run_command("console", "-c", config, input="kv put script ü\r\n".encode("utf-16"))
    assert_fails_in_one_line(result, "standard input", "not UTF-8")
    assert client.query(KeyValue.get, "script") == "é"


def test_prompt_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("prompt_toolkit")
    from prompt_toolkit.input import create_pipe_input
    from prompt_toolkit.output import DummyOutput

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with create_pipe_input() as keys:
        keys.send_text("inf\t\ninfo\n\x03\x04")
        lines = prompted_lines(["info"], input=keys, output=DummyOutput())
        assert list(lines)[1:] == ["info"]
    history = tmp_path / "zmqraft" / "console_history"
    assert "+info" in history.read_text()
    assert history.stat().st_mode & 0o777 == 0o600


def test_missing_prompt_toolkit_suggests_extra(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "prompt_toolkit", None)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    assert main(["console"]) == 1
    assert "pip install '.[console]'" in capsys.readouterr().err


def test_interrupt_ends_piped_commands() -> None:
    with mock.patch("zmqraft.cli.status.status.callback", side_effect=KeyboardInterrupt):
        result = run_command("console", "--url", "tcp://127.0.0.1:1", input=b"status\nhelp\n")
    assert (result.returncode, result.stdout) == (130, b"")


@pytest.fixture(scope="module")
def staging(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Client, Path]]:
    """Like `store`, with another secret."""
    directory = tmp_path_factory.mktemp("staging")
    with Peer.local(KeyValue(), directory), Client.local(directory, timeout=WAIT_TIMEOUT_S) as client:
        yield client, directory / "zmqraft.json"


def test_command_reaches_the_cluster_that_it_names(
    store: tuple[Client, Path], staging: tuple[Client, Path], tmp_path: Path
) -> None:
    sections = {}
    for name, (client, config) in {"production": store, "staging": staging}.items():
        client.apply(KeyValue.put, "name", name)
        sections[name] = dict(read_config_file(config), local=False)
    both = tmp_path / "both.json"
    both.write_text(json.dumps(sections))
    _, other = staging
    loaded = load_for_clients(other)
    lines = {
        "": "production",
        f"-c {other}": "staging",
        "--ns staging": "staging",
        "--ns production": "production",
        f"-u {loaded.peers[0].url} --secret={loaded.secret.decode()}": "staging",
        "--timeout 60": "production",
    }
    script = "".join(f"kv get name {options}\n" for options in lines)
    output = printed("console", "-c", both, "--ns", "production", input=script.encode())
    assert output.decode().split() == [*lines.values()]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("status -c FILE", ("tcp://file:1", b"variable", "variable", 10)),
        ("status -c FILE -u option:1", ("tcp://option:1", b"variable", "variable", 10)),
        ("status", ("tcp://console:1", b"console", "console", 7)),
        ("status -u option:1 --keys option", ("tcp://option:1", b"console", "option", 7)),
    ],
)
def test_order_of_connection_options(tmp_path: Path, line: str, expected: tuple[object, ...]) -> None:
    config = write_config(tmp_path, [["a", "file:1"]], secret="file", keys="file")
    os.environ.update(ZMQRAFT_URL="variable:1", ZMQRAFT_SECRET="variable", ZMQRAFT_KEYS="variable")
    os.environ.pop("ZMQRAFT_TIMEOUT", None)
    seen = []

    @click.command()
    @cluster_options
    def probe(cluster: ClusterAddress) -> None:
        seen.append((*cluster.urls, cluster.secret, cluster.keys, cluster.timeout))

    line = line.replace("FILE", str(config))
    options = ("-u", "console:1", "--secret", "console", "--keys", "console", "--timeout", "7")
    with mock.patch("zmqraft.cli.status.status", probe):
        printed("console", *options, input=line.encode())
        printed("status", "-c", config)
        os.environ["ZMQRAFT_CONFIG"] = str(config)
        printed("status")
    in_console, with_option, with_variable = seen
    assert in_console == expected
    assert with_option == ("tcp://file:1", b"variable", "variable", 10)
    assert with_variable == ("tcp://variable:1", b"variable", "variable", 10)


def test_advice_names_the_namespace(store: tuple[Client, Path], tmp_path: Path) -> None:
    section = dict(read_config_file(store[1]), local=False)
    section["peers"] = [*section["peers"], {"id": "unknown", "url": free_url()}]
    both = tmp_path / "both.json"
    both.write_text(json.dumps({"my staging": section}))
    result = run_command("doctor", "-c", both, "--ns", "my staging")
    assert f"-c {both} --ns 'my staging'" in " ".join(result.stdout.decode().split())


def test_advice_about_an_address_names_the_namespace(store: tuple[Client, Path], tmp_path: Path) -> None:
    section = dict(read_config_file(store[1]), local=False)
    (peer,) = section["peers"]
    section["peers"] = [{**peer, "url": free_url()}]
    both = tmp_path / "both.json"
    both.write_text(json.dumps({"staging": section}))
    result = run_command("member", "list", "-c", both, "--ns", "staging", "-u", peer["url"])
    assert f"member update -c {both} --ns staging." in " ".join(result.stderr.decode().split())
