"""The terms of the log entries, which are all that the core needs from the log.

Terms never decrease along the log (Raft paper, §5.3), so they are run-length encoded: only the first index of each term
is stored. Even a log with millions of entries takes just a few numbers.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from zmqraft.errors import InvariantError


class LogTerms:
    """The terms of the entries from the snapshot's last index to the end of the log."""

    def __init__(
        self,
        *,
        snapshot_index: int = 0,
        snapshot_term: int = 0,
        last_index: int | None = None,
        runs: Iterable[tuple[int, int]] = (),
    ) -> None:
        self.reset(snapshot_index, snapshot_term)
        self.append(snapshot_index if last_index is None else last_index, runs)

    def reset(self, snapshot_index: int, snapshot_term: int) -> None:
        """Replace the whole log with a snapshot."""
        self.snapshot_index = snapshot_index
        self.snapshot_term = snapshot_term
        self.last_index = snapshot_index
        # A *run* is a range of entries with the same term. These parallel lists hold the first index and the term of
        # each run that starts after the snapshot. Entries before the first run have the snapshot's term.
        self._run_starts: list[int] = []
        self._terms: list[int] = []

    @property
    def first_index(self) -> int:
        """The index of the first entry after the snapshot."""
        return self.snapshot_index + 1

    @property
    def last_term(self) -> int:
        """The term of the last entry, or of the snapshot if there is none."""
        return self._terms[-1] if self._terms else self.snapshot_term

    def term_at(self, index: int) -> int | None:
        """Return the term at an index, or None if it is before the snapshot's index or after the last index."""
        if not self.snapshot_index <= index <= self.last_index:
            return None
        run = bisect_right(self._run_starts, index) - 1
        return self._terms[run] if run >= 0 else self.snapshot_term

    def first_index_of_term_at(self, index: int) -> int:
        """Return the first index that has the same term as ``index``."""
        run = bisect_right(self._run_starts, index) - 1
        return self._run_starts[run] if run >= 0 else self.snapshot_index

    def append(self, last_index: int, runs: Iterable[tuple[int, int]]) -> None:
        """Append entries up to ``last_index``. ``runs`` has the (first index, term) of each of their terms."""
        for position, (index, term) in enumerate(runs):
            if position == 0 and index != self.last_index + 1:
                raise InvariantError(f"an entry at index {index} cannot follow the last index {self.last_index}")
            if index > last_index or term < self.last_term:
                raise InvariantError(f"term {term} at index {index} cannot follow term {self.last_term}")
            if term != self.last_term:
                self._run_starts.append(index)
                self._terms.append(term)
        self.last_index = last_index

    def truncate_after(self, index: int) -> None:
        """Remove the entries above ``index``."""
        if not self.snapshot_index <= index <= self.last_index:
            raise InvariantError(f"cannot truncate after {index}, outside {self.snapshot_index} to {self.last_index}")
        kept = bisect_right(self._run_starts, index)
        del self._run_starts[kept:]
        del self._terms[kept:]
        self.last_index = index

    def compact(self, index: int) -> None:
        """Remove the entries up to ``index``, which a snapshot now covers."""
        term = self.term_at(index)
        if term is None:
            raise InvariantError(f"cannot compact up to {index}, outside {self.snapshot_index} to {self.last_index}")
        run = bisect_right(self._run_starts, index)
        del self._run_starts[:run]
        del self._terms[:run]
        self.snapshot_index = index
        self.snapshot_term = term

    def find_conflict(self, runs: Iterable[tuple[int, int]], last_index: int) -> int | None:
        """Return the first index at which both logs have entries with different terms (§5.3), or None.

        ``runs`` gives the terms of the other log's entries, which end at ``last_index``. Entries covered by the
        snapshot are not compared.
        """
        other_runs = list(runs)
        for position, (first, term) in enumerate(other_runs):
            end = last_index
            if position + 1 < len(other_runs):
                next_first, _ = other_runs[position + 1]
                end = next_first - 1
            index = max(first, self.first_index)
            while index <= min(end, self.last_index):
                if self.term_at(index) != term:
                    return index
                # The rest of this local run has the same term, so skip to the next run.
                run = bisect_right(self._run_starts, index)
                if run == len(self._run_starts):
                    break
                index = self._run_starts[run]
        return None
