"""Replicas have the same state after the same entries, whatever these contain. All of this runs without a peer."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import MISSING, field, make_dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

from support.replicas import TRICKS, Cluster, Color, Counter, Item, Shelf, Shop, SoldOutError, TooManyError, apply
from zmqraft import CommandError, Replicated, command, new_request_id
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import CorruptionError, ReplicaFailedError
from zmqraft.protocol import EntryBatch, EntryType, encode_json
from zmqraft.replicated.replica import MAGIC, Replica, decode_result, encode_call
from zmqraft.replicated.values import Codec, UnknownHereError


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Three replicas of a shop, which are in the same state at the end."""
    cluster = Cluster(Shop)
    yield cluster
    assert len({*cluster.states()}) == 1


def trick(action: Callable[[Shop], Any]) -> str:
    """Let `Shop.call` do something when it gets this name."""
    name = f"trick {len(TRICKS)}"
    TRICKS[name] = action
    return name


# --- commands ---------------------------------------------------------------------------------------------------------


def test_a_command_is_a_plain_method_in_a_test() -> None:
    counter = Counter()
    assert counter.add(5) == 5
    assert counter.add() == counter.total == 6
    assert abs(counter.now - datetime.now(UTC)).total_seconds() < 60


def test_a_command_changes_every_replica(cluster: Cluster) -> None:
    assert cluster.call("Shop.put", Item("pen", 2, (Color.RED,))) is None
    assert cluster.call("Shop.put", Item("pen", 3), tag="old") == Item("pen", 2, (Color.RED,))
    for replica in cluster.replicas:
        shop = replica.objects["Shop"]
        assert isinstance(shop, Shop)
        assert (shop.shelf.items, shop.shelf.tags) == ({"pen": Item("pen", 3)}, {"new", "old"})
        assert shop.counter.total == 5


@pytest.mark.parametrize("arguments", [{}, {"args": (1, 2)}, {"args": (1,), "item": 2}, {"item": 1, "other": 2}])
def test_wrong_arguments_raise_the_usual_error(cluster: Cluster, arguments: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="argument"):
        cluster.call("Shop.put", *arguments.pop("args", ()), **arguments)


def test_only_commands_change_the_objects_of_a_running_peer(cluster: Cluster) -> None:
    replica = cluster.replicas[0]
    shop = replica.objects["Shop"]
    assert isinstance(shop, Shop)
    cluster.call("Shop.note")
    replica.guard()
    for change in (
        lambda: shop.put(Item("pen")),
        lambda: shop.counter.add(),
        lambda: setattr(shop.counter, "total", 5),
        lambda: setattr(shop.more[0], "tags", set()),
        lambda: delattr(shop, "log"),
    ):
        with pytest.raises(RuntimeError, match=r"belongs to a running peer: .*peer.apply\(\)"):
            change()
    cluster.call("Shop.note")
    replica.release()
    assert shop.counter.add(0) == 0


def test_a_repeated_command_runs_once(cluster: Cluster) -> None:
    request_id = new_request_id()
    assert cluster.call("Shop.put", Item("pen"), request_id=request_id) is None
    assert cluster.call("Shop.put", Item("pen"), request_id=request_id) is None
    assert cluster.replicas[0].query("Shop.total", b"\x80") == cluster.replicas[0].codec.pack([True, 1])


def test_results_are_copies(cluster: Cluster) -> None:
    name = trick(lambda shop: shop.log)
    result = cluster.call("Shop.call", name)
    result.append("mine")
    assert cluster.call("Shop.call", name) == []


# --- errors -----------------------------------------------------------------------------------------------------------


def raiser(error: BaseException) -> Callable[[Shop], Any]:
    def fail(shop: Shop) -> None:
        shop.log.append("changed before")
        raise error

    return fail


@pytest.mark.parametrize(
    ("error", "expected", "args"),
    [
        (TooManyError("pen", 101), TooManyError, ("pen", 101)),
        (KeyError(("a", 1)), KeyError, (("a", 1),)),
        (TimeoutError("late"), CommandError, ("TimeoutError: late",)),
        (StopIteration(5), CommandError, ("StopIteration: 5",)),
        (SystemExit(1), CommandError, ("SystemExit: 1",)),
        (type("PrivateError", (Exception,), {})("x"), CommandError, ("PrivateError: x",)),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), UnicodeDecodeError, ("utf-8", b"\xff", 0, 1, "bad")),
    ],
)
def test_an_exception_goes_to_the_caller(
    cluster: Cluster, error: BaseException, expected: type[Exception], args: tuple[Any, ...]
) -> None:
    with pytest.raises(expected) as raised:
        cluster.call("Shop.call", trick(raiser(error)))
    assert type(raised.value) is expected
    assert raised.value.args == args
    assert cluster.replicas[2].objects["Shop"].log == ["changed before"]  # type: ignore[attr-defined]


