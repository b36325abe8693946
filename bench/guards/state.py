"""The Python calls of ``zmqraft state`` and ``zmqraft history``."""

from __future__ import annotations

import contextlib
import io
import sys
from collections import Counter
from pathlib import Path
from typing import Any, Final

import click

from zmqraft import KeyValue, Peer, Replicated, command
from zmqraft.cli.history import history
from zmqraft.cli.state import state

_COUNT: Final = 1000


class Shop(Replicated):
    """Values with several parts."""

    def __init__(self) -> None:
        self.orders = KeyValue()

    @command
    def fill(self) -> None:
        """Store all orders in one transaction."""
        self.orders.update({f"order/{number}": ["é", number, 1.5, None] for number in range(_COUNT)})


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return the name, the upper limit and the measured value of each count."""
    shop = Shop()
    with Peer.local(shop, directory / "state") as peer:
        peer.apply(shop.fill)
        options = ["-c", str(directory / "state" / "zmqraft.json")]
        return [
            ("Python calls per item of zmqraft state", 55, _calls_per_item(state, options)),
            ("Python calls per write of zmqraft history", 55, _calls_per_item(history, options)),
        ]


def _calls_per_item(cli_command: click.Command, options: list[str]) -> float:
    events = Counter[str]()
    output: Any = io.TextIOWrapper(io.BytesIO())
    with contextlib.redirect_stdout(output):
        # The first run imports modules. It prints no order, so that it leaves none in a cache.
        cli_command.main([*options, "Shop.orders._timer"], standalone_mode=False)
        sys.setprofile(lambda _, event, __: events.update([event]))
        try:
            cli_command.main(options, standalone_mode=False)
        finally:
            sys.setprofile(None)
    count: int = output.buffer.getvalue().count(b"order/")
    return events["call"] / count
