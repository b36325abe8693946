"""The further object in the directory ``typed``. In `golden.app`, its value class would change the other schemas."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from uuid import UUID

import pydantic
import pydantic_core

from zmqraft import Replicated, Table, command


@dataclass
class Login:
    """Schemas record a name for each of pydantic's types."""

    password: pydantic.SecretStr
    home: pydantic_core.Url


class Accounts(Replicated):
    """Schemas record the types of a table's keys, from the class body or from ``__init__``."""

    visits: Table[tuple[str, int] | date, int]

    def __init__(self) -> None:
        self.logins: Table[UUID, Login] = Table()
        self.visits = Table()

    @command
    def register(self, user: UUID, login: Login) -> None:
        self.logins[user] = login
        self.visits["day", 1] = 1


USER = UUID(int=7)
LOGIN = Login(pydantic.SecretStr("s"), pydantic_core.Url("https://a.example/b"))
