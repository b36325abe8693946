"""Runs `fill` on 10 MB of rows, and prints their cents. It follows the example of docs/deploys.md, which has `Shop`."""

# ruff: noqa: F821

from zmqraft.testing import MemoryPeer


class GrownShop(Shop):
    @command
    def grow(self, first):
        for number in range(first, first + 1000):
            self.prices[f"{number:0500}"] = Price(5)


with MemoryPeer(shop := GrownShop()) as peer:
    for first in range(0, 20_000, 1000):
        peer.apply(shop.grow, first)
    start = peer.apply(shop.fill)
    while start is not None:
        start = peer.apply(shop.fill, start)
    print({price.cents for price in shop.prices.values()})
