"""`Excerpt`, on a source whose responses are tiny, so that every boundary between two responses occurs."""

from __future__ import annotations

from random import Random

import pytest

from zmqraft.backup.excerpt import Excerpt
from zmqraft.replicated.messages import Position, ReadState, Response, Status
from zmqraft.replicated.store import records
from zmqraft.replicated.store.records import EMPTY, EMPTY_ORDERED, Store

NAMES = ["#timers", "#timers.set-back", "A", "A.b", "A.b.c", "A.b0", "A.c", "Z", "é"]


def random_key(random: Random) -> bytes:
    return bytes(random.choices([0, 1, 2, 254, 255], k=random.randrange(5)))


@pytest.mark.parametrize("seed", range(40))
def test_an_excerpt_has_the_records_of_the_state(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(seed)
    monkeypatch.setattr(records, "_PART_SIZE", 100)
    store = Store({name: random.choice([EMPTY, EMPTY_ORDERED]) for name in NAMES})
    for name in NAMES:
        for _ in range(random.choice([0, 1, 5, 200])):
            store.spaces[name] = store.spaces[name].write(random_key(random), random.randbytes(random.randrange(99)))

    def respond(request: ReadState) -> Response:
        parts = [*store.parts(request.cursor)]
        count = random.randint(1, 4)
        return Response(Status.OK, (b"".join(parts[:count]), len(parts) < count), Position(b"origin", 1, 5))

    excerpt = Excerpt(respond, index_min=5, report=lambda *_: None)
    for _ in range(5):
        names = random.sample([*NAMES, "missing"], 3)
        excerpt.load(names)
        for name in names:
            assert [*excerpt.store.space(name).items()] == [*store.space(name).items()]
            assert [*excerpt.store.space(name).keys()] == [*store.space(name).keys()]
        keys = {random_key(random) for _ in range(random.randrange(30))}
        excerpt.load_keys(names[0], keys)
        expected = [(key, record) for key, record in store.space(names[0]).items() if key in keys]
        assert [*excerpt.store.space(names[0]).items()] == expected
