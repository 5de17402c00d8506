"""One append channel: a WebSocket to one node, with the messages of `shoal.model.append_frames`.

The appends that begin in the same iteration of the event loop travel in one frame. A frame waits neither for a timer
nor, within `FRAMES_IN_FLIGHT`, for the response to another one.

`send` adds an append to the last frame in `_unsent`. `_frames` moves frames from there to `_in_flight`, and `_receive`
pairs each response with the oldest frame in flight. `_overdue` handles a frame that has waited on a silent connection,
and `_finish_all` those that are left when the connection ends.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Final
from zlib import crc32

import msgspec

from shoal.base import futures, timeouts
from shoal.base.silence import LOOKS, Traffic
from shoal.client import wire
from shoal.client.channel import EARLY_S, Channel, Opening
from shoal.client.http_request import lost_connection
from shoal.client.problems import error_of
from shoal.errors import ShoalError
from shoal.model import append_frames as frames
from shoal.model.append_frames import Stored

APPEND_BYTES: Final = frames.FRAME_BYTES - 3
"""How many bytes of appends fit into a frame, after the head of its list."""

Outcome = Stored | ShoalError | None
"""What became of an append. None means that the node has not applied it, and that it must be sent as a request."""
Progress = Outcome | asyncio.Future[Outcome]
"""An outcome, or a future for the outcome if the node is slow to respond."""


class _Frame:
    __slots__ = ("appends", "began_s", "callers", "checksum", "end_s", "is_overdue", "patience_s", "size")

    def __init__(self, began_s: float, patience_s: float, end_s: float) -> None:
        self.began_s = began_s
        self.patience_s = patience_s
        """How long the callers wait on a silent connection."""
        self.end_s = end_s
        """The event loop's time at which the callers stop waiting, even if the connection moves."""
        self.is_overdue = False
        # These two lists run in parallel: `callers[i]` receives the outcome of `appends[i]`.
        self.appends: list[msgspec.Raw] = []
        self.callers: list[asyncio.Future[Progress]] = []
        self.size = 0
        # This is the CRC of the frame as it was sent. A response that has a checksum must repeat it.
        self.checksum = 0

    def finish(self, outcome: Callable[[], Outcome]) -> None:
        for caller in self.callers:
            futures.resolve(caller, outcome())

    def leave_out_cancelled(self) -> None:
        if any(map(asyncio.Future.done, self.callers)):
            kept = [index for index, caller in enumerate(self.callers) if not caller.done()]
            self.appends, self.callers = [self.appends[i] for i in kept], [self.callers[i] for i in kept]


def _later_bytes(in_flight: deque[_Frame]) -> int:
    return sum(frame.size for frame in in_flight) - in_flight[0].size if in_flight else 0


