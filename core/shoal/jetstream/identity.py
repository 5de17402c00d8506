"""Checks that the JetStream stream still holds the log that this node has applied so far.

A changed creation time suggests that the stream was deleted and recreated, but NATS sometimes changes the time of an
intact stream too. A stream that was restored from an older state keeps its time. The node therefore looks for the last
message that it read, and raises LogLost if that message is missing or different.
"""

# A `Replay` is the node's place in the stream: the `sequence` number and the random id of the last message that it has
# read, and its term. `sequence` is 0 if it has read nothing. `compare_last` raises LogLost if it is given another
# message than that one. After a restart the id is unknown, so `resume` also compares the journal's last entries with
# their messages. `yields` says whether a message could have produced an entry.

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from shoal.config import Config
from shoal.errors import NotFound, Unavailable
from shoal.jetstream.connection import PATIENCE_S, Connection, remembered
from shoal.jetstream.records import LogLost, Record, Replay, decode, differs_at, yields
from shoal.jetstream.rescue import describe_gap
from shoal.jetstream.streams import StreamState, ensure_streams, get_message, last_message, stream_state
from shoal.raft.messages import Entry

LOST: Final = "lost"
"""Replaces the creation time once the stream has lost this node's entries, so that a restart does not forget that."""
CHECK_S: Final = 1.0
MISSING_MS: Final = 10_000
"""How long entries must be missing from the stream before they count as lost.

A NATS server that has just lost the stream's leadership may respond without the latest entries.
"""

_log = logging.getLogger("shoal.jetstream")


async def open_stream(config: Config, connection: Connection) -> StreamState | None:
    """Check the JetStream stream, and return its state, or None if it is missing. Raises ConfigError.

    A missing stream is created only if this node has never used one.
    """
    try:
        return await ensure_streams(connection, create=await remembered(config.data_dir) is None)
    except NotFound:
        return None


