"""Configuration files in four formats, and their single-line error messages."""

from __future__ import annotations

import importlib
from pathlib import Path
from types import ModuleType

import pytest

from zmqraft.config.loading import load_settings, read_config_file
from zmqraft.config.settings import Settings
from zmqraft.errors import ConfigurationError

YAML = """
raft:
  secret: hush
  label: ünï
  peers:
    - {id: a, url: "tcp://127.0.0.1:9001"}
    - {id: b, url: "tcp://127.0.0.1:9002", pub: "tcp://127.0.0.1:9102"}
  data: {path: /data, appendIdToPath: true}
  electionTimeoutMax: 400
"""
JSON = """
{"raft": {
  "secret": "hush", "label": "ünï",
  "peers": [{"id": "a", "url": "tcp://127.0.0.1:9001"},
            {"id": "b", "url": "tcp://127.0.0.1:9002", "pub": "tcp://127.0.0.1:9102"}],
  "data": {"path": "/data", "appendIdToPath": true},
  "electionTimeoutMax": 400
}}
"""
HJSON = """
{
  raft: {
    # quotes may be left out
    secret: hush
    label: ünï
    peers: [
      {id: "a", url: "tcp://127.0.0.1:9001"}
      {id: "b", url: "tcp://127.0.0.1:9002", pub: "tcp://127.0.0.1:9102"}
    ]
    data: {
      path: /data
      appendIdToPath: true
    }
    electionTimeoutMax: 400
  }
}
"""
TOML = """
[raft]
secret = "hush"
label = "ünï"
electionTimeoutMax = 400
data = { path = "/data", appendIdToPath = true }

[[raft.peers]]
id = "a"
url = "tcp://127.0.0.1:9001"

[[raft.peers]]
id = "b"
url = "tcp://127.0.0.1:9002"
pub = "tcp://127.0.0.1:9102"
"""
FORMATS = [("x.yaml", YAML), ("x.YML", YAML), ("x.json", JSON), ("x.hjson", HJSON), ("x.toml", TOML)]


def write_file(directory: Path, name: str, source: str | bytes) -> Path:
    path = directory / name
    path.write_bytes(source if isinstance(source, bytes) else source.encode())
    return path


@pytest.mark.parametrize(("name", "source"), FORMATS)
@pytest.mark.parametrize("byte_order_mark", [b"", b"\xef\xbb\xbf"], ids=["plain", "bom"])
def test_formats_are_equivalent(tmp_path: Path, name: str, source: str, byte_order_mark: bytes) -> None:
    loaded = load_settings(write_file(tmp_path, name, byte_order_mark + source.encode()), id="b")
    assert isinstance(loaded, Settings)
    assert (loaded.id, loaded.secret, loaded.label, loaded.election_timeout_max) == ("b", b"hush", "ünï", 0.4)
    assert loaded.peer_urls == [("a", "tcp://127.0.0.1:9001"), ("b", "tcp://127.0.0.1:9002")]
    assert loaded.broadcast.url == "tcp://127.0.0.1:9102"
    assert loaded.data.log_path == Path("/data/b/log")


def test_custom_namespace(tmp_path: Path) -> None:
    path = write_file(tmp_path, "x.json", JSON.replace('"raft"', '"other"'))
    assert load_settings(path, namespace="other", id="a").id == "a"
    with pytest.raises(ConfigurationError, match="the top-level key 'raft' is missing"):
        load_settings(path, id="a")


def test_overrides_are_applied(tmp_path: Path) -> None:
    path = write_file(tmp_path, "x.yaml", YAML)
    loaded = load_settings(path, id="b", bind="*:1", pub="127.0.0.1:2", www="http://127.0.0.1:3")
    assert (loaded.bind_url, loaded.broadcast.url) == ("tcp://*:1", "tcp://127.0.0.1:2")
    assert loaded.webmonitor.url == "http://127.0.0.1:3"


def test_yaml_merge_keys_may_be_overridden(tmp_path: Path) -> None:
    source = "base: &base {rpcTimeout: 1, label: x}\nraft:\n  <<: *base\n  rpcTimeout: 2\n"
    assert read_config_file(write_file(tmp_path, "x.yaml", source)) == {"rpcTimeout": 2, "label": "x"}


