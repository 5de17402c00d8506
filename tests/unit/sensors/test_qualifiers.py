"""Tests which part of their ids tells streams with the same title apart."""

from __future__ import annotations

import pytest

from shoal.features.alarms.notify.groups import combine
from shoal.features.alarms.views import Notification
from shoal.sensors.namesakes import qualifiers_of


@pytest.mark.parametrize(
    "expected",
    [
        {"barn/z/f": "barn", "shop/z/f": "shop", "z/f": "z"},
        {"farm/barn/f": "barn", "farm/shop/f": "shop"},
        {"z/f-1": "f-1", "z/f-2": "f-2"},
        {"z/f": "f", "z/f/top": "f/top"},
        {"n/barn/f": "n/barn", "n/shop/f": "n/shop", "s/barn/f": "s/barn"},
        {"air,room=a,x=1": "room=a", "air,site=a,x=1": "site=a"},
        {"x" * 120 + "one": "one", "x" * 120 + "two": "two"},
        {"/f": "/f", "f": "f"},
    ],
)
def test_the_qualifier_is_where_the_ids_differ(expected):
    assert qualifiers_of(dict.fromkeys(expected, "Freezer") | {"z/till": "Till"}) == expected


def test_a_title_that_is_the_id_is_not_repeated():
    assert qualifiers_of({"oven": "oven", "new": "oven"}) == {"new": "new"}


def test_the_shortened_lines_of_a_group_keep_the_qualifier():
    text = "[firing] warm: Temperature in The big chest freezer (site{}) is 12.25 °C, above -10.5 °C for a long time"
    waiting = [
        Notification("", "firing", f"site{n}/f", "", "", "", "warm", "", text.format(n)) for n in range(9)
    ]
    sent = combine(waiting, 750).text
    assert len(sent) <= 750
    assert all(f"(site{n})" in sent for n in range(9))
