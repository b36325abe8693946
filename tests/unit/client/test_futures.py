"""The futures of blocking clients. They rely on private parts of `Future`, which a new Python may change."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import (
    FIRST_EXCEPTION,
    CancelledError,
    Future,
    InvalidStateError,
    ThreadPoolExecutor,
    as_completed,
    wait,
)
from contextlib import closing, suppress
from typing import Any
from unittest.mock import Mock

import pytest

from support.trackers import bare_tracker
from zmqraft.client.io import io_thread
from zmqraft.client.io.io_thread import RequestFuture
from zmqraft.client.io.submissions import Submissions, SubmittedFuture

ERROR = ValueError("rejected")
LONG_S = 30
ENDINGS: dict[str, Callable[[Future[int]], object]] = {
    "result": lambda future: future.set_result(1),
    "error": lambda future: future.set_exception(ERROR),
    "cancel": lambda future: future.cancel(),
}


class PlainFuture(Future[int]):
    """A standard future that, like ours, ignores a late outcome, and reports a cancellation to `wait` at once."""

    def __init__(self) -> None:
        super().__init__()
        self.add_done_callback(lambda _: self.cancelled() and self.set_running_or_notify_cancel())

    def set_result(self, result: int) -> None:
        with suppress(InvalidStateError):
            super().set_result(result)

    def set_exception(self, exception: BaseException | None) -> None:
        with suppress(InvalidStateError):
            super().set_exception(exception)


def outcome_of(function: Callable[..., object], *arguments: object) -> object:
    try:
        return function(*arguments)
    except (ValueError, CancelledError, TimeoutError) as error:
        return type(error)


def transcript(future: Future[int], endings: Sequence[str]) -> list[object]:
    """Return all that a caller can observe, before and after each attempt to end a future."""
    seen: list[object] = []

    def observe() -> None:
        future.add_done_callback(lambda _: seen.append("first callback"))
        future.add_done_callback(Mock(side_effect=KeyError))
        future.add_done_callback(lambda done: seen.append(outcome_of(done.result)))
        seen.extend([future.done(), future.running(), future.cancelled(), repr(future).partition("state=")[2]])
        seen.extend([outcome_of(future.result, 0), outcome_of(future.exception, 0), len(wait([future], 0).done)])

    observe()
    for ending in endings:
        seen.append(ENDINGS[ending](future))
        observe()
    return seen


def test_python_has_added_nothing_to_future() -> None:
    """If this fails, compare `RequestFuture` and `complete` with the new source of `Future`."""
    assert vars(Future()).keys() == {"_condition", "_done_callbacks", "_exception", "_result", "_state", "_waiters"}
    assert vars(Future()).keys() < vars(RequestFuture()).keys()
    methods = {name for name, value in vars(Future).items() if inspect.isfunction(value) and not name.startswith("__")}
    assert methods == {
        *("add_done_callback", "cancel", "cancelled", "done", "exception", "result", "running", "set_exception"),
        *("set_result", "set_running_or_notify_cancel", "_Future__get_result", "_invoke_callbacks"),
        *(["_get_snapshot"] if sys.version_info >= (3, 15) else []),
    }


@pytest.mark.parametrize("endings", [*itertools.product(ENDINGS, repeat=2)], ids="-".join)
def test_behaves_like_a_standard_future(endings: Sequence[str]) -> None:
    expected = transcript(PlainFuture(), endings)
    assert transcript(RequestFuture(), endings) == expected
    with closing(bare_tracker()) as tracker:
        assert transcript(tracker.track(SubmittedFuture(tracker)), endings) == expected


@pytest.mark.parametrize("ending", ENDINGS)
def test_wakes_as_completed(ending: str) -> None:
    done, future = RequestFuture[int](), RequestFuture[int]()
    done.set_result(0)
    completed = as_completed([done, future], LONG_S)
    assert next(completed) is done  # From now on, `as_completed` relies on being notified.
    ENDINGS[ending](future)
    assert [*completed] == [future]


def test_only_an_error_ends_a_wait_for_the_first_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    futures = [RequestFuture[int]() for _ in range(4)]
    is_woken = []

    def end_futures(event: threading.Event, _timeout: float | None) -> None:
        for future, ending in zip(futures, ["result", "cancel", "error"], strict=False):
            ENDINGS[ending](future)
            is_woken.append(event.is_set())

    with monkeypatch.context() as patch:
        patch.setattr(threading.Event, "wait", end_futures)
        assert wait(futures, return_when=FIRST_EXCEPTION).not_done == {futures[-1]}
    assert is_woken == [False, False, True]


@pytest.mark.parametrize("ending", ENDINGS)
def test_wakes_all_waiting_threads(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_thread, "SIGNAL_CHECK_INTERVAL_S", 2 * LONG_S)  # Polling would hide a lost wakeup.
    plain = PlainFuture()
    ENDINGS[ending](plain)
    expected = [outcome_of(plain.result), outcome_of(plain.exception)] * 2
    with ThreadPoolExecutor(4) as pool:
        for _ in range(20):
            # The guard runs just before each wait, so the ending races with the start of the waits.
            barrier = threading.Barrier(5, timeout=LONG_S)
            future = RequestFuture[int](guard=Mock(side_effect=barrier.wait))
            waits = [pool.submit(outcome_of, method) for method in [future.result, future.exception] * 2]
            barrier.wait()
            ENDINGS[ending](future)
            assert [each.result(LONG_S) for each in waits] == expected


def test_asyncio_can_wrap_it() -> None:
    async def scenario(tracker: Submissions) -> None:
        futures = [tracker.track(SubmittedFuture(tracker)) for _ in range(4)]
        wrapped: list[asyncio.Future[Any]] = [*map(asyncio.wrap_future, futures)]
        for future, end in zip(futures, ENDINGS.values(), strict=False):
            await asyncio.to_thread(end, future)
        wrapped[3].cancel()
        await asyncio.wait(wrapped, timeout=LONG_S)
        assert wrapped[0].result() == 1
        assert wrapped[1].exception() is ERROR
        assert futures[1].is_retrieved
        assert wrapped[2].cancelled()
        assert futures[3].cancelled()

    with closing(bare_tracker()) as tracker:
        asyncio.run(scenario(tracker))


@pytest.mark.parametrize(
    ("ending", "expected"),
    [("result", (True, False, 1, None)), ("error", (True, False, None, ERROR)), ("cancel", (True, True, None, None))],
)
def test_snapshot_retrieves_only_an_outcome(ending: str, expected: tuple[object, ...]) -> None:
    with closing(bare_tracker()) as tracker:
        future = tracker.track(SubmittedFuture(tracker))
        assert future._get_snapshot() == (False, False, None, None)
        assert not future.is_retrieved
        ENDINGS[ending](future)
        assert future._get_snapshot() == expected
        assert future.is_retrieved == (ending != "cancel")


@pytest.mark.parametrize("method", ["result", "exception"])
def test_wait_that_times_out_retrieves_no_error(method: str) -> None:
    with closing(bare_tracker()) as tracker:
        future = tracker.track(SubmittedFuture(tracker))
        assert outcome_of(getattr(future, method), 0) is TimeoutError
        future.set_exception(ValueError("rejected"))
        with pytest.raises(ValueError, match="rejected"):
            tracker.end_block_in_thread(None, lambda: True)


@pytest.mark.parametrize("method", ["result", "exception"])
def test_guard_refuses_only_calls_that_would_block(method: str) -> None:
    future = RequestFuture[None]()
    future.guard = Mock(side_effect=RuntimeError("would deadlock"))
    get = getattr(future, method)
    with pytest.raises(TimeoutError):
        get(0)
    with pytest.raises(RuntimeError, match="do not submit it again"):
        get(1)
    future.set_result(None)
    assert get() is None
