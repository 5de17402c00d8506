"""What waits for a person becomes one message, which fits the service and begins with what fires."""

from __future__ import annotations

from random import Random

import pytest

from shoal.features.alarms.notify.groups import combine, room_for
from shoal.features.alarms.rules import AlarmRule, AwayCondition
from shoal.features.alarms.state import Notice
from shoal.features.alarms.views import notification_of


def sent(*lines):
    return [
        notification_of(
            Notice(str(number), state, subject, subject, "t"), "main", alarm, AlarmRule(AwayCondition())
        )
        for number, (state, alarm, subject) in enumerate(line.split(" ", 2) for line in lines)
    ]


@pytest.mark.parametrize(
    ("url", "is_grouped"),
    [
        ("https://ntfy.sh/barn", True),
        ("https://ntfy.sh/barn?up=1", False),
        ("https://push.test/barn?tpl=1&m={{.text}}", True),
        ("https://discord.com/api/webhooks/1/a", True),
        ("https://hooks.slack.com/services/T1/B1/a", True),
        ("https://api.telegram.org/bot1/sendMessage?chat_id=1", True),
        ("https://chat.googleapis.com/v1/spaces/a", True),
        ("SMTPS://mail.test?from=a@b&to=c@d", True),
        ("http://home.test:8123/api/webhook/a", False),
        ("mqtt://ntfy.test/alarms", False),
    ],
)
def test_only_people_get_groups(url, is_grouped):
    assert bool(room_for(url)) == is_grouped


def test_what_fires_comes_first_and_each_subject_ends_with_its_present_state():
    waiting = sent("firing door hall", "over door hall", "over leak sink", "firing leak sink")
    group = combine(waiting, 990)
    assert group.text.splitlines() == [
        "[firing] leak; [over] door: 4 notifications",
        *(each.text for each in waiting[2:] + waiting[:2]),
    ]
    assert (group.state, group.alarm, group.subject) == ("firing", "leak", "")
    assert combine(waiting[:1], 990) == waiting[0]
    assert combine(waiting[:2], 990).state == "over"


def test_a_flood_from_one_alarm_does_not_displace_another():
    lines = combine(
        sent(*(f"firing hot room-{n}" for n in range(200)), "firing leak sink"), 990
    ).text.splitlines()
    assert lines[2] == "[firing] leak: sink"
    assert lines[-1].startswith(f"and {201 - len(lines[1:-1])} more")


def test_every_group_fits_and_no_name_makes_a_line():
    draw = Random(1)
    for _ in range(60):
        waiting = sent(
            *(
                f"{draw.choice(['firing', 'over'])} a{draw.randrange(50)} \nx{'é' * draw.choice([1, 60, 900])}"
                for _ in range(draw.randint(2, 40))
            )
        )
        text = combine(waiting, 990).text
        assert len(text) <= 990
        assert "\nx" not in text
