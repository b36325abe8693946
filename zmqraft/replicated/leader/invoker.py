"""Calls the application's commands and queries, so that a bug in application code only fails its own call.

Application code runs within a `TimedCall`, which a `Worker` runs with a time limit. `Invoker.transact` yields one for a
timer or a migration, and `zmqraft.replicated.leader.series` for the calls of a batch. The return value, exception or
timeout becomes an `Outcome`, which has the encoded result for the caller. The invoker also counts the slow and failing
calls, for ``zmqraft doctor``.
"""

from __future__ import annotations

import dis
import os
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from functools import lru_cache, partial
from types import FrameType, TracebackType
from typing import Any, Final

from zmqraft._logging import get_logger
from zmqraft._process import pause_collector, resume_collector
from zmqraft.config.settings import ObjectLimits
from zmqraft.errors import CommandError, DecodeError, SchemaError, shown
from zmqraft.replicated.leader.worker import Aborted, Steps, TimedCall
from zmqraft.replicated.messages import RAISED, RETURNED, refusal, returned
from zmqraft.replicated.store.catalog import Target
from zmqraft.replicated.store.codec import Scope
from zmqraft.replicated.store.kernel import SIZE_MAX
from zmqraft.replicated.store.schema import Definition
from zmqraft.replicated.store.transaction import MEMORY_MAX, Transaction
from zmqraft.replicated.store.view import QueryView

logger = get_logger(__name__)

#: Seconds from which a command or query counts as slow.
_SLOW_SECONDS: Final = 0.01
#: A plain attribute of this many bytes can explain why a command is slow.
_LARGE_ATTRIBUTE_SIZE: Final = 32 * 1024
#: A scan of this many items can explain why a command is slow.
_LARGE_SCAN_COUNT: Final = 1000
#: An upgrade may take this multiple of `ObjectLimits.upgrade_size` in memory, but at least as much as a command.
_UPGRADE_MEMORY_FACTOR: Final = 8
#: The shortened time limit of a *suspect* timer, in seconds. A timer is suspect if another timer of the same command
#: has recently timed out.
_SUSPECT_TIMEOUT: Final = 0.1
#: The exceptions that point to a bug, such as a typo, unless the application raises them with a ``raise`` statement.
_BUGS: Final = (NameError, AttributeError, TypeError, ImportError, DecodeError)
#: The bytecode of a ``raise`` statement.
_RAISE: Final = bytes([dis.opmap["RAISE_VARARGS"]])
#: The maximum number of the application's stack frames that an error message lists.
_FRAME_COUNT_MAX: Final = 8
#: The file names of the standard library start with one of these.
_STANDARD_LIBRARY: Final = (os.path.join(sysconfig.get_path("stdlib"), ""), "<frozen ")
#: The file names of installed packages contain one of these.
_PACKAGE_DIRECTORIES: Final = ("site-packages", "dist-packages")


@dataclass(slots=True)
class Outcome:
    """How a call has ended: it has returned, raised an exception, or was aborted at its time limit."""

    #: The result for the caller.
    result: bytes
    #: Why the call has failed, or None.
    error: str | None = None
    #: The transaction, encoded for the log. It is empty if the call has written nothing.
    record: bytes = b""
    #: If the call has raised an exception, its class and source location. The peer's status shows this instead of
    #: `error`, because the message of an exception may quote application data.
    exception: str | None = None
    #: Whether the exception points to a bug in the application; see `_BUGS`.
    is_bug: bool = False
    #: Whether the code does not fit the stored data or arguments, so that other code might succeed.
    is_mismatch: bool = False

    @property
    def is_aborted(self) -> bool:
        """Whether the call has exceeded its time limit, which is the only way to fail without an exception."""
        return self.error is not None and self.exception is None

    @property
    def summary(self) -> str:
        """Why the call has failed, without application data."""
        return self.exception or self.error or ""


@dataclass(slots=True)
class _MethodCounters:
    """The statistics of one command or query."""

    calls: int = 0
    #: The calls that raised an exception.
    failed: int = 0
    #: The failed calls whose exception points to a bug.
    bugs: int = 0
    aborted: int = 0
    slow: int = 0
    seconds: float = 0.0


