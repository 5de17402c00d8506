"""What waits for a person becomes one message, which fits the service and begins with what fires."""

from __future__ import annotations

from random import Random

import pytest

from shoal.base.findings import parked_events
from shoal.features.alarms.notify.groups import combine, room_for
from shoal.features.alarms.rules import AlarmRule, AwayCondition, ProblemCondition
from shoal.features.alarms.state import Notice
from shoal.features.alarms.views import notification_of

AT = " (at 2027-01-01 08:00 UTC)"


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
        text = combine(waiting, 990, lambda _: draw.choice(["", AT])).text
        assert len(text) <= 990
        assert "\nx" not in text


def problems(kind, messages):
    return [
        notification_of(
            Notice(name, "firing", f"warning: {kind} main/{name}", what + remedy, "t", remedy=remedy),
            "main",
            "trouble",
            AlarmRule(ProblemCondition()),
        )
        for name, (what, remedy) in messages.items()
    ]


def lost(titles):
    advice = "Check the sensor, or hide its tile if it is retired"
    return problems(
        "alarm-sensor-lost",
        {f"s{n}": (f"{each} was removed", f". {advice}") for n, each in enumerate(titles)},
    )


def test_advice_goes_first_and_only_if_the_group_is_too_long():
    titles = [f"St. Mary No. {n}" for n in range(12)]
    assert combine(lost(titles[:3]), 990).text.count("hide its tile") == 3
    leak = sent("firing leak Dr. No is wet", "over leak Dr. No is wet")
    assert {*combine(lost(titles) + leak, 990, lambda _: " (at 08:00)").text.splitlines()[1:]} == {
        *(f"[firing] trouble: {title} was removed (at 08:00)" for title in titles),
        *(f"{each.text} (at 08:00)" for each in leak),
    }


def test_advice_of_several_sentences_goes_completely_and_a_name_stays():
    found = {
        name: parked_events("main", "subscription", name, 2) for name in (f"St. Ann{n}" for n in range(9))
    }
    messages = {name: (each.what, f". {each.remedy.capitalize()}") for name, each in found.items()}
    lines = combine(problems("subscription-parked", messages), 990).text.splitlines()
    assert lines[1:] == [f"[firing] trouble: {each.what}" for each in found.values()]


def test_a_flood_leaves_a_line_for_an_alarm_that_is_over_and_each_line_keeps_its_time():
    waiting = lost(f"{'Long ' * 20}{n}" for n in range(40)) + sent("over leak Cellar")
    *lines, leak, more = combine(waiting, 990, lambda _: AT).text.splitlines()[1:]
    assert leak == f"[over] leak: Cellar{AT}"
    assert all(line.endswith(f"was removed{AT}") for line in lines)
    assert more.startswith(f"and {40 - len(lines)} more")


def test_a_long_notification_keeps_its_id_and_its_time():
    only = combine(sent(f"firing hot {'x' * 2000}"), 990, lambda _: AT)
    assert (only.id, len(only.text) <= 990, only.text.endswith(AT)) == ("0", True, True)
