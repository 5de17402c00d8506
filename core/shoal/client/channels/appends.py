"""One append channel: a WebSocket to one node, with the messages of `shoal.model.append_frames`.

The appends that begin in the same iteration of the event loop travel in one frame. A frame waits neither for a timer
nor, within `FRAMES_IN_FLIGHT`, for the response to another one.

`send` adds an append to the last frame in `_unsent`. `_frames` moves frames from there to `_in_flight`, and `_receive`
pairs each response with the oldest frame in flight. `_overdue` and later `_time_out` handle a frame that waits on a
silent connection, and `_finish_all` those that are left when the connection ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final
from zlib import crc32

import msgspec

from shoal.base import timeouts
from shoal.base.futures import resolve
from shoal.base.silence import Traffic
from shoal.client import wire
from shoal.client.calls import Attempt
from shoal.client.channels.base import Channel, Opening
from shoal.client.http_request import lost_connection
from shoal.client.problems import error_of
from shoal.errors import ShoalError, Timeout
from shoal.model import append_frames as frames
from shoal.model.append_frames import Stored

APPEND_BYTES: Final = frames.FRAME_BYTES - 3
"""How many bytes of appends fit into a frame, after the head of its list."""

Outcome = Stored | ShoalError | None
"""What became of an append. None means that the node has not applied it, and that it must be sent as a request."""
Caller = Attempt[Any]


class _Frame:
    __slots__ = ("appends", "began_s", "callers", "checksum", "first", "is_overdue", "patience_s", "size")

    def __init__(self, began_s: float, patience_s: float, first: Caller) -> None:
        self.began_s = began_s
        self.patience_s = patience_s
        """After this much silence, the frame is overdue."""
        self.first = first
        """The frame has the time limit of this attempt."""
        self.is_overdue = False
        # These two lists run in parallel: `callers[i]` receives the outcome of `appends[i]`.
        self.appends: list[msgspec.Raw] = []
        self.callers: list[Caller] = []
        self.size = 0
        # This is the CRC of the frame as it was sent. A response that has a checksum must repeat it.
        self.checksum = 0

    def depart(self) -> None:
        """Leave out the appends that were cancelled, and note that the others may reach the node."""
        for index, caller in reversed([*enumerate(self.callers)]):
            if caller.has_ended or caller.waker.cancelled():
                del self.appends[index], self.callers[index]
            else:
                caller.connected = True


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

    def send(self, append: bytes, now_ms: int, patience_ms: int, attempt: Caller) -> bool:
        """Take an attempt with its encoded append. Return False if it must be a request."""
        if not self.accepts:
            return False
        frame = self.gathering
        if (
            frame is None
            or len(frame.appends) == frames.FRAME_APPENDS
            or frame.size + len(append) > APPEND_BYTES
        ):
            frame = self.gathering = _Frame(self._loop.time(), patience_ms / 1000, attempt)
            limit_s = min(patience_ms, attempt.limit_ms) / 1000
            self._watch.add(
                frame, limit_s, partial(self._until_overdue_s, frame), partial(self._overdue, frame)
            )
            self.used_ms = now_ms
            self._unsent.append(frame)
            self._wake_writer()
        frame.appends.append(msgspec.Raw(append))
        frame.size += len(append)
        frame.callers.append(attempt)
        attempt.traffic = self.traffic
        attempt.started_s = frame.began_s
        attempt.on_abandon = self._close_if_abandoned
        attempt.reports_silence = True
        return True

    def _stop_accepting(self) -> None:
        super()._stop_accepting()
        self.gathering = None

    def _until_overdue_s(self, frame: _Frame) -> float:
        # As requests, several frames of appends would starve each other on a slow link, and reach no other node.
        is_burst = self.traffic.socket is None and len(self._unsent) > 1 and self._nodes.has_no_alternative
        patience_s = max(frame.patience_s, timeouts.SHORT.probe_ms / 1000 if is_burst else 0)
        return min(self.traffic.left_s(patience_s, frame.began_s), frame.first.left_s())

    def _overdue(self, frame: _Frame) -> None:
        """Let the callers try another node too. If the frame has not left yet, they send only requests."""
        if frame in self._in_flight:
            frame.is_overdue = True
            for caller in frame.callers:
                if not caller.has_ended:
                    resolve(caller.waker, None)
            limit_s = min(frame.patience_s, max(0, frame.first.left_s()))
            self._watch.add(frame, limit_s, frame.first.left_s, partial(self._time_out, frame))
            self._close_if_abandoned()
        else:
            self._nodes.failed(self.node, self._now_ms())
            self._give_back()

    def _time_out(self, frame: _Frame) -> None:
        url = self.node.url
        message = f"{url} did not respond within {frame.first.limit_ms} ms"
        self._finish(frame, partial(Timeout, message, outcome="unknown", url=url))
        self.close()

    def _close_if_abandoned(self) -> None:
        """Keep the overdue frames that nobody awaits from arriving much later, such as when a partition heals."""
        in_flight = self._in_flight
        if (
            in_flight
            and in_flight[0].is_overdue
            and all(each.has_ended for frame in in_flight for each in frame.callers)
        ):
            self.close()

    def _finish(self, frame: _Frame, outcome: Callable[[], Outcome]) -> None:
        self._watch.discard(frame)
        for caller in frame.callers:
            caller.end(outcome())

    def _give_back(self) -> None:
        """Stop accepting appends, and tell the callers of all unsent ones to send them as requests."""
        self._stop_accepting()
        while self._unsent:
            self._finish(self._unsent.popleft(), lambda: None)

    def _finish_all(self) -> None:
        self._give_back()
        if self._in_flight and not self._has_responded:  # some proxies pass only the handshake
            self.refused = True
        while self._in_flight:
            self._finish(
                self._in_flight.popleft(), (lambda: None) if self._ignored_the_rest else self._failure
            )

    def _opened(self, socket: object) -> None:
        self.traffic.uses(socket)
        self.traffic.moved()
        self.accepts = True

    def _frames(self) -> Iterator[bytes]:
        while self._unsent and len(self._in_flight) < frames.FRAMES_IN_FLIGHT:
            frame = self._unsent.popleft()
            if frame is self.gathering:
                self.gathering = None
            frame.depart()
            if not frame.callers:
                self._watch.discard(frame)
                continue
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
        self._watch.discard(self._in_flight.popleft())
        self.traffic.moved()
        self._nodes.responded(self.node, response.node_id, "leader" if response.leads else "follower")
        self.accepts = True
        self.history = response.history
        for caller, outcome in outcomes:
            # An outcome in bytes is an encoded error, like the body of a refused request.
            caller.end(error_of(500, outcome) if isinstance(outcome, bytes) else outcome)
        if self._unsent:
            self._wake_writer()
        return True
