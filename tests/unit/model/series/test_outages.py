"""How often the rule about outages mistakes a sensor that sends only changes."""

from itertools import accumulate
from random import Random

import pytest

from shoal.model.series.tracker import Tracker


@pytest.mark.parametrize("mean_minutes", [5, 10, 15, 20, 30, 60])
def test_changes_at_random_times_get_hardly_a_false_gap_in_a_year(mean_minutes):
    random = Random(1)
    pauses_us = (
        1 + int(random.expovariate(1 / mean_minutes) * 60e6) for _ in range(365 * 1_440 // mean_minutes)
    )
    times_us, found = [*accumulate(pauses_us)], []
    Tracker(found.append).add_values(times_us, [5.0] * len(times_us))
    assert len(found) <= 4