def test_an_exception_whose_arguments_cannot_be_sent(cluster: Cluster) -> None:
    with pytest.raises(ValueError, match=r"ValueError\(<object object"):
        cluster.call("Shop.call", trick(raiser(ValueError(object()))))


@pytest.mark.parametrize("result", [object(), "x" * 9_000_000])
def test_a_result_that_cannot_be_sent(cluster: Cluster, result: object) -> None:
    with pytest.raises((TypeError, ValueError), match=r"cannot be replicated|returned 9000007 bytes"):
        cluster.call("Shop.call", trick(lambda shop: result))


def test_an_exception_keeps_its_attributes(cluster: Cluster) -> None:
    """Its constructor may take other arguments than ``args``."""
    with pytest.raises(SoldOutError, match=r"^only 2 pens are left$") as raised:
        cluster.call("Shop.call", trick(raiser(SoldOutError("pen", 2))))
    assert (raised.value.name, raised.value.left) == ("pen", 2)


@pytest.mark.parametrize("kind", [RecursionError, MemoryError])
def test_an_exception_that_other_machines_may_not_raise(kind: type[Exception]) -> None:
    """It goes to the caller, and then the peers compare their states."""
    cluster = Cluster(Shop)
    sizes = iter([10, 20, 20])

    def fail(shop: Shop) -> None:
        shop.log.extend(range(next(sizes)))
        raise kind

    with pytest.raises(kind):
        cluster.call("Shop.call", trick(fail))
    assert all(replica.is_suspect for replica in cluster.replicas)
    with pytest.raises(ReplicaFailedError, match=r"Shop\.call"):
        report(cluster)
    assert not cluster.replicas[0].is_suspect


@pytest.mark.parametrize(
    "data",
    [
        b"of another program",
        MAGIC,
        MAGIC + b"\xc1",
        MAGIC + b"\x94\x01\x02\x03\x04",
        MAGIC + b"\x94\xa8Shop.put\x00\xc0\xc0",
        MAGIC + b"\x94\xa5hello\x00\x80\x80",
        MAGIC + b"\x94\xa5hello\x00\x82\xa2id\x01\xa6schema\x80\x80",
        MAGIC + b"\x94\xa6report\x00\x83\xa2id\xa1a\xa5index\x00\xa7digests\x01\x80",
    ],
)
def test_entries_that_cannot_be_decoded_change_nothing(cluster: Cluster, data: bytes) -> None:
    cluster.write(data)
    assert cluster.call("Shop.put", Item("pen")) is None


