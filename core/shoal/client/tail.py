"""Follows the events of a store with server-sent events, and resumes after a lost connection.

Each connection asks for the events after the last position received, in the same history of the store. The caller
therefore sees each event once, whichever node sends it. The attempts at the first connection are limited (`_Start`).
After that, the tail reconnects for as long as the errors are retryable.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator

from msgspec.structs import replace

from shoal.client import wire
from shoal.client.calls import Options
from shoal.client.node_selection import Endpoint, NodePool
from shoal.client.problems import error_of
from shoal.client.retry import awaits_election
from shoal.client.selections import filter_params, fits_parameters, require_int, stream_path, time_params
from shoal.client.sse import Message, Parser
from shoal.client.transport import HttpTransport
from shoal.errors import BeginningRemoved, ShoalError, ShuttingDown, Unreachable
from shoal.model import event_json
from shoal.model.reads.query import Matches, compile_filter, compile_within_stream
from shoal.model.time.timestamps import beginning_of
from shoal.store.api import Streams
from shoal.store.common.checks import check_history
from shoal.store.common.gaps import ACCEPT_REMOVALS, EXISTING, accepted_at_start
from shoal.store.common.spans import Span, one_history
from shoal.store.common.tails import Batch, BatchedTail
from shoal.types import CaughtUp, Event, EventFilter


class RemoteTail:
    """Reads events live from a remote store, until the caller stops iterating or a non-retryable error occurs."""

    def __init__(
        self,
        transport: HttpTransport,
        streams: Streams,
        selection: EventFilter,
        stream_id: str | None,
        history: str | None,
        *,
        allow_removed: bool,
    ) -> None:
        self._transport = transport
        self._streams = streams
        self._allow_removed = allow_removed
        self._accepted: int | None = 0
        """The removals that the next connection accepts. None stands for all that there are."""
        self._path = "/events" if stream_id is None else stream_path(stream_id)
        # This is called only to refuse a filter with `until`.
        beginning_of(selection)
        self._since = selection.since
        self._params = _params(selection) if stream_id is None else time_params(selection.since, None)
        self._matches = _matches(selection, stream_id)
        # A stream's id is also a pattern that matches the stream.
        self._selection = selection if stream_id is None else replace(selection, stream_pattern=stream_id)
        self._span = Span(history or "")
        """Holds the id of the history to which `_position` belongs, or "" until that is known."""
        self._position = 0
        """The position after which the next connection resumes. It also passes the events that are filtered out."""
        self._caught_up = False
        self._lost = False
        """Whether `on_tail` was last told that the connection is lost."""

    def run(self, after: int | None) -> BatchedTail:
        """Yield the events after position `after`, or only new events if `after` is None.

        Yields one CaughtUp between the events that were already stored and the new events.
        """
        return BatchedTail(self._batches(after), asks_start=after is None)

    async def _batches(self, after: int | None) -> AsyncGenerator[Batch, None]:
        check_history(self._span.history)
        self._accepted = accepted_at_start(after, self._since)
        if after is None:
            # The response that gives the head also stores its history id in `_span`, so that the two belong together.
            with one_history(self._span):
                after = await self._head() if self._since is None else 0
            # The empty batch tells `BatchedTail` that the starting position is fixed.
            yield ()
        elif after:
            # Unless the caller names a history, assume that its position is from the first one that this client saw.
            # After a restore, the node then refuses the position, instead of resuming at an unrelated event.
            self._span.history = self._span.history or self._transport.history
        self._position = require_int(after, "after")
        options = self._transport.options
        nodes = self._transport.nodes
        first_attempts: _Start | None = _Start(nodes, options)
        failures = 0
        while True:
            node = first_attempts.pick() if first_attempts else nodes.pick(options.clock.monotonic_ms())
            try:
                async with self._transport.listen(
                    node, self._path, self._params, self._headers(), self._span.history
                ) as (self._span.history, chunks):
                    first_attempts = None
                    parser = Parser()
                    async for chunk in chunks:
                        batch: list[Event | CaughtUp] = []
                        try:
                            for message in parser.feed(chunk):
                                item = self._take(message)
                                # Only a message that is no error shows that the tail continues without a gap.
                                if failures:
                                    failures = 0
                                    self._notify(None)
                                if item is not None:
                                    batch.append(item)
                        finally:  # an error must not overtake the events before it
                            if batch:
                                yield batch
                broken: ShoalError = Unreachable(f"{node.url} ended the stream")
            except BeginningRemoved as gap:
                await self._pass_if_not_selected(gap)
                continue
            except ShoalError as error:
                if not error.retryable or (isinstance(error, ShuttingDown) and self._transport.is_closed):
                    raise
                broken = error
            failures += 1
            now_ms = options.clock.monotonic_ms()
            nodes.failed(node, now_ms)
            has_untried = nodes.has_untried(now_ms, ())
            if first_attempts:
                # An untried node is tried at once. After that, the pause grows with the number of failures.
                pause_ms = first_attempts.pause_ms(broken, 0 if has_untried else failures)
            else:
                self._notify(broken)
                pause_ms = 0 if has_untried else options.retry.pause_ms(failures, options.random)
            if pause_ms:
                await options.sleep(pause_ms / 1000)

    async def _head(self) -> int:
        return (await self._streams.read_events(EventFilter(), count=1, direction="backward")).head

    def _headers(self) -> dict[str, str]:
        headers = {"Last-Event-ID": str(self._position)}
        if not self._allow_removed:
            headers[ACCEPT_REMOVALS] = EXISTING if self._accepted is None else str(self._accepted)
        return headers

    async def _pass_if_not_selected(self, gap: BeginningRemoved) -> None:
        """Raise `gap`, unless it has only events that the client would have filtered out."""
        if self._matches is None:
            raise gap
        page = await self._streams.read_events(
            self._selection,
            self._position,
            1,
            history=self._span.history,
            accept_removals=self._accepted or 0,
        )
        if page.removed_through:
            raise gap
        self._accepted = gap.facts["removals"]

    def _notify(self, broken: ShoalError | None) -> None:
        """Call the `on_tail` callback when the connection is lost or restored, but not for each failed reconnect."""
        # This is true if a lost connection is back, or a working one has broken.
        if self._lost is (broken is None):
            self._lost = broken is not None
            self._transport.options.on_tail(broken)

    def _take(self, message: Message) -> Event | CaughtUp | None:
        """Decode a message into an event or CaughtUp. Return None if there is nothing new to yield."""
        if message.event == "caught-up":
            position = wire.decode(message.data, wire.CaughtUpMessage).position
            self._position = max(self._position, position)
            if self._caught_up:
                return None
            self._caught_up = True
            return CaughtUp(position)
        if message.event == "checked":
            checked = wire.decode(message.data, wire.CheckedMessage)
            self._position = max(self._position, checked.position)
            self._accepted = checked.removals
        # The node ends the stream with an encoded error.
        if message.event == "end":
            raise error_of(500, message.data)
        if message.event != "message":
            return None
        event = wire.decode(message.data, event_json.ReadEvent).event()
        if event.position <= self._position:
            return None
        self._position = event.position
        # Make the client's later reads include this event, on any node. Those reads use the latest history that the
        # client has seen, in which a position of another history would mean nothing.
        if self._span.history == self._transport.latest_history:
            self._transport.record_position(event.position)
        return (
            event
            if self._matches is None
            or event.lost
            or self._matches(event.stream_id, event.event_type, event.tags)
            else None
        )


class _Start:
    """Limits the attempts at a tail's first connection by time and number, as for an ordinary call."""

    def __init__(self, nodes: NodePool, options: Options) -> None:
        self._nodes = nodes
        self._options = options
        self._deadline_ms = options.clock.monotonic_ms() + options.retry_ms
        self._attempts = 0
        self._waited_for: set[Endpoint] = set()
        """The nodes that were tried while there was no alternative, and so got the long timeout for connecting."""

    def pick(self) -> Endpoint:
        """Choose the node for the next attempt."""
        # `pick` avoids the `busy` nodes, so that each other node gets its long attempt first.
        node = self._nodes.pick(self._options.clock.monotonic_ms(), busy=self._waited_for)
        if self._nodes.has_no_alternative:
            self._waited_for.add(node)
        return node

    def pause_ms(self, error: ShoalError, rounds: int) -> int:
        """Return the pause after a failure, which is none for 0 `rounds`. Raises `error` after the last attempt."""
        nodes = self._nodes
        options = self._options
        # The lack of a leader passes by itself, so it uses up time but no attempt.
        if not awaits_election(error):
            self._attempts += 1
        # Usually only time limits a call. Attempts count if the caller asks for that, or if the address may be wrong.
        if options.counts_attempts(nodes) and self._attempts >= options.retry.attempts * len(nodes):
            raise error
        left_ms = self._deadline_ms - options.clock.monotonic_ms()
        pause_ms = options.pause_ms(error, rounds, left_ms) if rounds else 0
        # Without an explicit timeout, each node gets one long attempt to connect, even beyond the deadline.
        may_be_slow = options.timeout_ms is None and not self._waited_for.issuperset(nodes)
        if pause_ms >= left_ms and not may_be_slow:
            raise error
        return pause_ms


def _params(selection: EventFilter) -> dict[str, str]:
    """Return URL parameters for the part of the filter that the node can apply. The client applies the rest."""
    if fits_parameters(selection):
        return filter_params(selection)
    chosen = EventFilter(
        stream_pattern=selection.stream_pattern, system=selection.system, since=selection.since
    )
    return filter_params(chosen)


def _matches(selection: EventFilter, stream_id: str | None) -> Matches | None:
    """Return a predicate for filtering events on the client, or None if the node applies the whole filter."""
    if stream_id is None:
        return None if fits_parameters(selection) else compile_filter(selection)
    return compile_within_stream(selection)