INVALID_FILES: list[tuple[str, str, str | bytes, str]] = [
    ("suffix", "x.ini", "", "the file name must end in .yaml, .yml, .json, .hjson, .toml"),
    ("empty yaml", "x.yaml", "", "the top-level key 'raft' is missing"),
    ("empty json", "x.json", "", "Expecting value"),
    ("broken yaml", "x.yaml", "raft: {a: [}", "line 1, column 12"),
    ("broken json", "x.json", '{"raft": ', "line 1 column 10"),
    ("broken hjson", "x.hjson", "{raft: [", "line 1"),
    ("broken toml", "x.toml", "raft = \n", "line 1, column 8"),
    ("list", "x.json", "[]", "the top-level key 'raft' is missing"),
    ("raft a list", "x.json", '{"raft": []}', "raft: must be a table of settings, not list"),
    ("raft null", "x.yaml", "raft:", "raft: must be a table of settings, not NoneType"),
    ("twice, json", "x.json", '{"raft": {"id": "a", "id": "b"}}', "the key 'id' occurs twice"),
    ("twice, hjson", "x.hjson", "{raft: {id: a\nid: b\n}}", "the key 'id' occurs twice"),
    ("twice, yaml", "x.yaml", "raft: {id: a, id: b}", "the key 'id' occurs twice"),
    ("twice, toml", "x.toml", "[raft]\nid = 'a'\nid = 'b'", "Cannot overwrite a value"),
    ("key a number", "x.yaml", "raft: {1: a}", "a key must be a string, not 1"),
    ("not utf-8", "x.yaml", b"raft: \xff", "not UTF-8 at byte 6"),
    ("tag", "x.yaml", "raft: !!python/object/apply:os.getcwd []", "could not determine a constructor"),
    ("value of another tag", "x.yaml", "raft: !!timestamp x", "a value does not match its tag"),
    ("key of another tag", "x.yaml", "raft: {!!timestamp x : 1}", "a value does not match its tag"),
    ("deep", "x.json", "[" * 100_000, "while decoding a JSON array"),
]


@pytest.mark.parametrize(("name", "source", "line"), [m[1:] for m in INVALID_FILES], ids=[m[0] for m in INVALID_FILES])
def test_invalid_file_error_names_path(tmp_path: Path, name: str, source: str | bytes, line: str) -> None:
    path = write_file(tmp_path, name, source)
    with pytest.raises(ConfigurationError) as caught:
        read_config_file(path)
    assert str(caught.value).startswith(f"{path}: ")
    assert line in str(caught.value)
    assert "\n" not in str(caught.value)


def test_invalid_setting_error_names_path_and_key(tmp_path: Path) -> None:
    path = write_file(tmp_path, "x.yaml", YAML.replace("electionTimeoutMax: 400", "electionTimeoutMax: 100"))
    with pytest.raises(ConfigurationError) as caught:
        load_settings(path, id="a")
    reason = "must be less than electionTimeoutMax (100 ms), not 200 ms"
    assert str(caught.value) == f"{path}: raft.electionTimeoutMin: {reason}"


@pytest.mark.parametrize("name", ["missing.yaml", "."])
def test_unreadable_file_error_names_path(tmp_path: Path, name: str) -> None:
    directory = tmp_path / "directory.yaml"
    directory.mkdir()
    path = directory / name if name != "." else directory
    with pytest.raises(ConfigurationError, match=r"directory\.yaml.*: (No such file|Is a directory)"):
        read_config_file(path)


@pytest.mark.parametrize(("name", "library"), [("x.yaml", "YAML"), ("x.hjson", "HJSON"), ("x.toml", "TOML")])
def test_missing_parser_error_suggests_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, library: str
) -> None:
    def missing(module: str) -> ModuleType:
        raise ModuleNotFoundError(module)

    monkeypatch.setattr(importlib, "import_module", missing)
    with pytest.raises(ConfigurationError, match=rf"{library} parser is not installed.*pip install '\.\[cli\]'"):
        read_config_file(write_file(tmp_path, name, ""))