class AppendChannel(Channel):
    """Carries appends. If it is closed, those in flight fail with an unknown outcome.

    With `on_trial`, appends do not wait for the connection, because the node has refused one before.
    """

    def __init__(self, opening: Opening, history: str, *, on_trial: bool) -> None:
        super().__init__(opening, "append channel")
        # This becomes true when the connection opens, and with each response. It becomes false when an unsent frame is
        # overdue.
        self.accepts = not on_trial
        self.history = history
        """The store's history id, which each response updates."""
        self.gathering: _Frame | None = None
        """The frame that further appends can still join."""
        self.traffic = Traffic(opening.exchange.traffic, partial(_later_bytes, in_flight := deque[_Frame]()))
        """Moves with each response, and while the oldest frame in flight is on its way."""
        self._unsent: deque[_Frame] = deque()
        self._in_flight = in_flight
        self._failure: Callable[[], Outcome] = partial(lost_connection, self.node.url)
        """Makes the outcome of an append that is in flight when the connection ends."""

    @property
    def is_idle(self) -> bool:
        return not (self._unsent or self._in_flight)

    def send(self, append: bytes, now_ms: int, patience_ms: int, total_ms: float) -> asyncio.Future[Progress]:
        """Queue an encoded append. The future completes after `patience_ms` of silence, or `total_ms`, at the latest.

        It may be cancelled.
        """
        frame = self.gathering
        if (
            frame is None
            or len(frame.appends) == frames.FRAME_APPENDS
            or frame.size + len(append) > APPEND_BYTES
        ):
            now_s = self._loop.time()
            frame = self.gathering = _Frame(now_s, patience_ms / 1000, now_s + total_ms / 1000)
            if (due_s := min(frame.end_s, now_s + frame.patience_s / LOOKS)) < self._timer_s:
                self._check_at(due_s)
            self.used_ms = now_ms
            self._unsent.append(frame)
            self._wake_writer()
        frame.appends.append(msgspec.Raw(append))
        frame.size += len(append)
        frame.callers.append(caller := self._loop.create_future())
        return caller

    def _stop_accepting(self) -> None:
        super()._stop_accepting()
        self.gathering = None

    def _check(self) -> None:
        now_s = self._loop.time()
        next_s = inf
        # As requests, several frames of appends would starve each other on a slow link, and reach no other node.
        is_burst = self.traffic.socket is None and len(self._unsent) > 1 and self._nodes.has_no_alternative
        opening_s = timeouts.SHORT.probe_ms / 1000 if is_burst else 0
        for frame in (*self._in_flight, *self._unsent):
            if frame.is_overdue:
                continue
            due_s = min(
                frame.end_s,
                self._loop.time() + self.traffic.left_s(max(frame.patience_s, opening_s), frame.began_s),
            )
            if due_s <= now_s + EARLY_S:
                frame.is_overdue = True
                self._overdue(frame)
            else:
                next_s = min(next_s, due_s, now_s + frame.patience_s / LOOKS)
        self._check_at(next_s)

    def _overdue(self, frame: _Frame) -> None:
        """Let the callers try another node too. If the frame has not left yet, they send only requests."""
        if frame in self._in_flight:
            # Each caller's future gets a second future as its result. That one will receive the late outcome.
            first, frame.callers = frame.callers, [self._loop.create_future() for _ in frame.callers]
            for caller, late in zip(first, frame.callers, strict=True):
                late.add_done_callback(self._close_if_abandoned)
                if caller.cancelled():
                    late.cancel()
                futures.resolve(caller, late)
        # The frame is in neither queue if an earlier overdue frame has already caused `_give_back`.
        elif frame in self._unsent:
            self._nodes.failed(self.node, self._now_ms())
            self._give_back()

    def _close_if_abandoned(self, late: asyncio.Future[Progress]) -> None:
        """Keep the frames that nobody awaits from arriving much later, such as when a partition heals."""
        if (
            late.cancelled()
            and self._in_flight
            and all(caller.done() for each in self._in_flight for caller in each.callers)
        ):
            self.close()

    def _give_back(self) -> None:
        """Stop accepting appends, and tell the callers of all unsent ones to send them as requests."""
        self._stop_accepting()
        while self._unsent:
            self._unsent.popleft().finish(lambda: None)

    def _finish_all(self) -> None:
        self._give_back()
        if self._in_flight and not self._has_responded:  # some proxies pass only the handshake
            self.refused = True
        while self._in_flight:
            self._in_flight.popleft().finish((lambda: None) if self._ignored_the_rest else self._failure)

    def _opened(self, socket: object) -> None:
        self.traffic.uses(socket)
        self.traffic.moved()
        self.accepts = True

    def _frames(self) -> Iterator[bytes]:
        while self._unsent and len(self._in_flight) < frames.FRAMES_IN_FLIGHT:
            frame = self._unsent.popleft()
            if frame is self.gathering:
                self.gathering = None
            frame.leave_out_cancelled()
            if frame.callers:
                self._in_flight.append(frame)
                frame.checksum = crc32(encoded := frames.encode(frame.appends))
                yield encoded

    def _receive(self, message: bytes) -> bool:
        if not self._in_flight:
            return False
        frame = self._in_flight[0]
        try:
            response = frames.decode_outcomes(message)
            if response.checksum not in {None, frame.checksum}:
                return False  # The response is to another frame, so the connection counts as lost.
            outcomes = [*zip(frame.callers, response.outcomes, strict=True)]
        except (msgspec.MsgspecError, ValueError) as error:
            self._failure = partial(wire.not_understood, error)
            self.refused = True
            return False
        self._in_flight.popleft()
        self.traffic.moved()
        self._nodes.responded(self.node, response.node_id, "leader" if response.leads else "follower")
        self.accepts = True
        self.history = response.history
        for caller, outcome in outcomes:
            if not caller.done():
                # An outcome in bytes is an encoded error, like the body of a refused request.
                caller.set_result(error_of(500, outcome) if isinstance(outcome, bytes) else outcome)
        if self._unsent:
            self._wake_writer()
        return True
