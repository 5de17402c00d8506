"""Tracks this node's proposals and reads while they wait for a result from Raft."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from shoal.base.futures import resolve
from shoal.errors import NoLeader
from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.store.common.ports import Proposed, Superseded


class Proposals:
    """Tracks this node's proposals until each is committed or superseded."""

    def __init__(self) -> None:
        self._pending: dict[int, tuple[int, Callable[[Proposed | BaseException], None]]] = {}
        """Maps a log index to the term of the proposal and its callback."""

    def add(self, index: int, term: int, done: Callable[[Proposed | BaseException], None]) -> None:
        """Track a proposal. `done` receives `Proposed` on commit, or `Superseded` if it can never commit."""
        self._pending[index] = (term, done)

    def dispatch(self, entries: Sequence[Entry], take: Callable[[Sequence[Entry]], None]) -> None:
        """Pass committed entries to the callback `take` in log order, and complete their pending proposals.

        A command that this node proposed goes only to its proposal's callback, not to `take`.
        """
        if not self._pending:
            take(entries)
            return
        # These entries wait for `take`. They are passed on before each own command, which keeps the order of the log.
        foreign: list[Entry] = []
        for entry in entries:
            term, done = self._pending.pop(entry.index, (0, None))
            # An entry is this node's proposal only if both its index and its term match.
            if done is not None and term == entry.term and entry.kind == Kind.NORMAL:
                if foreign:
                    take(foreign)
                    foreign = []
                done(Proposed(entry.index, entry.term))
                continue
            foreign.append(entry)
            # Either this node's change of the configuration is committed, or another leader's entry has taken the index
            # of a proposal.
            if done is not None:
                done(Proposed(entry.index, entry.term) if term == entry.term else Superseded(entry.term))
            self._supersede_before(entry.term)
        if foreign:
            take(foreign)

    def _supersede_before(self, committed_term: int) -> None:
        """Fail the pending proposals of terms before `committed_term`, because they can no longer be committed."""
        for index in [i for i, (term, _) in self._pending.items() if term < committed_term]:
            self._pending.pop(index)[1](Superseded(committed_term))


class ReadRequests:
    """Batches the reads of one event loop iteration into one read index request.

    The callback `ask` sends the request. It takes the request id, and whether a quorum must confirm the index.
    """

    def __init__(self, ask: Callable[[int, bool], None]) -> None:
        self._ask = ask
        self._loop = asyncio.get_running_loop()
        # Throughout this class, `confirmed` means that a read needs a quorum's confirmation, not that it has one. Reads
        # wait in `_gathering` by that flag, and then in `_asked` by the id of their request.
        self._gathering: dict[bool, list[asyncio.Future[int]]] = {}
        self._asked: dict[int, list[asyncio.Future[int]]] = {}
        self._last_id = 0

    async def index(self, *, confirmed: bool) -> int:
        """Add a read to the batch that is sent next, and return the batch's read index. Raises NoLeader."""
        future: asyncio.Future[int] = self._loop.create_future()
        gathering = self._gathering.setdefault(confirmed, [])
        if not gathering:
            self._loop.call_soon(self._send, confirmed)
        gathering.append(future)
        if (index := await future) < 0:
            raise NoLeader(
                "no leader can be reached: try again, or pass consistency=local to read this node's copy"
            )
        return index

    def _send(self, confirmed: bool) -> None:  # noqa: FBT001 - a callback
        self._last_id += 1
        self._asked[self._last_id] = self._gathering.pop(confirmed)
        self._ask(self._last_id, confirmed)

    def complete(self, read_id: int, index: int) -> None:
        """Complete all reads that are waiting for the request `read_id`.

        `index` is the read index, or -1 if the request failed for lack of a leader.
        """
        for future in self._asked.pop(read_id):
            resolve(future, index)

    def fail_all(self) -> None:
        """Fail all reads in flight with NoLeader."""
        for read_id in list(self._asked):
            self.complete(read_id, -1)
