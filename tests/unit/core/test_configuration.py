"""Configurations and their history in the log (Raft paper, §6)."""

from __future__ import annotations

import pytest

from zmqraft.core.configuration import ClusterConfiguration, ConfigurationHistory

ONE = ClusterConfiguration((("1", "tcp://a:1"),))
TWO = ClusterConfiguration((("1", "tcp://a:1"), ("2", "tcp://b:2")))
JOINT = ClusterConfiguration(TWO.peers, ONE.peers)


@pytest.mark.parametrize("configuration", [ONE, TWO, JOINT])
def test_value_round_trip(configuration: ClusterConfiguration) -> None:
    assert ClusterConfiguration.from_value(configuration.to_value()) == configuration


@pytest.mark.parametrize(
    "value",
    [
        None,
        7,
        "peers",
        [],
        ["ab"],
        [["1"]],
        [["1\0", "tcp://a:1"]],
        [["1", 2]],
        [["", "tcp://a:1"]],
        [["1", "tcp://a:1"], ["1", "tcp://b:2"]],
        [["1", "tcp://a:1"], ["2", "tcp://a:1"]],
        {"old": [["1", "tcp://a:1"]]},
        {"old": [["1", "tcp://a:1"]], "new": []},
        {"old": [["1", "tcp://a:1"]], "new": [["1", "tcp://c:3"]]},
        {"old": [["1", "tcp://a:1"]], "new": [["2", "tcp://b:2"]], "more": 1},
    ],
)
def test_rejects_invalid_value(value: object) -> None:
    with pytest.raises(ValueError, match=r"peer|configuration"):
        ClusterConfiguration.from_value(value)


def test_joint_configuration_includes_both_lists() -> None:
    assert JOINT.is_joint
    assert JOINT.urls == {"1": "tcp://a:1", "2": "tcp://b:2"}
    assert JOINT.voters == (frozenset("1"), frozenset("12"))
    assert "2" in JOINT
    assert "3" not in JOINT


def test_truncation_restores_previous_configuration() -> None:
    history = ConfigurationHistory(ONE, 0, [(5, JOINT), (8, TWO)])
    assert (history.current, history.current_index) == (TWO, 8)
    assert history.truncate_after(7)
    assert (history.current, history.current_index) == (JOINT, 5)
    assert not history.truncate_after(5)
    assert history.truncate_after(4)
    assert history.current is ONE
    assert not history.truncate_after(0)


def test_truncates_multiple_configurations() -> None:
    history = ConfigurationHistory(ONE, 0, [(5, JOINT), (8, TWO)])
    assert history.truncate_after(3)
    assert history.current is ONE


def test_committed_configuration_becomes_base() -> None:
    history = ConfigurationHistory(ONE, 0, [(5, JOINT), (8, TWO)])
    history.compact(6)
    assert history.truncate_after(6)
    assert history.current is JOINT
    history.append([(8, TWO)])
    history.compact(8)
    assert history.base == (8, TWO)


def test_rejects_non_increasing_index() -> None:
    history = ConfigurationHistory(ONE, 0, [(5, JOINT)])
    with pytest.raises(ValueError, match="must be above 5"):
        history.append([(5, TWO)])


def test_change_index_is_that_of_joint_configuration() -> None:
    assert ConfigurationHistory(ONE, 0, [(5, JOINT), (8, TWO)]).change_index == 5
