"""Checks that the JetStream stream still holds the log that this node has applied so far.

A changed creation time suggests that the stream was deleted and recreated, but NATS sometimes changes the time of an
intact stream too. The node therefore looks for the last message that it read, and stops if that message is missing or
different.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from shoal.config import Config
from shoal.errors import NotFound, Unavailable
from shoal.jetstream.connection import Connection
from shoal.jetstream.records import LogLost, Record, Replay, decode
from shoal.jetstream.streams import StreamState, ensure_streams, get_message, stream_state
from shoal.raft.messages import Entry

STREAM_FILE: Final = "STREAM"
"""The file in the data directory that holds the creation time of the NATS stream."""
CHECK_S: Final = 1.0
MISSING_MS: Final = 30_000
"""How long entries must be missing from the stream before they count as lost.

A NATS server that has just lost the stream's leadership may respond without the latest entries.
"""

_log = logging.getLogger("shoal.jetstream")


async def open_stream(config: Config, connection: Connection) -> StreamState:
    """Check the JetStream stream, and return its state. Raises LogLost, ConfigError.

    A missing stream is created only if this node has never used one.

    If the stream may have been recreated, the returned `first_seq` is 0. The node then does not consider itself behind,
    and so does not replace its own data with a database copy from NATS.
    """
    created = await remembered(config.data_dir)
    try:
        state = await ensure_streams(connection, create=created is None)
    except NotFound as error:
        raise LogLost(error.detail) from None
    return state if created in {None, state.created} else msgspec.structs.replace(state, first_seq=0)


async def remembered(data_dir: Path) -> str | None:
    """Return the recorded creation time of the NATS stream that this data directory caches, or None."""
    try:
        return await asyncio.to_thread((data_dir / STREAM_FILE).read_text, errors="replace")
    except FileNotFoundError:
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
        self._missing_since_ms: int | None = None
        self._wanted = 0
        self.replicas = 0
        """How many servers stored the stream at the latest check."""
        self.problem: str | None = None
        """The problem that the latest check of the NATS stream found, or None."""

    async def resume(self, replay: Replay, entry: Entry | None) -> Record | None:
        """Check that the journal's last entry matches the record at the same place in the JetStream stream.

        Returns that record, or None if it was purged. Raises LogLost and Unavailable.
        """
        while True:
            body = await self._message(replay.sequence)
            record = None if body is None else decode(body)
            if body is not None:
                replay.compare_last(record, entry)
            await self.check(replay)
            if self._missing_since_ms is None:
                return record
            await asyncio.sleep(CHECK_S)

    async def check(self, replay: Replay) -> int:
        """Check that the NATS stream still contains the last message that `replay` has read.

        Return the stream's first sequence number. Return 0 if the stream or its latest messages seem to be missing.

        Raises LogLost. Raises Unavailable if NATS cannot respond.
        """
        then = Replay(replay.sequence, replay.term)
        then.last_id = replay.last_id
        try:
            state = await stream_state(self._connection, CHECK_S)
            self.replicas = state.replicas
            if state.created != self._created:
                await self._adopt(state.created, then)
            # `state` may be stale, because it can come from a lagging NATS server. So before reporting the last read
            # message as lost, try to fetch it from the NATS stream's leader.
            if then.sequence > state.last_seq and await self._message(then.sequence) is None:
                self._missing(
                    f"the stream ends at entry {state.last_seq}, but this node has {then.sequence} entries"
                )
                return 0
            hole = await self._find_hole(then.sequence + 1, state)
        except NotFound as error:
            self._missing(error.detail)
            return 0
        except Unavailable as error:
            self._missing_since_ms, self.problem = None, error.detail
            raise
        if hole not in {None, self.problem}:
            _log.warning("%s", hole)
        self._missing_since_ms, self.problem = None, hole
        return state.first_seq

    async def _find_hole(self, wanted: int, state: StreamState) -> str | None:
        """Return an error message if this node is stuck because NATS has lost entry `wanted`, otherwise None."""
        stuck, self._wanted = wanted == self._wanted, wanted
        if (
            not stuck
            or not state.first_seq < wanted < state.last_seq
            or await self._message(wanted) is not None
        ):
            return None
        return (
            f"NATS has lost entry {wanted}, so this node waits until a copy of the databases replaces that part of "
            "the log. Check the disks of the NATS servers, and take a backup from a node that is up to date"
        )

    async def _adopt(self, created: str, replay: Replay) -> None:
        if replay.sequence:
            if (body := await self._message(replay.sequence)) is None:
                raise LogLost(f"the stream {self._connection.names.stream} was recreated at {created}")
            replay.compare_last(decode(body))
        await self._remember(created)
        self._created = created

    def _missing(self, problem: str) -> None:
        self.problem, now_ms = problem, self._now_ms()
        if self._missing_since_ms is None:
            self._missing_since_ms = now_ms
            _log.warning(
                "%s; this node stops unless that changes in %d seconds", problem, MISSING_MS // 1_000
            )
        if now_ms - self._missing_since_ms >= MISSING_MS:
            raise LogLost(problem)

    async def _message(self, sequence: int) -> bytes | None:
        if not sequence:
            return None
        found = await get_message(self._connection, self._connection.names.stream, sequence)
        return None if found is None else found[1]
