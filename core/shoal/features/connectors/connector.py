"""The interface that input and output connectors implement, and the services that the node offers them."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Literal, NamedTuple, Protocol

from msgspec.structs import asdict

from shoal.base.clock import Clock
from shoal.features.connectors.definitions import Kind
from shoal.features.connectors.masking import Mask
from shoal.features.connectors.views import Counts, Status
from shoal.sensors.inputs import Uptime
from shoal.store.local import LocalStore
from shoal.types import timestamp

RATE_WINDOW_S: Final = 60
ERROR_CHARACTERS: Final = 500
_SEARCHED_CHARACTERS: Final = 8_000

_log = logging.getLogger("shoal.connectors")


class ConnectorError(Exception):
    """A connector cannot use its remote system. The message tells the user what to do, and never includes the URL."""


class Connector(Protocol):
    """An input or output on the leader. A change of its definition or of the leader creates a new instance.

    The constructor runs in a thread, and changes nothing. It raises InvalidRequest if the definition is not valid.
    """

    async def run(self) -> None:
        """Transfer events until cancelled, retrying during outages.

        If this method raises an error, it is called again after a delay.
        """

    async def test(self) -> None:
        """Check the remote system without disturbing `run` or transferring data. Raises ConnectorError, OSError."""

    async def status(self) -> Counts:
        """Return the connector's counters without contacting the remote system. Works even if `run` is not running."""

    async def remove(self) -> None:
        """Release the connector's resources, after `run` has ended. Raises ConnectorError, OSError."""


class Activity:
    """Records the successes and failures of one connector, and logs each failure once."""

    def __init__(self, label: str, clock: Clock, secret: str = "", user: str = "") -> None:
        self.label = label
        self._clock = clock
        self._mask = Mask(secret, user)
        self._started_s = clock.monotonic_ms() // 1_000
        self._per_second: deque[list[int]] = deque(maxlen=RATE_WINDOW_S)
        """A pair [monotonic second, events transferred] for each of the latest seconds that had a success."""
        self._started_us = clock.wall().epoch_us
        self._connected_at_ms = self._earlier_uptime_ms = 0
        self._transferred = 0
        self._success_us: int | None = None
        self._error_us: int | None = None
        self.error: str | None = None
        """The latest failure. It stays after the connector works again, so None means that it has never failed."""
        self.state: Literal["starting", "running", "failing"] = "starting"

    def succeeded(self, count: int = 0) -> None:
        """Record that `count` events were transferred. Pass 0 when the other side has accepted a connection."""
        if self.state == "failing":
            _log.info("%s works again", self.label)
        if self.state != "running":
            self._connected_at_ms = self._clock.monotonic_ms()
        self.state = "running"
        self._success_us = self._clock.wall().epoch_us
        self._transferred += count
        second = self._clock.monotonic_ms() // 1_000
        if not self._per_second or self._per_second[-1][0] != second:
            self._per_second.append([second, 0])
        self._per_second[-1][1] += count

    def failed(self, reason: str) -> None:
        """Record that the connector cannot work at the moment. It is failing until `succeeded` is called."""
        reason = self.safe(reason)
        if self.state != "failing" or reason != self.error:
            _log.warning("%s is failing and will be retried: %s", self.label, reason)
        self._earlier_uptime_ms = self.uptime_ms()
        self.state = "failing"
        self.error = reason
        self._error_us = self._clock.wall().epoch_us

    def uptime(self, heard_us: int) -> Uptime:
        """Return an input's uptime as it concerns a sensor that was last heard at `heard_us`."""
        # Alarms use this so as not to blame a sensor for silence while its input was disconnected. The connector's
        # start counts as an interruption too, if the sensor has not been heard since.
        is_unbroken = self.state == "running" and self.error is None and heard_us >= self._started_us
        # This is the total uptime at the moment of the last interruption.
        interrupted_ms = None if is_unbroken else self._earlier_uptime_ms
        # The last two values name what is disconnected now, if anything, and all that the sensor reports through.
        return Uptime(
            self.uptime_ms(), interrupted_ms, None if self.state == "running" else self.label, (self.label,)
        )

    def uptime_ms(self) -> int:
        """Return how long the connector has been running in all."""
        current_ms = self._clock.monotonic_ms() - self._connected_at_ms if self.state == "running" else 0
        return self._earlier_uptime_ms + current_ms

    def safe(self, text: str) -> str:
        """Return `text` as one short line, with the connector's secret masked in case a server echoed it.

        All text from a remote system must pass through this method, uncut, before it is shown, logged or stored.
        """
        # The first cut limits the work. The text is cut to its final length only when the secret is masked.
        text = _shortened(self._mask.apply(_shortened(text, _SEARCHED_CHARACTERS)), ERROR_CHARACTERS)
        return "".join(each if each.isprintable() else " " for each in text)

    def status(self, counts: Counts) -> Status:
        """Build the connector's status from `counts` and its recorded activity. The rate is a one-minute average."""
        now_s = self._clock.monotonic_ms() // 1_000
        recent = sum(count for second, count in self._per_second if second > now_s - RATE_WINDOW_S)
        return Status(
            **asdict(counts),
            state=self.state,
            transferred=self._transferred,
            rate_per_s=round(recent / min(RATE_WINDOW_S, now_s - self._started_s + 1), 3),
            last_success_at=None if self._success_us is None else timestamp(self._success_us),
            last_error=self.error,
            last_error_at=None if self._error_us is None else timestamp(self._error_us),
        )

    def metrics(self, status: Status, kind: Kind) -> dict[str, float]:
        """Return the metrics for `status`, named without their `input_` or `output_` prefix."""
        values = {
            "failing": status.state == "failing",
            "events_total": status.transferred,
            "events_per_second": status.rate_per_s,
            "skipped_total": status.skipped,
            "lost_total": status.lost,
            "last_success_timestamp_seconds": (self._success_us or 0) / 1e6,
            "last_error_timestamp_seconds": (self._error_us or 0) / 1e6,
        }
        if kind == "input":
            return values
        return values | {"parked": status.parked} | ({} if status.lag is None else {"lag": status.lag})


def _shortened(text: str, limit: int) -> str:
    """Remove the middle of a long message, because its end says what to do."""
    tail = limit // 3
    return text if len(text) <= limit else f"{text[: limit - tail - 1]}…{text[-tail:]}"


class ConnectorContext(NamedTuple):
    """What the node provides to a connector.

    `id` is 16 random hexadecimal digits that identify the connector. `save` stores the connector's state as JSON, and
    returns once the state is replicated. It may raise Unavailable. `saved` is the last saved state, initially `null`.
    `id` and `saved` survive changes of the leader and of the connector's definition, but not the connector's removal.
    """

    name: str
    id: str
    store: LocalStore
    clock: Clock
    activity: Activity
    saved: bytes
    save: Callable[[bytes], Awaitable[None]]
