"""Matches committed entries with the proposals of this node, so that each proposer learns its outcome."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.store.common.ports import Proposed, Superseded


class Proposals:
    """The entries that this node has proposed, and that are neither committed nor superseded yet."""

    def __init__(self) -> None:
        self._pending: dict[int, tuple[int, Callable[[Proposed | BaseException], None]]] = {}

    def add(self, index: int, term: int, done: Callable[[Proposed | BaseException], None]) -> None:
        """Remember a proposal. `done` gets `Proposed` when it is committed, or `Superseded` when it never will be."""
        self._pending[index] = (term, done)

    def dispatch(self, entries: Sequence[Entry], take: Callable[[Sequence[Entry]], None]) -> None:
        """Report committed entries in the order of the log. `take` gets all but this node's own commands."""
        if not self._pending:
            take(entries)
            return
        foreign: list[Entry] = []
        for entry in entries:
            term, done = self._pending.pop(entry.index, (0, None))
            if done is not None and term == entry.term and entry.kind == Kind.NORMAL:
                if foreign:
                    take(foreign)
                    foreign = []
                done(Proposed(entry.index, entry.term))
                continue
            foreign.append(entry)
            if done is not None:
                done(Proposed(entry.index, entry.term) if term == entry.term else Superseded(entry.term))
            self._supersede_before(entry.term)
        if foreign:
            take(foreign)

    def _supersede_before(self, committed_term: int) -> None:
        """Fail pending proposals of earlier terms: after a commit of a later term, they can no longer be committed."""
        for index in [i for i, (term, _) in self._pending.items() if term < committed_term]:
            self._pending.pop(index)[1](Superseded(committed_term))
