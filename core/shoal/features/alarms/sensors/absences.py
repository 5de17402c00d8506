"""Decides when one of the sensors that share a stream is absent. This module does no I/O.

A sensor is *absent* once the others have gone on reporting for its allowed pause. Only the readings' times count, so
neither a restart nor a receiver that is away makes a sensor absent.
"""

from __future__ import annotations

from array import array
from bisect import bisect
from collections import deque
from dataclasses import dataclass, field
from itertools import islice, pairwise, takewhile
from typing import Final, NamedTuple

from shoal.model.series.outages import MISSED_PACKETS, MISSED_READINGS, SHORTEST_US
from shoal.sensors.latest.pace import median_pace
from shoal.sensors.latest.radio import COPY_US, JUDGED_TRANSMISSIONS, radio_of
from shoal.sensors.silence import DAILY_US

_KEPT_GAPS: Final = 16
_STEADY_TRANSMISSIONS: Final = 8
"""Fewer may be evenly spaced by chance."""
_COMPARED_PEERS: Final = 16


class _Pace(NamedTuple):
    """The longest normal pause of a sensor, and the usual time between its readings."""

    pause_us: int
    interval_us: int


@dataclass(slots=True)
class _Sensor:
    holds: bool
    """Whether the reading that was added last meets the alarm's condition."""
    times_us: array[int] = field(default_factory=lambda: array("q"))
    """The times of its latest transmissions, oldest first. A radio's copies of a reading count once."""
    has_been_normal: bool = False
    repeats: bool = False
    """False for a door that sends only changes, which has no pace even if those are evenly spaced."""

    def pace(self) -> _Pace | None:
        """Return the sensor's pace, if it keeps one."""
        times_us = (*reversed(self.times_us),)
        if not self.repeats:
            return None
        if (radio := radio_of(times_us)) and radio.skips:
            return _Pace(max(SHORTEST_US, int(MISSED_PACKETS * radio.interval_us)), radio.interval_us)
        interval_us, is_regular, _ = median_pace(times_us)
        if not (interval_us and is_regular):
            return None
        return _Pace(max(SHORTEST_US, int(MISSED_READINGS * interval_us)), interval_us)


class Roster:
    """When the sensors of one stream were heard. Readings may be added in any order.

    `has_radios` says that a name may be a false decode, or that of a distant neighbour. `for_ms` is the alarm's.
    """

    def __init__(self, for_ms: int, *, has_radios: bool) -> None:
        self._for_us = for_ms * 1_000
        self._has_radios = has_radios
        self._sensors: dict[str, _Sensor] = {}
        self._first_us = self._last_us = 0
        self._gaps_us: deque[tuple[int, int]] = deque(maxlen=_KEPT_GAPS)
        """The start and the length of the latest periods in which no sensor was heard."""

    @property
    def size(self) -> int:
        """The number of its sensors."""
        return len(self._sensors)

    def add(self, name: str, time_us: int, *, holds: bool) -> None:
        """Note a usable reading."""
        if not self._sensors:
            self._first_us = self._last_us = time_us
        elif time_us - self._last_us > SHORTEST_US // 2:
            self._gaps_us.append((self._last_us, time_us - self._last_us))
        elif self._first_us - time_us > SHORTEST_US // 2 and len(self._gaps_us) < _KEPT_GAPS:
            self._gaps_us.appendleft((time_us, self._first_us - time_us))
        self._first_us = min(self._first_us, time_us)
        self._last_us = max(self._last_us, time_us)
        if (sensor := self._sensors.get(name)) is None:
            sensor = self._sensors[name] = _Sensor(holds)
        times_us = sensor.times_us
        at = bisect(times_us, time_us)
        if all(abs(time_us - each) > COPY_US for each in times_us[max(0, at - 1) : at + 1]):
            sensor.repeats |= bool(times_us) and holds == sensor.holds
            times_us.insert(at, time_us)
            del times_us[:-JUDGED_TRANSMISSIONS]
        sensor.holds = holds
        sensor.has_been_normal |= not holds

    def is_stray(self, name: str) -> bool:
        """Return whether a radio may be a false decode, or a distant neighbour's that is heard now and then.

        Unlike the radios around it, it keeps no pace. It has never sent a normal reading, and its own readings have not
        shown that the condition lasts.
        """
        sensor = self._sensors.get(name)
        if not self._has_radios or sensor is None or sensor.has_been_normal:
            return False
        times_us = sensor.times_us
        if len(times_us) >= _STEADY_TRANSMISSIONS and sensor.pace():
            return False
        if (peers := self._pace_of_peers(name)) is None:
            return False
        pauses_us = (later - earlier for later, earlier in pairwise(reversed(times_us)))
        longest_us = max(self._for_us, MISSED_READINGS * peers.interval_us)
        run_us = [*takewhile(lambda each: each <= longest_us, pauses_us)]
        return not run_us or (sum(run_us) < self._for_us and len(run_us) + 1 < JUDGED_TRANSMISSIONS)

    def _pace_of_peers(self, name: str) -> _Pace | None:
        peers = (each for other, each in self._sensors.items() if other != name)
        return max(filter(None, (each.pace() for each in islice(peers, _COMPARED_PEERS))), default=None)

    def absent_since_us(self, name: str, declared_us: int | None) -> int | None:
        """Return when an absent sensor was last heard, at the latest. `declared_us` is the owner's allowed pause."""
        sensor = self._sensors.get(name)
        heard_us = sensor.times_us[-1] if sensor else self._first_us
        if self._last_us - heard_us < SHORTEST_US:
            return None
        # A stray has no pace of its own, and would keep an incident open for a day.
        pace = self._pace_of_peers(name) if self.is_stray(name) else sensor and sensor.pace()
        pause_us = declared_us or (pace.pause_us if pace else DAILY_US)
        # If the receiver was away, some sensor is the first to be heard again. So one gap counts only as half a pause.
        excused_us = sum(
            max(0, gap_us - pause_us // 2) for at_us, gap_us in self._gaps_us if at_us >= heard_us
        )
        return heard_us if self._last_us - heard_us - excused_us >= pause_us else None