def test_a_flood_of_such_entries_is_counted_and_logged(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        for _ in range(100):
            cluster.write(b"of another program")
    assert [replica.skipped for replica in cluster.replicas] == [100] * 3
    assert len(caplog.messages) == 3 * 7
    assert caplog.messages[0] == "a: skipped entry 4 (1 so far): another program wrote it"


def test_an_interrupted_command_concerns_only_one_replica() -> None:
    cluster = Cluster(Shop)
    with pytest.raises(ReplicaFailedError, match=r"Shop\.call, was interrupted by KeyboardInterrupt"):
        cluster.call("Shop.call", trick(raiser(KeyboardInterrupt())))


# --- time and randomness ----------------------------------------------------------------------------------------------


def test_time_and_randomness_come_from_the_entry(cluster: Cluster) -> None:
    first, second = cluster.call("Shop.note", times=2), cluster.call("Shop.note")
    assert first[0] < second[0]
    assert first[1] != second[1]
    assert (first[2], second[2]) == (4, 5)


def test_time_never_goes_backward(cluster: Cluster) -> None:
    now = cluster.call("Shop.note")[0]
    cluster.time_us -= 10**9
    assert cluster.call("Shop.note")[0] == now


def test_an_impossible_time_is_limited(cluster: Cluster) -> None:
    cluster.time_us += 10**15
    ahead = cluster.call("Shop.note")[0] - datetime.now(UTC)
    assert 0 < ahead.total_seconds() <= 24 * 3600


def test_time_goes_on_although_it_is_hours_ahead_of_all_clocks(cluster: Cluster) -> None:
    """The clock of the first leader was wrong. Otherwise, no lease would end until the other clocks have caught up."""
    cluster.time_us += 9 * 3600 * 1_000_000
    first, second = (cluster.call("Shop.note")[0] for _ in range(2))
    assert second > first


def test_something_expires_with_an_entry(cluster: Cluster) -> None:
    cluster.call("Shop.end_after", 5.0)
    replica = cluster.replicas[0]
    assert replica.next_expiry() == pytest.approx(cluster.time_us / 1e6 + 5)
    cluster.own("expire")
    assert replica.next_expiry() is not None
    cluster.time_us += 5_000_000
    cluster.own("expire")
    assert replica.next_expiry() is None
    assert replica.objects["Shop"].log == ["expired"]  # type: ignore[attr-defined]


# --- snapshots --------------------------------------------------------------------------------------------------------


def test_an_object_that_cannot_expire_does_not_stop_the_others(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(Shop):
        def expire(self) -> None:
            raise KeyError("end")

    cluster = Cluster(Broken, Shop)
    cluster.call("Broken.end_after", 5)
    cluster.call("Shop.end_after", 5)
    cluster.time_us += 6_000_000
    for _ in range(2):
        with pytest.raises(KeyError):
            cluster.own("expire")
    assert [replica.objects["Shop"].log for replica in cluster.replicas] == [["expired"]] * 3  # type: ignore[attr-defined]
    assert caplog.messages == [f"{name}: Broken.expire() failed" for name in "abc"]


def test_a_snapshot_contains_everything(cluster: Cluster) -> None:
    request_id = new_request_id()
    cluster.call("Shop.put", Item("pen"), request_id=request_id)
    cluster.call("Shop.note")
    fill = trick(lambda shop: shop.log.extend(range(2500)))
    cluster.call("Shop.call", fill)
    new = cluster.new_replica("a")
    chunks = b"".join(cluster.replicas[0].snapshot())
    new.read_snapshot(chunks[start : start + 100] for start in range(0, len(chunks), 100))(len(cluster.log))
    cluster.replicas.append(new)
    assert new.result(request_id) == cluster.results[request_id]
    assert cluster.call("Shop.call", trick(lambda shop: len(shop.log))) == 2501
    assert cluster.call("Shop.put", Item("pen"), request_id=request_id) is None


def test_large_values_are_encoded_in_small_pieces(cluster: Cluster) -> None:
    """While a piece is encoded, the program has to wait."""
    values = [bytes([n % 256]) * size for n, size in enumerate([10] * 900 + [20_000] * 600)]
    cluster.call("Shop.call", trick(lambda shop: shop.log.extend(values)))
    pieces = [*cluster.replicas[0].snapshot()]
    assert max(map(len, pieces)) < 1_100_000
    assert len(pieces) < 500
    new = cluster.new_replica("a")
    new.read_snapshot(pieces)(len(cluster.log))
    assert new.objects["Shop"].log == values  # type: ignore[attr-defined]
    report(cluster)


def test_large_sets_are_not_sorted() -> None:
    """That would stop the program for a second. So their order differs from peer to peer."""
    cluster = Cluster(Shop)
    numbers = [number << 40 for number in range(2000)]
    orders = iter([numbers, numbers[::-1], numbers])
    cluster.call("Shop.call", trick(lambda shop: setattr(shop, "log", {*next(orders)})))
    sets = [replica.objects["Shop"].log for replica in cluster.replicas]  # type: ignore[attr-defined]
    assert [*sets[0]] != [*sets[1]]
    pieces = [*cluster.replicas[0].snapshot()]
    assert max(map(len, pieces)) < 5000
    new = cluster.new_replica("a")
    new.read_snapshot(pieces)(len(cluster.log))
    assert new.objects["Shop"].log == sets[0]  # type: ignore[attr-defined]
    report(cluster)
    sets[0].remove(numbers[5])
    with pytest.raises(ReplicaFailedError, match="differs from that of the majority"):
        report(cluster)


def test_a_snapshot_replaces_the_state(cluster: Cluster) -> None:
    early = list(cluster.replicas[0].snapshot())
    cluster.call("Shop.put", Item("pen"))
    last = cluster.replicas[2]
    last.read_snapshot(early)(3)
    assert last.objects["Shop"].shelf == Shelf()  # type: ignore[attr-defined]
    apply(last, cluster.log[3:])


def test_a_deleted_attribute_stays_deleted() -> None:
    class Draft(Replicated):
        def __init__(self) -> None:
            self.text, self.title = "initial", "initial"

        @command
        def drop(self) -> None:
            del self.text, self.title
            self.title = "new"

    cluster = Cluster(Draft)
    cluster.call("Draft.drop")
    restarted = cluster.replicas[2] = cluster.new_replica("c")
    restarted.read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
    assert vars(restarted.objects["Draft"]) == {"title": "new"}
    assert len({*cluster.states()}) == 1
    report(cluster)


def test_the_time_does_not_change_while_a_snapshot_is_read(cluster: Cluster) -> None:
    """That happens in another thread, while the program uses the old state."""
    cluster.call("Shop.put", Item("pen"))
    replica = cluster.replicas[0]
    shop = replica.objects["Shop"]
    before, times = (shop.now, shop.log_index), []

    def chunks() -> Iterator[bytes]:
        for chunk in replica.snapshot():
            yield chunk
            times.append((shop.now, shop.log_index))

    replica.read_snapshot(chunks())
    assert {*times} == {before}


def test_a_snapshot_of_another_program_is_refused(cluster: Cluster) -> None:
    with pytest.raises(CorruptionError, match="another program wrote it"):
        cluster.replicas[0].read_snapshot([b"something else"])


def test_attributes_that_cannot_be_stored_are_found_at_once() -> None:
    shop = Shop()
    shop.log.append(open)
    with pytest.raises(TypeError, match="Shop: the attributes of a replicated object are its state, but"):
        Replica("a", {"Shop": shop})


def test_the_state_of_a_removed_object_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also the calls that are in the log, and also if the classes of its values are gone."""
    cluster = Cluster(Counter, Shop)
    cluster.call("Shop.put", Item("pen", 5))
    with monkeypatch.context() as patch:
        patch.delattr("support.replicas.Item")
        without = cluster.new_replica("a", Counter)
    without.read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
    cluster.call("Shop.put", Item("pencil", 6))
    without.on_result = lambda request_id, result: None
    apply(without, cluster.log[-1:])
    again = cluster.new_replica("a")
    again.read_snapshot(without.snapshot())(len(cluster.log))
    assert again.objects["Shop"].shelf.items == {"pen": Item("pen", 5), "pencil": Item("pencil", 6)}  # type: ignore[attr-defined]


def test_a_removed_object_is_nothing_to_warn_of(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Cluster(Counter, Shop)
    cluster.call("Counter.add")
    without = cluster.new_replica("a", Shop)
    without.on_result = lambda request_id, result: None
    apply(without, cluster.log)
    assert (without.skipped, caplog.messages) == (0, [])


def test_a_removed_object_comes_back_with_other_parameters() -> None:
    """The calls that were kept do not fit it. Without an error, they would be lost."""

    class Renamed(Replicated):
        @command
        def add(self, number: int = 1) -> None: ...

    cluster = Cluster(Counter, Shop)
    without = cluster.new_replica("a", Shop)
    without.read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
    cluster.call("Counter.add", 5)
    without.on_result = lambda request_id, result: None
    apply(without, cluster.log[-1:])
    Renamed.__name__ = "Counter"
    install = cluster.new_replica("a", Renamed).read_snapshot(without.snapshot())
    with pytest.raises(ReplicaFailedError, match=r"Counter\.add with the parameter amount, .*; put it back"):
        install(len(cluster.log))


def test_a_removed_object_is_dropped() -> None:
    cluster = Cluster(Counter, Shop)
    cluster.call("Counter.add")
    without = cluster.new_replica("a", Shop)
    without.read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
    cluster.replicas = [without]
    cluster.hello(without)
    with pytest.raises(CommandError, match="still have the object Counter: b, c"):
        cluster.own("drop", name="Counter")
    assert b"\x93\xa7Counter\xc4" in cluster.states()[0]
    for name in "bc":
        cluster.own("hello", id=name, schema=without.schema, members=[])
    cluster.own("drop", name="Counter")
    assert b"\x93\xa7Counter\xc4" not in cluster.states()[0]


def test_large_states_are_compared_in_turns() -> None:
    cluster = Cluster(Shop)
    numbers = iter([1, 2, 2])
    cluster.call("Shop.call", trick(lambda shop: shop.log.extend([*range(5000), next(numbers)])))
    failures = 0
    for turn in range(5):
        try:
            report(cluster, turn=turn, turns=5)
        except ReplicaFailedError:
            failures += 1
    assert failures == 1
    assert cluster.replicas[0].parts > 5


def test_an_attribute_that_cannot_be_stored_does_not_stop_the_replicas(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Cluster(Shop)
    cluster.call("Shop.call", trick(lambda shop: shop.log.append(open)))
    report(cluster)
    assert "a: Shop cannot be stored in a snapshot, so the log grows" in caplog.text
    cluster.call("Shop.put", Item("pen"))


def test_an_object_is_passed_to_one_peer_only() -> None:
    """Its state at the end of the first peer is not the one at the beginning of the log."""
    shop = Shop()
    Replica("a", {"Shop": shop})
    with pytest.raises(ValueError, match="this Shop was already part of a peer"):
        Replica("a", {"Shop": shop})


# --- comparing states -------------------------------------------------------------------------------------------------


def report(cluster: Cluster, **turn: int) -> None:
    cluster.own("check", **turn)
    for replica in cluster.replicas:
        index, digests = replica.digests
        cluster.own("report", id=replica.id, index=index, digests=digests)


def test_equal_states_have_equal_digests(cluster: Cluster) -> None:
    cluster.call("Shop.put", Item("pen"))
    assert cluster.replicas[0].has_news
    report(cluster)
    assert not cluster.replicas[0].has_news


def test_a_replica_that_differs_from_the_majority_finds_out() -> None:
    cluster = Cluster(Shop)
    report(cluster)
    count = iter(range(100))
    cluster.call("Shop.put", Item("pen"))
    cluster.call("Shop.call", trick(lambda shop: shop.log.append(next(count) // 2)))
    with pytest.raises(ReplicaFailedError) as raised:
        report(cluster)
    text = str(raised.value)
    assert text.startswith("the state of Shop differs from that of the majority.")
    assert text.endswith("between entries 5 and 10, with these commands: Shop.put (1x), Shop.call (1x)")


def test_without_a_majority_the_first_state_counts() -> None:
    """For example, if a command uses the clock. The first comparison lacks a report."""
    cluster = Cluster(Shop)
    count = iter(range(3))
    cluster.call("Shop.call", trick(lambda shop: shop.log.append(next(count))))
    cluster.own("check")
    for replica in cluster.replicas[:2]:
        cluster.own("report", id=replica.id, index=replica.digests[0], digests=replica.digests[1])
    assert cluster.replicas[0].has_news
    cluster.own("check")
    reports = [(replica.id, *replica.digests) for replica in cluster.replicas]
    first, *others = cluster.replicas
    cluster.replicas = [first]
    for peer_id, index, digests in reports:
        cluster.own("report", id=peer_id, index=index, digests=digests)
    for replica in others:
        with pytest.raises(
            ReplicaFailedError, match=r"from that of other peers. .* between entries 1 and 8, .*Shop.call"
        ):
            apply(replica, cluster.log[-3:])


def test_the_state_of_a_removed_member_no_longer_counts() -> None:
    cluster = Cluster(Shop, names="ab")
    wrong, right = cluster.replicas
    wrong.objects["Shop"].log.append("altered")  # type: ignore[attr-defined]
    cluster.own("check")
    reports = [(replica.id, *replica.digests) for replica in cluster.replicas]
    cluster.own("report", id="a", index=reports[0][1], digests=reports[0][2])
    members = ClusterConfiguration.from_value([["b", "tcp://127.0.0.1:2"]])
    cluster.write(encode_json(members.to_value()), kind=EntryType.CONFIG)
    cluster.replicas = [right]
    cluster.own("report", id="b", index=reports[1][1], digests=reports[1][2])
    with pytest.raises(ReplicaFailedError, match="differs from that of the majority"):
        apply(wrong, cluster.log[-1:])


def test_an_old_log_is_not_compared() -> None:
    """If a command uses the clock, its replica would otherwise fail after each restart, and perhaps all at once."""
    cluster = Cluster(Shop, names="a")
    count = iter(range(2))
    cluster.call("Shop.call", trick(lambda shop: shop.log.append(next(count))))
    report(cluster)
    restarted = cluster.new_replica("a")
    restarted.is_live = False
    apply(restarted, cluster.log)
    assert restarted.objects["Shop"].log == [1]  # type: ignore[attr-defined]


# --- programs change --------------------------------------------------------------------------------------------------


def programs() -> tuple[type[Replicated], type[Replicated]]:
    """Return an old and a new version of the same class."""

    class Old(Replicated):
        def __init__(self) -> None:
            self.values: list[Any] = []

        @command
        def add(self, value: int) -> int:
            self.values.append(value)
            return len(self.values)

    class New(Replicated):
        version = 2

        def __init__(self) -> None:
            self.values: list[Any] = []
            self.limit = 10

        @command
        def add(self, value: int, unit: str = "m") -> int:
            self.values.append((value, unit) if self.version >= 2 else value)
            return len(self.values)

        @command
        def clear(self) -> None:
            self.values.clear()

        def upgrade(self, old_version: int) -> None:
            self.values = [(value, "m") for value in self.values]

    Old.__name__ = New.__name__ = "List"
    return Old, New


def test_a_rolling_upgrade() -> None:
    """New programs replay old entries, and use new features as soon as the last member has them."""
    old, new = programs()
    cluster = Cluster(old)
    assert cluster.call("List.add", 1) == 1
    for position, name in enumerate("abc"):
        cluster.replicas[position] = cluster.new_replica(name, new)
        apply(cluster.replicas[position], cluster.log)
        cluster.hello(cluster.replicas[position])
        if position < 2:
            assert cluster.call("List.add", 2) == 2 + position
            with pytest.raises(CommandError, match=r"some members .* do not know List\.clear yet: "):
                cluster.call("List.clear")
            with pytest.raises(CommandError, match=r"do not know the parameter unit of List\.add yet"):
                cluster.call("List.add", 2, unit="km")
    assert cluster.call("List.add", 3, unit="km") == 4
    assert [replica.objects["List"].values for replica in cluster.replicas] == [  # type: ignore[attr-defined]
        [(1, "m"), (2, "m"), (2, "m"), (3, "km")]
    ] * 3
    late = cluster.new_replica("c", old)
    with pytest.raises(ReplicaFailedError, match=r"the cluster uses version 2 of List, but this program has version 1"):
        apply(late, cluster.log)


def test_a_new_parameter_may_be_passed_before_all_members_know_it() -> None:
    """A program that always passes it would otherwise fail until the end of the upgrade."""
    old, new = programs()
    cluster = Cluster(old)
    cluster.replicas[0] = cluster.new_replica("a", new)
    apply(cluster.replicas[0], cluster.log)
    cluster.hello(cluster.replicas[0])
    assert cluster.call("List.add", 1, "m") == 1
    assert cluster.call("List.add", 1, unit="m") == 2


def test_the_states_of_programs_with_other_attributes_are_not_compared() -> None:
    """Otherwise, the first peer with a new program would fail until the others have it, too."""

    class Updated(Counter):
        def __init__(self) -> None:
            self.average = 0.0
            super().__init__()

    Updated.__name__ = "Counter"
    cluster = Cluster(Counter)
    updated = cluster.replicas[2] = cluster.new_replica("c", Updated)
    apply(updated, cluster.log)
    cluster.hello(updated)
    cluster.call("Counter.add")
    report(cluster)


def test_an_old_program_starts_from_the_snapshot_of_a_new_one() -> None:
    """What only the new program has is not in use yet, so it must not become part of the old state."""
    old, new = programs()
    cluster = Cluster(old, names="ab")
    cluster.call("List.add", 1)
    updated, restarted = cluster.new_replica("c", new, Counter), cluster.new_replica("b", old)
    apply(updated, cluster.log)
    restarted.read_snapshot([b"".join(updated.snapshot())])(updated.index)
    assert b"".join(restarted.snapshot()) == cluster.states()[0]


def test_members_that_have_left_do_not_count() -> None:
    cluster = Cluster(Counter, Shop, names="ab")
    cluster.hello(cluster.new_replica("c", Counter))
    with pytest.raises(CommandError, match=r"do not know Shop\.put yet: c"):
        cluster.call("Shop.put", Item("pen"))
    members = ClusterConfiguration.from_value([["a", "tcp://127.0.0.1:1"], ["b", "tcp://127.0.0.1:2"]])
    cluster.write(encode_json(members.to_value()), kind=EntryType.CONFIG)
    cluster.call("Shop.put", Item("pen"))


def test_a_peer_that_is_not_a_member_yet_does_not_count() -> None:
    cluster = Cluster(Counter, Shop)
    cluster.hello(cluster.new_replica("d", Counter))
    cluster.call("Shop.put", Item("pen"))


def test_members_without_programs_know_nothing() -> None:
    """That must also hold after a restart from a snapshot."""
    cluster = Cluster(Counter, names="ab")
    members = ClusterConfiguration.from_value([["c", "tcp://127.0.0.1:1"]])
    cluster.write(encode_json(members.to_value()), kind=EntryType.CONFIG)
    cluster.replicas[1] = cluster.new_replica("b")
    cluster.replicas[1].read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
    with pytest.raises(CommandError, match=r"do not know Counter\.add yet: no program has introduced itself"):
        cluster.call("Counter.add")
    assert len({*cluster.states()}) == 1


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ({"value": 1}, r"List\.add with the parameter value, which this program does not have; put it back"),
        ({"amount": 1}, r"List\.add without the parameter unit, which is new; give it a default value"),
    ],
)
def test_a_program_whose_parameters_do_not_fit_the_log_is_told(call: dict[str, int], message: str) -> None:
    """Otherwise, old calls would fail, and their effects be gone."""

    class Old(Replicated):
        @command
        def add(self, value: int = 0, amount: int = 0) -> None: ...

    class New(Replicated):
        @command
        def add(self, amount: int, unit: str) -> None: ...

    Old.__name__ = New.__name__ = "List"
    cluster = Cluster(Old)
    cluster.write(encode_call(cluster.replicas[0].codec, "List.add", 0, call, {}))
    with pytest.raises(ReplicaFailedError, match=message):
        apply(cluster.new_replica("a", New), cluster.log)


def test_a_program_that_has_renamed_an_attribute_is_told(caplog: pytest.LogCaptureFixture) -> None:
    class Renamed(Replicated):
        def __init__(self) -> None:
            self.sum = 0

    cluster = Cluster(Counter)
    cluster.call("Counter.add")
    for cls, expected in ((Counter, False), (Renamed, True)):
        replica = Replica("a", {"Counter": cls()})
        replica.read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
        assert ("the snapshot contains Counter.total, which __init__ does not set" in caplog.text) == expected


@pytest.mark.parametrize("default", [MISSING, "?"])
def test_a_program_that_has_renamed_a_field_is_told(caplog: pytest.LogCaptureFixture, default: Any) -> None:
    """With a default value, it would lose the old values without a word."""
    old = make_dataclass("Ticket", [("number", int), ("user", str)])
    new = make_dataclass("Ticket", [("number", int), ("customer", str, field(default=default))])
    data = Codec({"Ticket": old}).pack([old(1, "Ada"), old(2, "Bob")])
    message = "older entries have Ticket.user instead of Ticket.customer. If you have renamed it, change the name back"
    if default is MISSING:
        with pytest.raises(UnknownHereError, match=message):
            Codec({"Ticket": new}).unpack(data)
    else:
        assert Codec({"Ticket": new}).unpack(data) == [new(1, "?"), new(2, "?")]
        assert [each.startswith(message) for each in caplog.messages] == [True]


def test_a_client_that_is_too_old_for_a_result_is_told() -> None:
    result = Codec({"Color": Color}).pack([True, Color.RED])
    with pytest.raises(CommandError, match="the command ran, but this program does not have the class Color"):
        decode_result(Codec({}), Counter, result)


def test_a_program_that_lacks_a_command_of_the_log_is_told() -> None:
    old, new = programs()
    cluster = Cluster(new)
    cluster.call("List.clear")
    program = cluster.new_replica("a", type("Other", (old,), {"version": 2, "__module__": __name__}))
    program.objects = {"List": program.objects.pop("Other")}
    with pytest.raises(ReplicaFailedError, match=r"List\.clear, which this program does not have"):
        apply(program, cluster.log)


def test_the_checksum_of_the_log_always_belongs_to_the_index(cluster: Cluster) -> None:
    """Observers may ask for both while a peer compares a large state, which takes several steps."""
    replica = cluster.new_replica("d")
    apply(replica, cluster.log)
    before = (replica.index, replica.history)
    cluster.own("check")
    after = (cluster.replicas[0].index, cluster.replicas[0].history)
    seen = [(replica.index, replica.history) for _ in replica.apply(EntryBatch.from_entries(cluster.log[-1:]))]
    assert {*seen} == {before, after}
