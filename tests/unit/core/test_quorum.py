"""Majority and joint quorums, compared with brute-force oracles."""

from __future__ import annotations

from random import Random

import pytest

from zmqraft.core.quorum import is_quorum, quorum_value


def oracle(match: dict[str, int], voters: list[frozenset[str]]) -> int:
    index = 0
    while all(sum(match.get(voter, 0) > index for voter in group) * 2 > len(group) for group in voters):
        index += 1
    return index


@pytest.mark.parametrize("seed", range(20))
def test_quorum_value_matches_oracle(seed: int) -> None:
    random = Random(seed)
    for _ in range(200):
        ids = "abcdefg"[: random.randint(1, 7)]
        voters = [frozenset(random.sample(ids, random.randint(1, len(ids)))) for _ in range(random.randint(1, 2))]
        match = {peer: random.randint(0, 6) for peer in ids if random.random() < 0.8}
        assert quorum_value(match, voters) == oracle(match, voters)


@pytest.mark.parametrize("seed", range(5))
def test_is_quorum_matches_oracle(seed: int) -> None:
    random = Random(seed)
    for _ in range(200):
        voters = [frozenset(random.sample("abcdefg", random.randint(1, 7))) for _ in range(random.randint(1, 2))]
        ids = set(random.sample("abcdefg", random.randint(0, 7)))
        assert is_quorum(ids, voters) == all(len(group & ids) > len(group) / 2 for group in voters)
