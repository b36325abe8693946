"""Each URL has one canonical form. Invalid URLs are rejected with a reason."""

from __future__ import annotations

import pytest

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import is_loopback, parse_bind_url, parse_url, urls_with_keys

LONGEST_NAME = ".".join(["x"] * 127)


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("tcp://127.0.0.1:9000", "tcp://127.0.0.1:9000"),
        ("127.0.0.1", "tcp://127.0.0.1:8047"),
        ("TCP://Node-1.Example:65535", "tcp://node-1.example:65535"),
        ("Raft.Example.:1", "tcp://raft.example.:1"),
        (f"{LONGEST_NAME}.:1", f"tcp://{LONGEST_NAME}.:1"),
        ("raft_1:1", "tcp://raft_1:1"),
        ("localhost:08047", "tcp://localhost:8047"),
        ("[::1]", "tcp://[::1]:8047"),
        ("tcp://[0:0:0:0:0:0:0:1]:9000", "tcp://[::1]:9000"),
    ],
)
def test_normalizes_url(text: str, url: str) -> None:
    assert parse_url(text) == url
    assert parse_url(url) == url
    assert parse_bind_url(text) == url


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "the host is missing"),
        ("tcp://", "the host is missing"),
        ("tcp://:8047", "the host is missing"),
        ("ipc:///tmp/socket", "must begin with tcp://"),
        ("tcp://a://b", "must begin with tcp://"),
        ("tcp://a:b", "the port must be between 1 and 65535, not 'b'"),
        ("tcp://a:", "the port must be between 1 and 65535, not ''"),
        ("tcp://a:0", "the port must be between 1 and 65535, not '0'"),
        ("tcp://a:65536", "the port must be between 1 and 65535, not '65536'"),
        ("tcp://a:+80", "the port must be between 1 and 65535"),
        ("tcp://a:\N{ARABIC-INDIC DIGIT ONE}", "the port must be between 1 and 65535"),
        ("tcp://a:1/path", "the port must be between 1 and 65535"),
        ("tcp://a/path", "is not a valid host name"),
        ("tcp://user@a", "is not a valid host name"),
        ("a b", "is not a valid host name"),
        ("a\n", "is not a valid host name"),
        ("-a", "is not a valid host name"),
        ("a..b", "is not a valid host name"),
        ("a..", "is not a valid host name"),
        ("*.", "is not a valid host name"),
        (f"x{LONGEST_NAME}", "is not a valid host name"),
        ("x" * 64, "is not a valid host name"),
        (".".join(["x" * 63] * 4), "is not a valid host name"),
        ("300.0.0.1", "300"),
        ("1.2.3", "4 octets"),
        ("::1", "in brackets"),
        ("[::1", "write an IPv6 address as"),
        ("[::1]8047", "write an IPv6 address as"),
        ("[::g]:1", "::g"),
    ],
)
def test_rejects_invalid_url(text: str, reason: str) -> None:
    for parse in (parse_url, parse_bind_url):
        with pytest.raises(ConfigurationError) as caught:
            parse(text)
        assert reason in str(caught.value)
        assert repr(text) in str(caught.value)


def test_rejects_non_string() -> None:
    with pytest.raises(ConfigurationError, match="not 8047"):
        parse_url(8047)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("text", "url"),
    [("*", "tcp://*:8047"), ("tcp://0.0.0.0:1", "tcp://0.0.0.0:1"), ("tcp://[0::0]:1", "tcp://[::]:1")],
)
def test_wildcard_is_valid_only_for_bind(text: str, url: str) -> None:
    assert parse_bind_url(text) == url
    with pytest.raises(ConfigurationError, match="is a wildcard"):
        parse_url(text)


def test_configured_urls_with_keys_take_precedence() -> None:
    """During a migration to keys, the cluster still advertises its unencrypted URLs."""
    members = {"a": "tcp://a:1", "b": "tcp://b:1?key=none", "c": "tcp://c:1?key=new", "d": "tcp://d:1"}
    known = {"a": "a:2?key=a", "b": "b:2?key=b", "c": "c:2?key=old"}
    assert urls_with_keys(members.items(), known) == {
        "a": "a:2?key=a",
        "b": "b:2?key=b",
        "c": "tcp://c:1?key=new",
        "d": "tcp://d:1?key=none",
    }
    assert urls_with_keys(members.items(), {"a": "a:1"}) == members


def test_localhost_with_final_dot_is_loopback() -> None:
    assert is_loopback(parse_url("localhost."))