class StreamWatch:
    """Detects that the JetStream stream was deleted, recreated or truncated.

    `remember` is called to save the stream's creation time when that changes.
    """

    def __init__(
        self,
        connection: Connection,
        created: str,
        remember: Callable[[str], Awaitable[object]],
        now_ms: Callable[[], int],
    ) -> None:
        self._connection = connection
        self._created = created
        self._remember = remember
        self._now_ms = now_ms
        # This is when the checks began to miss the node's entries. It is reset when a check finds them, and also when
        # NATS does not respond, so that an outage does not count towards `MISSING_MS`.
        self._missing_since_ms: int | None = None
        self._wanted = 0
        """The entry that the node needed next at the previous check. If it still does, the node is stuck."""
        self._compared_reconnects = connection.client.stats["reconnects"]
        """The count of reconnects at the last successful check. After another, the last message is compared again."""
        self.state = StreamState(created, 0, 0, 0)
        """The state of the stream at the latest check."""
        self.problem: str | None = None
        """The problem that the latest check of the NATS stream found, or None."""
        self.has_hole = False
        """Whether the stream lacks the node's next entry, although it has earlier ones."""

    @property
    def is_missing(self) -> bool:
        """Whether the stream seemed to lack this node's latest entries at the latest check."""
        return self._missing_since_ms is not None

    async def resume(self, replay: Replay, tail: Sequence[Entry] = ()) -> Record | None:
        """Check that the stream continues this node's log, which ends with the entries in `tail`.

        Returns the record of the last entry, or None if it was purged. Raises LogLost and Unavailable.
        """
        await self.check(replay, starting=True)
        last = None
        if (body := await self._message(replay.sequence)) is not None:
            replay.compare_last(last := decode(body), tail[-1] if tail else None)
            await self._compare_term(replay, last)
            if (following := await self._message(replay.sequence + 1)) is not None:
                # Try the next message on a copy of `replay`. This raises LogLost if it does not follow the last one.
                _position(replay).add(decode(following))
        if tail:
            await self._compare_tail(tail)
        if self._created == LOST:
            await self._save(self.state.created)
        return last

    async def _compare_term(self, replay: Replay, last: Record | None) -> None:
        """Raise LogLost if the stream has never reached this node's term."""
        names = self._connection.names
        # A last message of an older term may be harmless: it came late from a former leader, and every node skips it.
        # But each term begins with a *claim*. If the latest claim is older too, this is another history.
        if last is not None and last.term < replay.term:
            found = await last_message(self._connection, names.stream, f"{names.log}.claim")
            if found and (claim := decode(found[1])) and claim.term < replay.term:
                raise differs_at(replay.sequence)

    async def _compare_tail(self, tail: Sequence[Entry]) -> None:
        """Raise LogLost if the journal's last entries differ from their messages."""
        names = self._connection.names
        # No-op entries all look alike, so `tail` reaches back to the last entry with data if it can. That entry must
        # match, and the stream must have no data where the journal has only the no-ops after it.
        first = tail[0].index
        following = await get_message(self._connection, names.stream, first + 1, f"{names.log}.entry")
        # `following` is (index, body) or None. A message that is purged, or lies beyond `tail`, proves nothing.
        for index, body in ((first, await self._message(first)), following or (0, None)):
            if body is not None and index <= tail[-1].index and not yields(decode(body), tail[index - first]):
                raise differs_at(index)

    async def has_returned(self, replay: Replay, tail: Sequence[Entry]) -> bool:
        """Whether a lost stream is back, and continues this node's log. Raises Unavailable."""
        try:
            await self.resume(_position(replay), tail)
        except LogLost:
            return False
        return True

    async def note_loss(self) -> None:
        """Remember that the stream has lost this node's entries. Only the node's last message can disprove that."""
        await self._save(LOST)

    async def check(self, replay: Replay, *, starting: bool = False) -> int:
        """Check that the NATS stream still contains the last message that `replay` has read.

        Return the stream's first sequence number. Return 0 if the stream or its latest messages seem to be missing.

        Raises LogLost once they have been missing for `MISSING_MS`, or at once if the node is `starting`. Raises
        Unavailable if NATS cannot respond.
        """
        # The node reads on during the awaits below, so the stream is compared with its position from before them.
        then = _position(replay)
        reconnects = self._connection.client.stats["reconnects"]
        try:
            state = self.state = await stream_state(self._connection, PATIENCE_S if starting else CHECK_S)
            if state.created != self._created:
                await self._adopt(state, then)
            # `state` may be stale, because it can come from a lagging NATS server. So before reporting the last read
            # message as lost, try to fetch it from the NATS stream's leader.
            is_short = then.sequence > state.last_seq
            if is_short or self.is_missing or reconnects != self._compared_reconnects:
                if (body := await self._message(then.sequence)) is not None:
                    then.compare_last(decode(body))
                elif is_short:
                    raise NotFound(
                        f"the stream ends at entry {state.last_seq}, but the node has {then.sequence} entries"
                    )
            hole = await self._find_hole(then.sequence + 1, state)
        except NotFound as error:
            if then.sequence:
                self._missing(error.detail, 0 if starting else MISSING_MS)
            else:  # this node has nothing to lose, like one that starts for the first time
                await ensure_streams(self._connection)
            return 0
        except Unavailable as error:
            self._missing_since_ms = None
            self.problem = error.detail
            raise
        if hole not in {None, self.problem}:
            _log.warning("%s", hole)
        self._missing_since_ms = None
        self.problem = hole
        self.has_hole = hole is not None
        self._compared_reconnects = reconnects
        return state.first_seq

    async def _find_hole(self, wanted: int, state: StreamState) -> str | None:
        """Return an error message if this node is stuck because NATS has lost entry `wanted`, otherwise None."""
        stuck = wanted == self._wanted
        self._wanted = wanted
        if (
            not stuck
            or not state.first_seq < wanted <= state.last_seq
            or await self._message(wanted) is not None
        ):
            return None
        return describe_gap(wanted, self._connection.names.cluster_id)

    async def _adopt(self, state: StreamState, replay: Replay) -> None:
        """Accept a changed creation time if the stream still has the last message that was read. Raises LogLost."""
        # If the node's last message is gone, the stream may merely have been purged beyond it. That explanation is not
        # accepted once the stream is marked as LOST.
        if replay.sequence:
            if (body := await self._message(replay.sequence)) is not None:
                replay.compare_last(decode(body))
            elif self._created != LOST and state.first_seq > replay.sequence + 1:
                # The node must catch up from a database copy, which is compared with its events before it is installed.
                return
            elif self._created == LOST:
                raise LogLost(f"the stream {self._connection.names.stream} lacks entry {replay.sequence}")
            else:
                raise LogLost(f"the stream {self._connection.names.stream} was recreated at {state.created}")
        # Only `resume` removes the mark LOST, after it has compared the journal too.
        if self._created != LOST:
            await self._save(state.created)

    async def _save(self, created: str) -> None:
        await self._remember(created)
        self._created = created

    def _missing(self, problem: str, patience_ms: int) -> None:
        self.problem = problem
        now_ms = self._now_ms()
        if self._missing_since_ms is None:
            self._missing_since_ms = now_ms
        if now_ms - self._missing_since_ms >= patience_ms:
            raise LogLost(problem)

    async def _message(self, sequence: int) -> bytes | None:
        if not sequence:
            return None
        found = await get_message(self._connection, self._connection.names.stream, sequence)
        return None if found is None else found[1]


def _position(replay: Replay) -> Replay:
    """Return a replay at the same position, which stays there while `replay` reads on."""
    then = Replay(replay.sequence, replay.term)
    then.last_id = replay.last_id
    return then