class Invoker:
    """Runs the application code of one member. ``now`` returns the monotonic time in seconds."""

    def __init__(self, peer_id: str, limits: ObjectLimits, now: Callable[[], float]) -> None:
        self._id = peer_id
        self._limits = limits
        self._now = now
        self._counters: dict[str, _MethodCounters] = {}
        #: How many of the counted calls were queries.
        self.query_count = 0
        # Maps the name of a slow command to the explanation that was logged for it.
        self._causes: dict[str, str] = {}
        # Maps the names of a method and a counter to the time of the counter's last increment, and a description of it.
        self._incidents: dict[tuple[str, str], tuple[float, str]] = {}

    def status(self) -> dict[str, Any]:
        """Return the counters by method, the causes of slow commands, and the latest incident of each kind."""
        counters = {name: asdict(each) for name, each in self._counters.copy().items()}
        incidents = [
            {"command": name, "kind": kind, "detail": detail, "ageSeconds": self._now() - at}
            for (name, kind), (at, detail) in self._incidents.copy().items()
        ]
        return {
            "commands": counters,
            "queryCalls": self.query_count,
            "slowCommands": self._causes.copy(),
            "incidents": incidents,
        }

    def transact(
        self,
        name: str,
        transaction: Transaction,
        function: Callable[..., Any],
        args: tuple[Any, ...] = (),
        *,
        is_bulk: bool = False,
        is_suspect: bool = False,
    ) -> Steps[Outcome]:
        """Run ``function(transaction, *args)``. If the outcome has an error, the caller must discard the transaction.

        ``is_bulk`` selects the larger time and size limits of migrations. ``is_suspect`` selects `_SUSPECT_TIMEOUT`.
        """
        limits = self._limits
        now = self._now
        timeout = limits.upgrade_timeout if is_bulk else limits.command_timeout
        if is_suspect:
            timeout = min(timeout, _SUSPECT_TIMEOUT)
        started_at = now()
        run = partial(self.run_transaction, function, name, transaction, *args, is_bulk=is_bulk)
        if transaction.context.versioning.is_upgrade:
            run = partial(_without_collector, transaction, run, seconds_max=2 * timeout)
        ending = yield TimedCall(run, timeout)
        seconds = now() - started_at
        self.close_transaction(name, transaction, seconds, is_bulk=is_bulk)
        if is_suspect and isinstance(ending, Aborted):
            message = f"{name} was aborted early, because it has recently exceeded ObjectLimits.command_timeout"
            ending = Outcome(refusal(CommandError(message)), error=message)
        limit_name = "upgrade_timeout" if is_bulk else "command_timeout"
        outcome: Outcome = self.report_timeout(name, ending, limit_name) if isinstance(ending, Aborted) else ending
        # Do not count the steps of a migration. They are allowed to be slow, and the `Migrator` reports their failures.
        if not is_bulk:
            self.count([(name, outcome, seconds)])
        return outcome

    def close_transaction(self, name: str, transaction: Transaction, seconds: float, *, is_bulk: bool = False) -> None:
        """Close a transaction that has run for ``seconds``, and may still be running."""
        if seconds >= _SLOW_SECONDS and not is_bulk and name not in self._causes:
            self._explain_slowness(name, transaction, seconds)
        # An upgrade releases its own values. If it was aborted, its thread may still be doing so.
        if not transaction.context.versioning.is_upgrade:
            transaction.close()

    def run_transaction(
        self, function: Callable[..., Any], name: str, transaction: Transaction, *args: Any, is_bulk: bool = False
    ) -> Outcome:
        """Run a function in a transaction, and encode its result and its writes. This never raises."""
        size_max = SIZE_MAX
        transaction.room = MEMORY_MAX
        if is_bulk:
            size_max = self._limits.upgrade_size
            transaction.is_bulk = True
            transaction.room = min(max(MEMORY_MAX, _UPGRADE_MEMORY_FACTOR * size_max), sys.maxsize)
        try:
            value = transaction.run(function, args)
            if transaction.failure is not None:
                raise CommandError(f"{name} changed nothing, because {transaction.failure}")
            result = _encode_result(transaction.scope, name, value)
            if not transaction.writes:
                return Outcome(result)
            record = transaction.pack_in_parts(name) if is_bulk else transaction.pack(name)
            size = len(record) + len(result)
            if size > size_max:
                remedy = "raise ObjectLimits.upgrade_size" if is_bulk else "split the work into several commands"
                raise CommandError(f"{name} would write {size} bytes, but the limit is {size_max}; {remedy}")
        except BaseException as error:
            return self._failure(name, transaction.definition, transaction.scope, error)
        return Outcome(result, record=record)

    def run_query(self, name: str, view: QueryView, target: Target, arguments: bytes) -> Outcome:
        """Run a query, and encode its result. This never raises."""
        try:
            value = view.invoke(target, arguments)
            return Outcome(_encode_result(view.scope, name, value))
        except BaseException as error:
            return self._failure(name, target.definition, view.scope, error)

    def report_timeout(self, name: str, ending: Aborted, limit_name: str = "command_timeout") -> Outcome:
        """Log that a call has exceeded the limit with this name in `ObjectLimits`, and return its outcome."""
        timeout = getattr(self._limits, limit_name)
        message = f"{name} was aborted after {timeout:g} s (ObjectLimits.{limit_name}), and nothing was changed"
        logger.error("%s: %s. It was at:\n%s", self._id, message, ending.stack)
        return Outcome(refusal(CommandError(message)), error=message)

    def count(self, calls: Iterable[tuple[str, Outcome, float]]) -> None:
        """Count calls that have ended. Each has the name of its method, its outcome, and its seconds."""
        for name, outcome, seconds in calls:
            counters = self._counters.get(name)
            if counters is None:
                counters = self._counters.setdefault(name, _MethodCounters())
            counters.calls += 1
            counters.seconds += seconds
            if outcome.error is not None or seconds >= _SLOW_SECONDS:
                self._count_incident(name, counters, outcome, seconds)

    def _count_incident(self, name: str, counters: _MethodCounters, outcome: Outcome, seconds: float) -> None:
        if outcome.is_aborted:
            counters.aborted += 1
            self._incidents[name, "aborted"] = (self._now(), f"{self._limits.command_timeout:g} s")
            return
        if outcome.error is not None:
            counters.failed += 1
        if outcome.is_bug:
            if not counters.bugs:
                logger.error("%s: %s seems to have a bug: %s", self._id, name, outcome.error)
            counters.bugs += 1
            self._incidents[name, "bugs"] = (self._now(), outcome.summary)
        if seconds >= _SLOW_SECONDS:
            counters.slow += 1
            self._incidents[name, "slow"] = (self._now(), f"{seconds * 1e3:.0f} ms")

    def _failure(self, name: str, definition: Definition, scope: Scope | None, error: BaseException) -> Outcome:
        # Describing an exception runs application code, such as its `__str__`, which may raise again. That must be
        # caught here, because an exception that escapes from a `TimedCall` stops the peer.
        try:
            return self._describe_failure(name, definition, scope, error)
        except BaseException:
            message = f"{name} raised {type(error).__name__}, whose details cannot be read"
            return Outcome(refusal(CommandError(message)), error=message, exception=type(error).__name__)

    def _describe_failure(
        self, name: str, definition: Definition, scope: Scope | None, error: BaseException
    ) -> Outcome:
        locations = _locations(error, definition)
        place = f" at {', called from '.join(locations)}" if locations else ""
        try:
            text = f"{type(error).__name__}: {error}"
            # The command ran in another thread or process, so the caller gets no traceback. Add the place as a note.
            existing_notes = getattr(error, "__notes__", ())[:8]
            error.__notes__ = [*existing_notes, f"raised by {name} on {self._id}{place}"]
        except Exception:
            text = shown(error)
        # Replace any surrogates, which UTF-8 cannot encode.
        text = text.encode(errors="replace").decode() + place
        is_bug = isinstance(error, _BUGS) and not _is_deliberate(error.__traceback__, definition)
        is_mismatch = isinstance(error, (DecodeError, SchemaError))
        summary = " at ".join([type(error).__name__, *locations[:1]])
        result = RAISED + definition.codec.encode_error(error, scope)
        return Outcome(result, error=text, exception=summary, is_bug=is_bug, is_mismatch=is_mismatch)

    def _explain_slowness(self, name: str, transaction: Transaction, seconds: float) -> None:
        """Log why a command was slow, if a large attribute or a large scan explains it."""
        size, attribute = transaction.largest_attribute()
        count, collection = transaction.largest_scan()
        # If both are large, blame the one that exceeds its threshold by the greater factor.
        if size >= _LARGE_ATTRIBUTE_SIZE and size / _LARGE_ATTRIBUTE_SIZE >= count / _LARGE_SCAN_COUNT:
            cause = (
                f"it pays for all {size:,} bytes of the plain attribute {attribute}. Make that a Table or a Queue, "
                "which keeps its data"
            )
        elif count >= _LARGE_SCAN_COUNT:
            cause = (
                f"it touches {count:,} items of {collection}. Look them up by key, use range() or prefix() on an "
                "index, or split the work into several commands"
            )
        else:
            return
        self._causes[name] = cause
        logger.warning("%s: %s took %.0f ms, which delays all other commands: %s", self._id, name, seconds * 1e3, cause)


