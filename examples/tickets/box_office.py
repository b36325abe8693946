"""The replicated state of a ticket service: seats are held for ten minutes, and then paid or released."""

from decimal import Decimal
from uuid import UUID, uuid4

import pydantic

from zmqraft import Replicated, Table, command

PRICE = Decimal("25.00")
HOLD_SECONDS = 600


class SeatUnavailableError(Exception):
    """The seat is taken, or its hold has expired."""


class Ticket(pydantic.BaseModel):
    user: str
    code: UUID
    price: Decimal
    paid: bool = False


class BoxOffice(Replicated):
    def __init__(self) -> None:
        self.revenue = Decimal(0)
        self.seats: Table[str, Ticket] = Table()
        # An index, so that finding the seats of a user needs no scan.
        self.by_user: Table[tuple[str, str], None] = Table()

    def seats_of(self, user: str) -> list[str]:
        return [seat for (_, seat), _ in self.by_user.prefix((user,))]

    @command
    def hold(self, seat: str, user: str) -> Ticket:
        if seat in self.seats:
            raise SeatUnavailableError(f"{seat} is taken")
        self.seats[seat] = Ticket(user=user, code=uuid4(), price=PRICE)
        self.by_user[user, seat] = None
        self.call_later(HOLD_SECONDS, self.expire, seat, self.seats[seat].code)
        return self.seats[seat]

    @command
    def pay(self, seat: str, code: UUID) -> Ticket:
        ticket = self.seats.get(seat)
        if ticket is None or ticket.code != code:
            raise SeatUnavailableError(f"you do not hold {seat}")
        if not ticket.paid:
            ticket.paid = True
            self.revenue += ticket.price
        return ticket

    @command
    def expire(self, seat: str, code: UUID) -> None:
        # By now, the seat may have a newer ticket, which has its own timer.
        if seat in self.seats and self.seats[seat].code == code:
            self.release(seat)

    @command
    def release(self, seat: str) -> None:
        if seat in self.seats and not self.seats[seat].paid:
            ticket = self.seats.pop(seat)
            del self.by_user[ticket.user, seat]
