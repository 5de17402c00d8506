"""Finds the pace of a radio, which may send each reading several times, and whose packets may be lost.

A thermometer that transmits twice every 50 seconds may be heard at 0, 0.3, 50, 150 and 150.3 seconds. These five
packets are three transmissions. They keep to a schedule, because each pause is a multiple of the interval.
"""

# All `Times` are sorted newest first. A `Pace` has the usual interval between readings, whether they keep to it
# (`regular`), and whether some are lost on their way (`lossy`). `radio_of` judges the times of a whole stream, and
# `Radio.pace` then corrects the pace of each field, which copies would make too short and losses irregular.
#
# The pace decides when a sensor counts as silent: after three missed readings if it is regular, and after twelve if it
# is also lossy. Overlooked losses therefore cause false warnings, and an overlooked schedule delays a true one.

from __future__ import annotations

from itertools import pairwise
from typing import Final, NamedTuple

from shoal.sensors.latest.pace import BATCH_US, BURST_US, Pace, Times, median_pace

COPY_US: Final = 1_000_000
"""A packet that follows another within this time belongs to the same transmission."""
_TRANSMISSION_US: Final = 3_000_000
"""A longer run of such packets comes from a fast sensor, and is no transmission."""
_SHORTEST_INTERVAL_US: Final = 4_000_000
"""Changes that are sampled every second or two would look like a schedule with losses."""
JUDGED_TRANSMISSIONS: Final = 48
"""Fewer can look lossless: a radio that loses 30 % of its packets gets 16 through in a row about once a day."""
_MAX_PACKETS: Final = 256
_PROVING_PAUSES: Final = 12
"""Fewer pauses may be multiples of one interval by chance."""
_TOLERANCE: Final = 0.2
"""By what share of the interval a pause may differ from a multiple of it."""
_ON_SCHEDULE: Final = 0.85
"""The share of the pauses that must be such multiples for the sender to have a schedule."""
_MAX_MULTIPLE: Final = 6
"""A longer pause is more likely an outage, or another pace."""


class Radio(NamedTuple):
    """What the times of a stream's messages say about their sender.

    - `sends_copies`: many transmissions have more than one packet.
    - `is_steady`: enough transmissions keep to a schedule with `interval_us`.
    - `skips`: they seem to have a schedule, and some are missing from it.
    - `loses_copies`: they seem to have a schedule, and some have fewer packets than others.
    """

    interval_us: int
    sends_copies: bool
    is_steady: bool
    skips: bool
    loses_copies: bool

    def pace(
        self, times_us: Times, plain: Pace, *, is_in_all: bool, repeats: bool, others_repeat: bool
    ) -> Pace:
        """Return the pace of a field that was heard at `times_us`. `plain` is its pace by these times alone.

        `is_in_all` says that every recent message has the field. `repeats` says that it had the same value in two
        transmissions in a row, and `others_repeat` that any field of the stream had.
        """
        own_us = without_copies(times_us) if self.sends_copies else times_us
        has_copies = own_us != times_us
        lossy = self.skips or (has_copies and self.loses_copies)
        if not (has_copies or lossy):
            return plain
        # This field has the times of the whole stream, and so its pace. A sender of copies is taken to be a radio,
        # whereas one that only skips may be a sensor that sends changes, which the checks below must rule out.
        if has_copies and is_in_all:
            return Pace(self.interval_us, self.is_steady, lossy)
        interval_us = self.interval_us if is_in_all else median_pace(own_us).interval_us
        # A field *keeps up* if it comes often enough to belong to the radio's schedule.
        keeps_up = interval_us is not None and interval_us <= _MAX_MULTIPLE * self.interval_us
        # A sensor that samples steadily and sends only changes also skips, but may pause for any time. A repeated value
        # rules out such a sensor. A repeat in another field counts too if this field is in every message, unless the
        # interval is so short (`BURST_US`) that the messages may be one burst of changes.
        sends_unchanged = repeats or (is_in_all and others_repeat and self.interval_us > BURST_US)
        is_steady = self.is_steady and keeps_up and sends_unchanged
        return Pace(interval_us, is_steady or (plain.regular and not has_copies), lossy)


def without_copies(times_us: Times) -> Times:
    """Return the time of the last packet of each transmission."""
    return times_us[:1] + tuple(earlier for later, earlier in pairwise(times_us) if later - earlier > COPY_US)


def packets_to_judge(recent_us: Times) -> int:
    """Return how many of a stream's newest times `radio_of` needs, given the last few. 0 means that these will do."""
    # Estimate how many packets make `JUDGED_TRANSMISSIONS`, from the recent number of packets per transmission.
    transmissions = len(without_copies(recent_us))
    return (
        min(_MAX_PACKETS, JUDGED_TRANSMISSIONS * len(recent_us) // transmissions) if transmissions > 1 else 0
    )


def radio_of(times_us: Times) -> Radio | None:
    """Describe the sender of a stream's messages. Return None if their times show neither copies nor losses."""
    # Each transmission is the list of its packets' times, so `[0]` is its last packet and `[-1]` its first.
    transmissions = [[*times_us[:1]]]
    for later, earlier in pairwise(times_us):
        if later - earlier > COPY_US:
            transmissions.append([])
        transmissions[-1].append(earlier)
    pauses_us = sorted(later[0] - earlier[0] for later, earlier in pairwise(transmissions))
    if not pauses_us or any(each[0] - each[-1] > _TRANSMISSION_US for each in transmissions):
        return None
    # With half of the packets lost, the median of all pauses may already be a multiple of the interval. So the interval
    # is the median of only those pauses that are at most 1.5 times the lower quartile.
    singles_us = [each for each in pauses_us if each <= 1.5 * pauses_us[len(pauses_us) // 4]]
    interval_us = singles_us[len(singles_us) // 2]
    if interval_us < _SHORTEST_INTERVAL_US:
        return None
    multiples = [
        multiple
        for each in pauses_us
        if 0 < (multiple := round(each / interval_us)) <= _MAX_MULTIPLE
        and abs(each / interval_us - multiple) <= _TOLERANCE
    ]
    has_schedule = len(multiples) >= max(2, _ON_SCHEDULE * len(pauses_us))
    # A longer gap alone is an outage of the receiver.
    skips = has_schedule and (2 in multiples or 3 in multiples)
    # At least a quarter of the transmissions must have copies. Events that came in one batch are no copies.
    sends_copies = 4 * sum(each[0] - each[-1] >= BATCH_US for each in transmissions) >= len(transmissions)
    if not (skips or sends_copies):
        return None
    return Radio(
        interval_us,
        sends_copies,
        # Few pauses suffice if none of them has to be explained by a loss.
        is_steady=has_schedule and (len(pauses_us) >= _PROVING_PAUSES or max(multiples) == 1),
        skips=skips,
        # The newest transmission may not be over, and the oldest may be cut off.
        loses_copies=has_schedule and len({len(each) for each in transmissions[1:-1]}) > 1,
    )