def _without_collector(transaction: Transaction, run: Callable[[], Outcome], seconds_max: float) -> Outcome:
    """Run an upgrade without the garbage collector, which would hold the GIL for seconds over millions of values."""
    # An aborted upgrade may be stuck in a blocking call forever, and never reach the `finally` below. So a timer also
    # enables the collector again.
    fallback = threading.Timer(seconds_max, resume_collector, [transaction])
    fallback.daemon = True
    fallback.start()
    try:
        pause_collector(transaction)
        return run()
    finally:
        # Free the writes in chunks. Freeing all of them at once would also hold the GIL for a long time.
        while transaction.writes:
            del transaction.writes[-1024:]
        resume_collector(transaction)
        fallback.cancel()


def _is_application(frame: FrameType, definition: Definition) -> bool:
    """Return whether a frame runs the code of the application, and not that of a library."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    path = frame.f_code.co_filename
    # With the limited API, which some wheels use, the frames of our compiled modules have no module name.
    if package == "zmqraft" or path.startswith("_speedups"):
        return False
    if path == "<string>" and "__file__" in frame.f_globals:
        return False  # This code was generated for a module, like the methods of a dataclass.
    if not _is_library(path):
        return True
    if package in sys.stdlib_module_names:
        return False
    # The application may be installed like a library. So accept any package that defines a replicated class or a base.
    for cls in definition.classes.values():
        if any(base.__module__.partition(".")[0] == package for base in cls.__mro__):
            return True
    return False


@lru_cache
def _is_library(path: str) -> bool:
    return path.startswith(_STANDARD_LIBRARY) or any(name in path for name in _PACKAGE_DIRECTORIES)


def _locations(error: BaseException, definition: Definition) -> list[str]:
    """Return the files and lines of the application that an exception has passed, innermost first."""
    locations = []
    trace = error.__traceback__
    while trace is not None:
        if _is_application(trace.tb_frame, definition):
            locations.append(f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}")
        trace = trace.tb_next
    locations.reverse()
    return locations[:_FRAME_COUNT_MAX]


def _is_deliberate(trace: TracebackType | None, definition: Definition) -> bool:
    """Return whether an exception comes from a ``raise`` statement of the application or of a recipe."""
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return False
    frame = trace.tb_frame
    # Look at the instruction at which the innermost frame has stopped.
    if not frame.f_code.co_code.startswith(_RAISE, trace.tb_lasti):
        return False
    is_recipe = str(frame.f_globals.get("__name__")).startswith("zmqraft.replicated.recipes.")
    return is_recipe or _is_application(frame, definition)


def _encode_result(scope: Any, name: str, value: object) -> bytes:
    try:
        data, defaults = scope.encode_result(value)
    except (TypeError, ValueError) as error:
        error_class = TypeError if isinstance(error, TypeError) else ValueError
        raise error_class(f"the result of {name}: {error}") from None
    if len(data) > SIZE_MAX:
        raise CommandError(f"the result of {name} has {len(data)} bytes, but the limit is {SIZE_MAX}")
    if defaults:
        return returned(data, defaults)
    # This is what `returned` would do, but saves a function call in the common case.
    result: bytes = RETURNED + data
    return result
