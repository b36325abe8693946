"""Settings: names, defaults, precedence of sources, and single-line error messages."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path
from typing import Any

import pytest

from zmqraft import constants
from zmqraft.config.settings import BroadcastSettings, DataSettings, PeerAddress, Settings
from zmqraft.errors import ConfigurationError

PEERS: list[Any] = [
    {"id": "a", "url": "tcp://127.0.0.1:9001", "pub": "tcp://127.0.0.1:9101", "www": "https://a.example:9201/"},
    {"id": "b", "url": "tcp://127.0.0.1:9002"},
    {"id": "c", "url": "tcp://127.0.0.1:9003"},
]
MINIMUM: dict[str, Any] = {"id": "b", "peers": PEERS, "data": {"path": "/data"}}


def settings(**changes: Any) -> Settings:
    return Settings.from_mapping({**MINIMUM, **changes})


def test_defaults_match_specification() -> None:
    result = settings()
    assert (result.id, result.secret, result.label) == ("b", b"", None)
    assert result.peer_urls == [(peer["id"], peer["url"]) for peer in PEERS]
    assert (result.url, result.bind_url, result.router_bind) == ("tcp://127.0.0.1:9002", "tcp://127.0.0.1:9002", None)
    assert result.data.raft_path == Path("/data/raft.pers")
    assert result.data.log_path == Path("/data/log")
    assert result.data.snapshot_path == Path("/data/snap")
    assert result.data.state_path == Path("/data/state.pers")
    assert result.data.compact_install_path == Path("/data/compact/snap.new")
    assert (result.data.append_id_to_path, result.data.compact.watch) == (False, False)
    compact = result.data.compact
    assert (compact.after_bytes, compact.after_entries) == (64 << 20, None)
    assert (result.old_files_max, result.old_snapshots_max) == (0, 0)
    assert result.broadcast == BroadcastSettings(None, None, 0.5)
    assert result.broadcast.bind_url is None
    assert (result.webmonitor.enable, result.webmonitor.url) == (False, "http://localhost:8050")
    assert (result.election_timeout_min, result.election_timeout_max) == (0.2, 0.3)
    assert (result.rpc_timeout, result.append_entries_heartbeat_interval) == (0.05, 0.07)
    assert (result.append_entries_rpc_timeout_min, result.append_entries_rpc_timeout_max) == (0.07, 0.14)
    assert (result.max_log_entry_data_size, result.peer_msg_data_size) == (10485760, 65536)
    assert (result.request_id_ttl, result.request_id_ttl_accept_margin) == (8 * 3600, 15 * 60)
    assert result.request_id_cache_max == 1_000_000
    assert (result.request_entries_high_watermak, result.request_entries_ttl) == (8000, 5)
    assert (result.request_entries_pipelines, result.request_entries_snapshot_pipelines) == (5, 2)
    assert result.request_entries_entry_size_limit_pipeline == 65536
    assert result.index_file_capacity == 65536
    assert result.prevent_spiral_elections is True


def test_spare_has_address_but_is_no_initial_member() -> None:
    result = settings(id="d", spares=[["d", "127.0.0.1:9004"]])
    assert (result.url, result.peer_urls) == ("tcp://127.0.0.1:9004", settings().peer_urls)
    with pytest.raises(ConfigurationError, match=r"spares\[0\].id: another peer already has the id 'a'"):
        settings(spares=[["a", "127.0.0.1:9004"]])


def test_reads_camel_case_names() -> None:
    values: dict[str, Any] = {
        "label": "the one",
        "electionTimeoutMin": 1000,
        "electionTimeoutMax": 2000,
        "rpcTimeout": 51,
        "appendEntriesHeartbeatInterval": 71,
        "appendEntriesRpcTimeoutMin": 72,
        "appendEntriesRpcTimeoutMax": 73,
        "maxLogEntryDataSize": 1,
        "peerMsgDataSize": 2,
        "requestIdTtl": None,
        "requestIdTtlAcceptMargin": 3,
        "requestIdCacheMax": 4,
        "requestEntriesHighWatermak": 5,
        "requestEntriesTtl": 6,
        "requestEntriesPipelines": 7,
        "requestEntriesSnapshotPipelines": 8,
        "requestEntriesEntrySizeLimitPipeline": 9,
        "indexFileCapacity": 1024,
        "preventSpiralElections": False,
    }
    result = settings(secret="sésame", **values)
    assert result.secret == "sésame".encode()
    snake = {"".join("_" + c.lower() if c.isupper() else c for c in name): value for name, value in values.items()}
    assert {name: result.file_value(name) for name in snake} == snake
    assert (result.election_timeout_min, result.rpc_timeout, result.request_entries_pipelines) == (1, 0.051, 7)


def test_reads_nested_tables() -> None:
    result = settings(
        data={
            "path": "/data",
            "appendIdToPath": True,
            "log": "entries",
            "snapshot": "/elsewhere/snap",
            "compact": {
                "install": "new",
                "watch": True,
                "state": {"path": "kv.py", "options": {"size": 1}},
                "afterEntries": 9,
            },
        },
        router={"bind": "*:9002"},
        broadcast={"url": "node-b:9102", "bind": "*:9102", "broadcastHeartbeatInterval": 100},
        webmonitor={"enable": True, "port": 80, "bind": {"port": 8080, "proto": "https", "cert": "c", "key": "k"}},
    )
    assert result.data.log_path == Path("/data/b/entries")
    assert result.data.snapshot_path == Path("/elsewhere/snap")
    assert result.data.compact_install_path == Path("/data/b/new")
    assert (result.data.compact.watch, result.data.compact.state.path) == (True, "kv.py")
    assert result.data.compact.state.options == {"size": 1}
    assert result.data.compact.after_entries == 9
    assert (result.url, result.bind_url) == ("tcp://127.0.0.1:9002", "tcp://*:9002")
    assert result.broadcast == BroadcastSettings("tcp://node-b:9102", "tcp://*:9102", 0.1)
    assert result.broadcast.bind_url == "tcp://*:9102"
    assert (result.webmonitor.enable, result.webmonitor.url) == (True, "http://localhost:80")
    assert (result.webmonitor.bind.port, result.webmonitor.bind.proto, result.webmonitor.bind.key) == (
        8080,
        "https",
        str(Path.cwd() / "k"),
    )


def test_peers_may_be_tables_pairs_or_urls() -> None:
    peers = [{"id": "a", "url": "10.0.0.1"}, ["b", "tcp://10.0.0.2:1"], "10.0.0.3"]
    result = settings(peers=peers, id="tcp://10.0.0.3:8047")
    assert result.peer_urls == [
        ("a", "tcp://10.0.0.1:8047"),
        ("b", "tcp://10.0.0.2:1"),
        ("tcp://10.0.0.3:8047", "tcp://10.0.0.3:8047"),
    ]
    assert result.url == "tcp://10.0.0.3:8047"


def test_own_pub_and_www_override_shared_tables() -> None:
    tables = {
        "broadcast": {"url": "tcp://127.0.0.1:7000", "bind": "*:7000"},
        "webmonitor": {"port": 7001, "bind": {"port": 7002}},
    }
    own = settings(id="a", **tables)
    assert own.broadcast == BroadcastSettings("tcp://127.0.0.1:9101", "tcp://*:7000")
    assert (own.webmonitor.enable, own.webmonitor.url) == (True, "https://a.example:9201")
    assert own.webmonitor.bind.port == 7002
    other = settings(id="b", **tables)
    assert other.broadcast.url == "tcp://127.0.0.1:7000"
    assert (other.webmonitor.enable, other.webmonitor.url) == (False, "http://localhost:7001")


def test_overrides_take_precedence() -> None:
    mapping = {**MINIMUM, "router": {"bind": "*:1"}}
    result = Settings.from_mapping(mapping, id="a", bind="127.0.0.1:2", pub="127.0.0.1:3", www="http://127.0.0.1")
    assert (result.id, result.bind_url, result.url) == ("a", "tcp://127.0.0.1:2", "tcp://127.0.0.1:9001")
    assert result.broadcast.url == "tcp://127.0.0.1:3"
    assert result.webmonitor.url == "http://127.0.0.1:8050"


def test_pub_address_enables_broadcast() -> None:
    address = PeerAddress("a", "localhost:1", pub="localhost:2")
    result = Settings(id="a", peers=(address,), data=DataSettings("/data"))
    assert result.broadcast.url == "tcp://localhost:2"


def test_joining_peer_uses_bind_url() -> None:
    result = settings(id="d", router={"bind": "127.0.0.1:9004"})
    assert result.own_address is None
    assert (result.url, result.bind_url) == ("tcp://127.0.0.1:9004", "tcp://127.0.0.1:9004")


def test_replace_revalidates() -> None:
    result = dataclasses.replace(settings(), data=DataSettings(Path("/data"), append_id_to_path=True))
    assert dataclasses.replace(result, id="c").data.log_path == Path("/data/c/log")
    with pytest.raises(
        ConfigurationError, match=r"electionTimeoutMin: must be less than electionTimeoutMax \(300 ms\), not 300 ms"
    ):
        dataclasses.replace(result, election_timeout_min=0.3)


@pytest.mark.parametrize("value", [0, -1, True, "1", None, math.nan, math.inf])
def test_duration_in_python_is_reported_in_seconds(value: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"^rpc_timeout: must be .* seconds, not "):
        dataclasses.replace(settings(), rpc_timeout=value)


def test_rounds_index_file_capacity_up() -> None:
    assert settings(indexFileCapacity=1).index_file_capacity == 1
    assert settings(indexFileCapacity=1000).index_file_capacity == 1024


def test_repr_hides_secret() -> None:
    assert "hush" not in repr(settings(secret="hush"))


INVALID_SETTINGS: list[tuple[str, dict[str, Any], str]] = [
    ("unknown", {"electionTimeotMin": 1}, "electionTimeotMin: unknown setting; did you mean electionTimeoutMin?"),
    ("snake case", {"rpc_timeout": 1}, "rpc_timeout: unknown setting; did you mean rpcTimeout?"),
    ("unknown, nested", {"data": {"path": "x", "lgo": "x"}}, "data.lgo: unknown setting; did you mean log?"),
    ("unknown, deep", {"data": {"path": "x", "compact": {"state": {"pth": "x"}}}}, "data.compact.state.pth: unknown"),
    ("no suggestion", {"zzz": 1}, "zzz: unknown setting; the valid settings are appendEntriesHeartbeatInterval,"),
    ("Python only", {"routerBind": "x"}, "routerBind: unknown setting"),
    ("internal", {"data": {"path": "x", "peerId": "x"}}, "data.peerId: unknown setting"),
    ("no id", {"id": ...}, "id: is missing"),
    ("empty id", {"id": ""}, "id: must not be empty"),
    ("id of digits", {"id": 1}, "id: must be a string, not 1 (int); put it in quotes"),
    (
        "id not listed",
        {"id": "d"},
        "id: 'd' is not in the list of peers (a, b, c); to join as a new peer, set bind (router.bind in a file)",
    ),
    ("secret of digits", {"secret": 123}, "secret: must be a string, not 123 (int)"),
    ("secret null", {"secret": None}, "secret: must be a string, not None"),
    ("label", {"label": ["x"]}, "label: must be a string, not ['x'] (list)"),
    ("no peers", {"peers": ...}, "peers: is missing"),
    ("peers empty", {"peers": []}, "peers: must list at least one peer"),
    ("peers as table", {"peers": {"a": "b"}}, "peers: must be a list of peers"),
    ("peers as string", {"peers": "tcp://a:1"}, "peers: must be a list of peers"),
    ("peer as number", {"peers": [1]}, "peers[0]: must be {id, url}, [id, url] or a url, not 1"),
    ("peer a triple", {"peers": [["a", "b", "c"]]}, "peers[0]: must be {id, url}"),
    ("peer without id", {"peers": [{"url": "b:1"}]}, "peers[0].id: is missing"),
    ("peer without url", {"peers": [{"id": "b"}]}, "peers[0].url: is missing"),
    ("unknown peer field", {"peers": [{"id": "b", "url": "b:1", "web": "x"}]}, "peers[0].web: unknown setting"),
    ("peer's id empty", {"peers": [{"id": "", "url": "b:1"}]}, "peers[0].id: must not be empty"),
    ("peer's id as number", {"peers": [*PEERS, {"id": 4, "url": "b:1"}]}, "peers[3].id: must be a string, not 4 (int)"),
    ("id twice", {"peers": [*PEERS, {"id": "a", "url": "b:1"}]}, "peers[3].id: another peer already has the id 'a'"),
    (
        "url twice",
        {"peers": [*PEERS, {"id": "d", "url": "127.0.0.1:9002"}]},
        "peers[3].url: 'tcp://127.0.0.1:9002' is already used by peers[1].url",
    ),
    (
        "pub as another's url",
        {"peers": [*PEERS, {"id": "d", "url": "b:1", "pub": "127.0.0.1:9001"}]},
        "peers[3].pub: 'tcp://127.0.0.1:9001' is already used by peers[0].url",
    ),
    (
        "pub as url",
        {"peers": [{"id": "b", "url": "b:1", "pub": "b:1"}]},
        "peers[0].pub: 'tcp://b:1' is already used by peers[0].url",
    ),
    ("placeholder", {"peers": [{"id": "b", "url": "tcp://0.0.0.0:1"}]}, "peers[0].url: invalid url"),
    ("placeholder *", {"peers": [["b", "*:1"]]}, "peers[0]: url: invalid url '*:1'"),
    ("port", {"peers": [{"id": "b", "url": "tcp://b:70000"}]}, "the port must be between 1 and 65535, not '70000'"),
    ("scheme", {"peers": [{"id": "b", "url": "http://b:1"}]}, "must begin with tcp://"),
    ("www", {"peers": [{"id": "b", "url": "b:1", "www": "b:1"}]}, "peers[0].www: invalid url"),
    ("www with path", {"peers": [{"id": "b", "url": "b:1", "www": "http://b/x"}]}, "peers[0].www: invalid url"),
    ("no data", {"data": ...}, "data: is missing"),
    ("data as string", {"data": "/data"}, "data: must be a table of settings, not '/data' (str)"),
    ("no path", {"data": {}}, "data.path: is missing"),
    ("path as number", {"data": {"path": 1}}, "data.path: must be a string"),
    ("path with zero", {"data": {"path": "a\0b"}}, "data.path: must not contain a null character"),
    (
        "append as string",
        {"data": {"path": "x", "appendIdToPath": "yes"}},
        "data.appendIdToPath: must be true or false",
    ),
    ("one path twice", {"data": {"path": "x", "log": "snap"}}, "data.snapshot: 'snap' is the same path as data.log"),
    ("compact as list", {"data": {"path": "x", "compact": []}}, "data.compact: must be a table"),
    ("compact null", {"data": {"path": "x", "compact": None}}, "data.compact: must be a table"),
    (
        "options as list",
        {"data": {"path": "x", "compact": {"state": {"options": []}}}},
        "data.compact.state.options: must",
    ),
    (
        "no entries",
        {"data": {"path": "x", "compact": {"afterEntries": 0}}},
        "data.compact.afterEntries: must be between 1 and",
    ),
    (
        "install over the snapshot",
        {"data": {"path": "x", "compact": {"install": "snap"}}},
        "data.compact.install: 'snap' is the same path as data.snapshot",
    ),
    ("keep", {"data": {"path": "x", "compact": {"keepFiles": -1}}}, "data.compact.keepFiles: must be between 0 and"),
    (
        "compaction without ttl",
        {"data": {"path": "x", "compact": {"afterEntries": 9}}, "requestIdTtl": None},
        "data.compact.afterEntries: needs requestIdTtl",
    ),
    ("watch", {"data": {"path": "x", "compact": {"watch": 1}}}, "data.compact.watch: must be true or false"),
    ("router", {"router": "tcp://*:1"}, "router: must be a table"),
    ("router bind", {"router": {"bind": "nowhere:x"}}, "router.bind: invalid url 'nowhere:x'"),
    ("broadcast url", {"broadcast": {"url": "*:1"}}, "broadcast.url: invalid url"),
    ("broadcast bind", {"broadcast": {"bind": 1}}, "broadcast.bind: must be a string"),
    (
        "broadcast itself",
        {"broadcast": {"url": "127.0.0.1:9002"}},
        "broadcast.url: 'tcp://127.0.0.1:9002' is already used by the peer's ROUTER socket",
    ),
    (
        "broadcast of other",
        {"broadcast": {"url": "127.0.0.1:9101"}},
        "broadcast.url: 'tcp://127.0.0.1:9101' is already used by peer 'a'",
    ),
    (
        "heartbeat",
        {"broadcast": {"broadcastHeartbeatInterval": 0}},
        "broadcast.broadcastHeartbeatInterval: must be between 1 and",
    ),
    ("web port", {"webmonitor": {"port": 0}}, "webmonitor.port: must be between 1 and 65535, not 0"),
    ("web proto", {"webmonitor": {"proto": "ftp"}}, "webmonitor.proto: must be one of http, https, not 'ftp'"),
    ("web bind", {"webmonitor": {"bind": {"port": "80"}}}, "webmonitor.bind.port: must be an integer, not '80' (str)"),
    ("duration as string", {"rpcTimeout": "50ms"}, "rpcTimeout: must be an integer, not '50ms' (str)"),
    ("duration a float", {"rpcTimeout": 1.5}, "rpcTimeout: must be an integer, not 1.5 (float)"),
    ("duration a bool", {"rpcTimeout": True}, "rpcTimeout: must be an integer, not True (bool)"),
    ("duration zero", {"rpcTimeout": 0}, "rpcTimeout: must be between 1 and 2147483647 ms, not 0 (int)"),
    ("duration negative", {"requestEntriesTtl": -1}, "requestEntriesTtl: must be between 1 and"),
    ("duration huge", {"electionTimeoutMax": 2**31}, "electionTimeoutMax: must be between 1 and 2147483647"),
    (
        "elections",
        {"electionTimeoutMin": 300},
        "electionTimeoutMin: must be less than electionTimeoutMax (300 ms), not 300 ms",
    ),
    (
        "append times",
        {"appendEntriesRpcTimeoutMax": 69},
        "appendEntriesRpcTimeoutMin: must be at most appendEntriesRpcTimeoutMax (69 ms), not 70 ms",
    ),
    (
        "heartbeats",
        {"appendEntriesHeartbeatInterval": 200},
        "appendEntriesHeartbeatInterval: must be less than electionTimeoutMin (200 ms), not 200 ms",
    ),
    ("ttl", {"requestIdTtl": 0}, "requestIdTtl: must be between 1 and"),
    ("margin", {"requestIdTtlAcceptMargin": -1}, "requestIdTtlAcceptMargin: must be between 0 and"),
    (
        "margin above ttl",
        {"requestIdTtl": 900000},
        "requestIdTtlAcceptMargin: must be less than requestIdTtl (900000 ms), not 900000 ms",
    ),
    ("cache", {"requestIdCacheMax": 0}, "requestIdCacheMax: must be between 1 and"),
    ("entry size", {"maxLogEntryDataSize": 2**30}, "maxLogEntryDataSize: must be between 1 and"),
    ("message size", {"peerMsgDataSize": 0}, "peerMsgDataSize: must be between 1 and"),
    ("pipelines", {"requestEntriesPipelines": 0}, "requestEntriesPipelines: must be between 1 and"),
    ("capacity", {"indexFileCapacity": 2**24}, "indexFileCapacity: must be between 1 and 8388608"),
    ("spiral", {"preventSpiralElections": "no"}, "preventSpiralElections: must be true or false, not 'no' (str)"),
]


@pytest.mark.parametrize(("changes", "line"), [m[1:] for m in INVALID_SETTINGS], ids=[m[0] for m in INVALID_SETTINGS])
def test_invalid_setting_error_is_one_line(changes: dict[str, Any], line: str) -> None:
    mapping = {name: value for name, value in {**MINIMUM, **changes}.items() if value is not ...}
    with pytest.raises(ConfigurationError) as caught:
        Settings.from_mapping(mapping)
    assert line in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("peer_id", ["..", "a/b", "tcp://h:1"])
def test_rejects_id_unusable_as_directory_name(peer_id: str) -> None:
    with pytest.raises(ConfigurationError, match=r"data\.appendIdToPath: the id"):
        settings(peers=[[peer_id, "h:1"]], id=peer_id, data={"path": "x", "appendIdToPath": True})


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"secret": "text"}, "secret: must be bytes"),
        ({"peers": (("a", "b"),)}, "peers[0]: must be a PeerAddress"),
        ({"data": "/data"}, "data: must be DataSettings, not str"),
        ({"broadcast": None}, "broadcast: must be BroadcastSettings"),
    ],
)
def test_validates_constructor_arguments(changes: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        dataclasses.replace(settings(), **changes)
    assert line in str(caught.value)


def test_accepts_protocol_limits() -> None:
    largest = constants.INDEX_FILE_DATA_SIZE_MAX - constants.ENTRY_HEADER_SIZE
    assert settings(maxLogEntryDataSize=largest).max_log_entry_data_size == largest
    assert settings(indexFileCapacity=2**23).index_file_capacity == 2**23


def test_accepts_zmq_raft_default_file() -> None:
    """zmq-raft's default file has a null protocol for the web monitor, and a console section."""
    result = settings(
        router={"bind": "tcp://*:8047"},
        broadcast={"url": "tcp://127.0.0.1:8048", "bind": "tcp://*:8048"},
        webmonitor={"proto": None, "bind": {"host": "::", "port": None, "proto": "https"}},
        requestIdCacheMax=None,
        console={"client": {"heartbeat": 5000}, "subscriber": {"broadcastTimeout": 1000}},
    )
    assert result.webmonitor.url == "https://localhost:8050"
