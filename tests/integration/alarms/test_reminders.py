"""What is firing and not muted is notified again when a reminder is due, a mute ends, or a target is added."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from shoal.base.findings import Finding
from shoal.errors import InvalidRequest, Unavailable
from shoal.features.alarms import evaluation, store_alarms
from shoal.features.alarms.rules import MuteRule
from shoal.store.documents import PrivateCollection
from shoal.testing.clock import START_US, FakeClock
from tests.support.fixtures.alarms import HOT, stepped

HOUR_S, HOUR_MS, DAY_US = 3_600, 3_600_000, 86_400_000_000
LIVE, DEAD = "http://127.0.0.1:1/live", "http://127.0.0.1:2/dead"
PROBLEM = {"kind": "problem", "warnings": True}


@pytest.fixture
async def home(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def heard(home, after_s=0):
    """Let time pass, and return what the first target gets."""
    home.clock.advance(after_s * 1_000)
    alarm = home.alarms.get("a")
    await alarm._evaluate()
    notices = alarm.state.waiting_for(0)
    for each in notices:
        alarm.state.delivered(0, each)
        home.alarms._writer.changed("a")
    await home.alarms.save()
    return [f"{'repeat' if each.repeat else each.state} {each.subject}".strip() for each in notices]


async def fire(home, **options):
    await home.set(HOT, **options)
    await home.add("oven", 31)
    assert await heard(home) == ["firing oven"]


async def mute(home, hours=1, subject=None):
    return await home.alarms.mute("a", MuteRule(hours * HOUR_MS, subject))


async def refuse(*_):
    raise Unavailable("the disk does not respond")


async def test_a_reminder_has_the_current_value_and_stops_with_its_incident(home):
    await fire(home, remind_ms=HOUR_MS)
    await home.add("oven", 40)
    assert await heard(home, HOUR_S - 1) == []
    (text,) = await home.after(1)
    began = datetime.fromtimestamp(START_US / 1e6, UTC).astimezone()
    assert text.startswith(f"firing: celsius in oven is 40, above 30, firing since {began:%Y-%m-%d %H:%M} ")
    assert await heard(home, 100 * HOUR_S) == ["repeat oven"]
    assert await heard(home, HOUR_S - 1) == []
    await home.add("oven", 20)
    assert await heard(home, 1) == ["over oven"]
    assert await heard(home, 100 * HOUR_S) == []
    await home.add("oven", 31)
    assert await heard(home) == ["firing oven"]
    assert await heard(home, HOUR_S - 1) == []


async def test_nothing_repeats_until_the_alarm_gets_a_reminder(home):
    await fire(home)
    assert await heard(home, 1_000 * HOUR_S) == []
    await home.set(HOT, remind_ms=HOUR_MS)
    assert await heard(home) == ["repeat oven"]


async def test_an_alarm_that_cannot_be_evaluated_still_reminds(home):
    await fire(home, remind_ms=HOUR_MS)
    alarm = home.alarms.get("a")
    alarm._probe.poll = refuse
    with pytest.raises(Unavailable):
        await heard(home, HOUR_S)
    assert [each.repeat for each in alarm.state.outbox] == [True]


async def test_an_unreachable_target_collects_no_reminders_and_delays_no_other(home):
    await fire(home, remind_ms=HOUR_MS, notify=[LIVE, DEAD])
    state = home.alarms.get("a").state
    for celsius in range(32, 37):
        await home.add("oven", celsius)
        assert await heard(home, HOUR_S) == ["repeat oven"]
    assert [each.message[:21] for each in state.waiting_for(1)] == [
        "celsius in oven is 31",
        "celsius in oven is 36",
    ]
    await mute(home)
    assert [each.repeat for each in state.waiting_for(1)] == [False]


async def test_a_reminder_that_waits_for_every_target_keeps_its_id_and_age(home):
    await fire(home, remind_ms=HOUR_MS)
    alarm, ids = home.alarms.get("a"), set()
    for _ in range(3):
        home.clock.advance(HOUR_MS)
        await alarm._evaluate()
        ids |= {each.id for each in alarm.state.outbox}
    assert len(ids) == 1


async def test_only_an_added_target_repeats_and_not_during_a_mute(home):
    await home.add("oven", 31)
    await home.set(HOT, notify=["none"])
    for notify, expected in (([LIVE], ["firing oven"]), ([LIVE, DEAD], ["repeat oven"]), ([LIVE], [])):
        await home.set(HOT, notify=notify)
        assert await heard(home) == expected
    await mute(home)
    await home.set(HOT, notify=[DEAD])
    assert await heard(home) == []
    assert await heard(home, HOUR_S) == ["repeat oven"]


async def test_a_muted_alarm_is_evaluated_and_clears_only_what_it_has_notified(home):
    await fire(home, remind_ms=10_000)
    await mute(home)
    for stream in ("brief", "lasting"):
        await home.add(stream, 31)
    assert await heard(home, 60) == []
    assert [each.muted_until for each in home.alarms.get("a").view().firing] == [
        "2027-01-01T01:00:00.000000Z"
    ] * 3
    assert "above 30 (muted)" in next(home.alarms.findings()).what
    for stream in ("brief", "oven"):
        await home.add(stream, 20)
    assert await heard(home, HOUR_S - 61) == ["over oven"]
    assert await heard(home, 1) == ["firing lasting"]
    view = home.alarms.get("a").view()
    assert not view.mutes
    assert len(view.past) == 2


async def test_mutes_of_a_subject_and_of_the_alarm_are_independent(home):
    await fire(home)
    await mute(home, 5, "oven")
    await home.add("oven-2", 31)
    assert await heard(home) == ["firing oven-2"]
    await mute(home)
    assert await heard(home, HOUR_S) == ["repeat oven-2"]
    await mute(home, 5, "oven-2")
    await home.alarms.unmute("a", "oven")
    assert await heard(home) == ["repeat oven"]
    for expected in (["repeat oven-2"], []):
        await home.alarms.unmute("a", None)
        assert await heard(home) == expected


async def test_the_overflow_is_muted_and_repeated_too(home, monkeypatch):
    monkeypatch.setattr(evaluation, "MAX_FIRING", 1)
    await fire(home, remind_ms=HOUR_MS)
    await mute(home)
    await home.add("stove", 31)
    assert await heard(home, 60) == []
    assert await heard(home, HOUR_S) == ["repeat oven", "firing"]
    assert await heard(home, HOUR_S) == ["repeat oven", "repeat"]


async def test_problems_are_muted_by_their_node_or_sensor_and_outages_never(home):
    await home.set(PROBLEM)
    await mute(home, 1, "n2")
    await mute(home, 1, "room/attic")
    home.found["n1"] = [
        Finding("disk", "warning", "it is full", "free space", data={"node": "n2"}),
        Finding("member-down", "warning", "", "", "n2"),
        Finding("alarm-sensor-lost", "warning", "", "", "main/room/attic"),
        Finding("alarm-sensor-lost", "warning", "", "", "main/room n2"),
    ]
    assert await heard(home) == ["firing warning: alarm-sensor-lost main/room n2"]
    await mute(home)
    home.alarms.report("outage", "the board was off", set())
    assert await heard(home) == ["firing outage"]
    first = (await home.after(HOUR_S))[0]
    assert first.startswith("firing: n2: it is full, firing since ")
    assert first.endswith(". Free space")


async def test_a_problem_that_a_restart_has_solved_is_not_repeated(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as home:
        home.found["n1"] = [Finding("disk", "warning", "it is full", "")]
        await home.set(PROBLEM, remind_ms=HOUR_MS)
        assert await heard(home) == ["firing warning: disk"]
    clock.advance(2 * HOUR_MS)
    async with stepped(tmp_path, clock) as home:
        assert await heard(home) + await heard(home, 30) == ["over warning: disk"]


async def test_a_mute_that_is_refused_or_cannot_be_stored_silences_nothing(home, monkeypatch):
    await home.set(HOT)
    monkeypatch.setattr(store_alarms, "MAX_MUTED_SUBJECTS", 1)
    await mute(home, 1, "stove")
    with pytest.raises(InvalidRequest, match="mute the whole alarm"):
        await mute(home, 1, "oven")
    save = PrivateCollection.save
    with monkeypatch.context() as patch:
        patch.setattr(PrivateCollection, "save", lambda self, items: (refuse if items else save)(self, items))
        with pytest.raises(Unavailable):
            await mute(home)
    await fire(home)


@pytest.mark.parametrize(
    ("qualities", "off_s", "mute_left_s", "reminder_left_s"),
    [
        (("ntp", "rtc"), 600, 3_000, 3_000),
        (("ntp", "ntp"), 9_000, 0, 0),
        (("ntp", "ntp"), -5, 3_600, 3_600),
        (("ntp", "rtc"), -9_000, 0, 300),
        (("ntp", "unknown"), 600, 0, 300),
        (("unknown", "ntp"), 600, 0, 3_000),
    ],
)
@pytest.mark.parametrize("is_muted", [False, True])
async def test_a_restart_keeps_the_remaining_time_if_it_is_known(
    tmp_path, is_muted, qualities, off_s, mute_left_s, reminder_left_s
):
    before, after = qualities
    clock = FakeClock(quality=before)
    async with stepped(tmp_path, clock) as home:
        await fire(home, remind_ms=None if is_muted else HOUR_MS)
        if is_muted:
            await mute(home)
        else:
            assert await heard(home, HOUR_S) == ["repeat oven"]
    async with stepped(tmp_path, FakeClock(clock.wall().epoch_us + off_s * 10**6, after)) as home:
        if left_s := mute_left_s if is_muted else reminder_left_s:
            assert await heard(home) + await heard(home, left_s - 1) == []
        assert await heard(home, 1) == ["repeat oven"]
        assert await heard(home, 1) == []


async def test_a_mute_outlasts_another_rule_and_the_setting_of_the_clock(tmp_path):
    clock = FakeClock(quality="unknown")
    async with stepped(tmp_path, clock) as home:
        await fire(home)
        await mute(home)
        await home.set(HOT, remind_ms=10_000)
        assert await heard(home, 600) == []
        clock.set_wall(START_US + 9 * DAY_US, "ntp")
        assert await heard(home) == []
    async with stepped(tmp_path, clock) as home:
        assert await heard(home, 2_999) == []
        assert await heard(home, 1) == ["repeat oven"]
