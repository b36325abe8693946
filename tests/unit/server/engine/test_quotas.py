"""The pending requests of each client count toward its limits until they are released."""

from __future__ import annotations

import math

import pytest

from zmqraft.server.engine.clients.quotas import ClientQuotas


@pytest.mark.parametrize("limits", [(2, math.inf), (9, 20)], ids=["count", "size"])
def test_request_counts_until_its_number_is_released(limits: tuple[int, float]) -> None:
    quotas = ClientQuotas()
    quotas.add(1, b"other", 10)
    quotas.add(2, b"client", 10)
    quotas.add(3, b"client", 10)
    assert quotas.has_capacity(b"other", *limits)
    quotas.release(1)
    assert not quotas.has_capacity(b"client", *limits)
    quotas.release(2)
    assert quotas.has_capacity(b"client", *limits)
