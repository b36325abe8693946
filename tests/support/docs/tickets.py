"""Load for the service in examples/tickets, and a check that it has kept everything that it acknowledged."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S

EXAMPLE = Path(__file__).parents[3] / "examples" / "tickets"
#: The host and port of an HTTP server.
Address = tuple[str, int]
#: Seconds after which a buyer retries, because a crashed host never responds.
_RETRY_AFTER_S = 2.0


def price_of(ticket: dict[str, Any]) -> Decimal:
    return Decimal(ticket["price"]) if "price" in ticket else Decimal(ticket["cents"]) / 100


def request(address: Address, method: str, path: str, key: str, timeout: float) -> tuple[int, Any]:
    """Return the status and the body of the response. The status is 503 if there is none."""
    with contextlib.closing(HTTPConnection(*address, timeout=timeout)) as connection:
        try:
            connection.request(method, path, headers={"Idempotency-Key": key})
            response = connection.getresponse()
            return response.status, None if response.status == 500 else json.load(response)
        except (OSError, HTTPException):
            return 503, None


class Buyers:
    """Clients that send each request to any of the current ``addresses``."""

    def __init__(self, addresses: Callable[[], Sequence[Address]]) -> None:
        #: The acknowledged holds and payments, by seat.
        self.held: dict[str, dict[str, Any]] = {}
        self.sold: dict[str, dict[str, Any]] = {}
        #: The statuses that a payment may have.
        self.payment_statuses = {200, 503}
        self._addresses = addresses
        self._unexpected: list[object] = []
        self._is_stopping = threading.Event()
        self._seats = itertools.count()

    @contextlib.contextmanager
    def buying(self) -> Iterator[None]:
        """Keep buying in the background."""
        threads = [threading.Thread(target=self._keep_buying) for _ in range(3)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._is_stopping.set()
            for thread in threads:
                thread.join()

    def hold(self, user: str) -> tuple[str, int]:
        seat = f"S{next(self._seats)}"
        status, ticket = self._post(f"/seats/{seat}/hold?user={user}", seat)
        if status == 200:
            self.held[seat] = ticket
        return seat, status

    def pay(self, seat: str) -> int:
        status, ticket = self._post(f"/seats/{seat}/payment?code={self.held[seat]['code']}")
        if status == 200:
            self.sold[seat] = ticket
        return status

    def check(self, addresses: Sequence[Address] = (), *, expects_sales: bool = True) -> dict[str, Any]:
        """Wait for more traffic, check that every server has all that was acknowledged, and return the seats."""
        progress = self.sold if expects_sales else self.held
        count = len(progress)
        wait_for(lambda: len(progress) >= count + 5, "more sales")
        for address in addresses or self._addresses():
            held, sold = dict(self.held), dict(self.sold)
            sales = self._read_sales(address)
            seats = sales["seats"]
            for seat, ticket in (held | sold).items():
                assert (seats[seat]["user"], seats[seat]["code"]) == (ticket["user"], ticket["code"])
                assert seats[seat]["paid"] or seat not in sold
                assert price_of(ticket) == price_of(seats[seat])
            assert Decimal(sales["revenue"]) == sum(price_of(ticket) for ticket in seats.values() if ticket["paid"])
        assert self._unexpected == [], self._unexpected
        return seats

    def _read_sales(self, address: Address) -> dict[str, Any]:
        status, sales = 503, {}

        def responds() -> bool:
            nonlocal status, sales
            status, sales = request(address, "GET", "/seats?limit=1000000", "", WAIT_TIMEOUT_S)
            return status != 503

        wait_for(responds, f"a response from {address}")
        assert status == 200, (address, status)
        return sales

    def _post(self, path: str, key: str = "") -> tuple[int, Any]:
        """Retry on any server until there is a definite response."""
        while not self._is_stopping.is_set():
            if addresses := self._addresses():
                response = request(random.choice(addresses), "POST", path, key, _RETRY_AFTER_S)
                if response[0] != 503:
                    return response
            self._is_stopping.wait(0.05)
        return 503, None

    def _keep_buying(self) -> None:
        # The pause leaves CPU time for the hosts that are starting.
        while not self._is_stopping.wait(0.05):
            seat, status = self.hold(f"user{random.getrandbits(40)}")
            statuses = status, self.pay(seat) if status == 200 else 503
            # A hold that ran twice would find its own seat taken.
            if statuses[0] not in (200, 503) or statuses[1] not in self.payment_statuses:
                self._unexpected.append((seat, statuses))
