"""An exception in application code names the application's own lines, to the caller and in the log."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel

from support.virtual.inline_cluster import InlinePeer
from zmqraft import CommandError, Replicated, Table, command, query


class Endpoint(BaseModel):
    failures: int = 0


@dataclass(frozen=True)
class Point:
    x: int = 0


FAULTS: dict[str, Callable[[], object]] = {
    "pydantic": lambda: Endpoint().falures,  # type: ignore[attr-defined]
    "standard library": lambda: json.dumps(object()),
    "generated code": lambda: setattr(Point(), "x", 1),
    "zmqraft": lambda: Table({object(): 1}),
}


class Hub(Replicated):
    @command
    def change(self, fault: str) -> None:
        FAULTS[fault]()

    @query
    def read(self, fault: str) -> None:
        FAULTS[fault]()

    @command
    def plan(self, fault: str) -> None:
        self.call_later(1, self.change, fault)


def check_locations(text: str, fault: str, method: Any) -> None:
    """Check that a text names the line of a fault, then the last line of the method that called it, and no other."""
    lines = [FAULTS[fault].__code__.co_firstlineno, max(line or 0 for _, _, line in method.__code__.co_lines())]
    assert re.findall(r"(?:at|called from) (\S+:\d+)", text) == [f"{__file__}:{line}" for line in lines]


@pytest.mark.parametrize("fault", FAULTS)
def test_command_query_and_timer(fault: str, caplog: pytest.LogCaptureFixture) -> None:
    change = Hub.change.method.function
    peer = InlinePeer(hub := Hub())
    with pytest.raises((AttributeError, TypeError)) as raised:
        peer.apply(hub.change, fault)
    check_locations(" ".join(raised.value.__notes__), fault, change)
    check_locations(next(each for each in caplog.messages if "seems to have a bug" in each), fault, change)

    with pytest.raises((AttributeError, TypeError)) as raised:
        peer.client().query(Hub.read, fault)
    check_locations(" ".join(raised.value.__notes__), fault, Hub.read.method.function)

    peer.apply(hub.plan, fault)
    with pytest.raises(CommandError) as failed:
        peer.pass_time(1)
    check_locations(str(failed.value), fault, change)
    check_locations(next(each for each in caplog.messages if "a timer for" in each), fault, change)


def test_upgrade(caplog: pytest.LogCaptureFixture) -> None:
    class Upgraded(Hub):
        version = 2

        def upgrade(self, old_version: int) -> None:
            FAULTS["pydantic"]()

    with pytest.raises(CommandError) as raised:
        InlinePeer(Hub()).deploy({"Hub": Upgraded()})
    check_locations(str(raised.value), "pydantic", Upgraded.upgrade)
    check_locations(next(each for each in caplog.messages if "Hub.upgrade" in each), "pydantic", Upgraded.upgrade)


def test_application_that_is_installed_as_a_package() -> None:
    source = "class Shop(Replicated):\n    @command\n    def sell(self):\n        return Endpoint().falures"
    names = {"__name__": __name__, "Replicated": Replicated, "command": command, "Endpoint": Endpoint}
    exec(compile(source, "/venv/site-packages/shop.py", "exec"), names)
    shop = names["Shop"]()  # type: ignore[operator]
    with pytest.raises(AttributeError) as raised:
        InlinePeer(shop).apply(shop.sell)
    assert raised.value.__notes__[-1].endswith(" at /venv/site-packages/shop.py:4")
