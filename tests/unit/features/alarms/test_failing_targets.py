"""What a failing target does to the heartbeat, and to the notifications that have waited for it."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest
from msgspec.structs import replace

from shoal.features.alarms.notify import ages, heartbeat, outbox
from shoal.features.alarms.notify.outcome import Outcome
from shoal.features.alarms.rules import AlarmRule, ProblemCondition
from shoal.features.alarms.state import MAX_WAITING, AlarmState, Notice
from shoal.features.alarms.views import notification_of
from shoal.testing.clock import START_US, FakeClock
from shoal.types import timestamp

PHONE, HOOK, BROKER = "https://ntfy.test/a", "http://nas.test/a", "mqtt://nas.test/a"
MAIL = "smtp://nas.test?from=a@b&to=c@d,e@f"
DELIVERED, FAILED = Outcome("delivered"), Outcome("failed", "down")
HOUR_US = 3_600_000_000


class Home:
    """The alarms of a store on a fake clock. A target fails unless it has an entry in `outcomes`."""

    def __init__(self):
        self.clock, self.shared, self.ids = FakeClock(START_US + 8 * HOUR_US), {}, count()
        self.outcomes, self.got, self.tasks, self.alarms = {}, [], [], {}
        self.beats, self.beat_errors = [], []

    def add(self, name, *urls, beats=False, state=None):
        rule = AlarmRule(ProblemCondition(), notify=urls, heartbeat="http://b.test/a" if beats else None)
        state = state or AlarmState(rule, 0, [0] * len(urls))
        source = outbox.AlarmHandle(
            name,
            state,
            lambda notice: notification_of(notice, "main", name, rule),
            lambda: None,
            self.yes,
            self.clock,
        )
        made = outbox.Outbox(source, self.shared)
        self.alarms[name] = state, made
        self.tasks.append(asyncio.create_task(made.run()))
        if beats:
            self.heartbeat = heartbeat.Heartbeat(rule.heartbeat, self.yes, made)
            self.tasks.append(asyncio.create_task(self.heartbeat.run()))

    async def yes(self):
        return True

    def notice(self, subject):
        return Notice(str(next(self.ids)), "firing", subject, subject, timestamp(self.clock.wall().epoch_us))

    def fire(self, name, subject="wet"):
        state, made = self.alarms[name]
        made.wake()
        state.record(self.notice(subject))

    async def deliver(self, url, notification, _reached=None, when=""):
        await asyncio.sleep(0)
        outcome = self.outcomes.get((url, notification.alarm), self.outcomes.get(url, FAILED))
        if outcome is None:
            await asyncio.Event().wait()
        if outcome.status == "delivered":
            self.got.append((notification, when))
        return outcome

    async def beat(self, _url, _notification):
        self.beats.append(self.time())
        return self.beat_errors.pop(0) if self.beat_errors else None

    def time(self):
        return self.clock.monotonic_ms() / 1_000

    async def sleep(self, seconds):
        until_s = self.time() + seconds
        while self.time() < until_s:  # noqa: ASYNC110 - the clock is fake
            await asyncio.sleep(0)

    async def run(self, seconds):
        for step_ms in [0] + [1_000] * seconds:
            self.clock.advance(step_ms)
            for _ in range(10):
                await asyncio.sleep(0)

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        for result in await asyncio.gather(*self.tasks, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError | None)
        self.shared = {}

    def texts(self):
        return [each.text for each, _ in self.got]


@pytest.fixture
async def home(monkeypatch, zone):
    made = Home()
    for name, fake in (("deliver", made.deliver), ("try_briefly", made.deliver), ("sleep", made.sleep)):
        monkeypatch.setattr(outbox, name, fake)
    for name, fake in (("send", made.beat), ("sleep", made.sleep), ("get_running_loop", lambda: made)):
        monkeypatch.setattr(heartbeat, name, fake)
    yield made
    await made.stop()


@pytest.mark.parametrize("url", [PHONE, HOOK, BROKER, MAIL])
async def test_another_alarms_failure_pauses_the_heartbeat_until_soon_after_the_target_works(home, url):
    home.add("leak", url)
    home.add("trouble", url, beats=True)
    home.fire("leak")
    await home.run(29)
    assert home.heartbeat.error is None
    await home.run(1)
    assert "paused until a target" in home.heartbeat.error
    await home.run(240)
    assert (home.beats, home.heartbeat.lasting_error) == ([0], None)
    home.outcomes[url] = DELIVERED
    await home.run(36)
    assert (len(home.beats), home.heartbeat.error) == (2, None)


@pytest.mark.parametrize(
    ("urls", "outcome", "beats"),
    [
        ([], FAILED, 2),
        ([PHONE, HOOK], DELIVERED, 2),
        ([PHONE, HOOK], FAILED, 1),
        ([HOOK], None, 1),
        ([HOOK], Outcome("refused", "400"), 1),
        ([MAIL], Outcome("partial", "450"), 2),
    ],
)
async def test_it_pauses_only_if_there_are_targets_and_none_reaches_anybody(home, urls, outcome, beats):
    home.outcomes = {HOOK: outcome, MAIL: outcome}
    home.add("leak", PHONE, HOOK, MAIL)
    home.add("trouble", *urls, beats=True)
    home.fire("leak")
    await home.run(60)
    assert len(home.beats) == beats


async def test_targets_without_their_secrets_fail_although_nothing_waits(home):
    home.add("trouble", "http://nas.test/***", "http://nas.test/***", beats=True)
    await home.run(60)
    assert home.beats == [0]
    home.alarms["trouble"][1].withdraw()


@pytest.mark.parametrize("url", [PHONE, HOOK])
async def test_it_resumes_when_the_failing_alarm_is_removed_and_a_new_failure_counts_again(home, url):
    home.add("leak", url)
    home.add("trouble", url, beats=True)
    home.fire("leak")
    await home.run(60)
    home.alarms["leak"][1].withdraw()
    home.fire("trouble")
    await home.run(5)
    assert len(home.beats) == 2


async def test_a_restart_does_not_interrupt_the_pause(home):
    home.add("trouble", HOOK, beats=True)
    home.fire("trouble")
    await home.run(40)
    await home.stop()
    home.add("trouble", HOOK, beats=True, state=home.alarms["trouble"][0])
    await home.run(20)
    assert home.beats == [0]


async def test_a_test_that_reaches_a_target_ends_the_pause(home):
    home.add("trouble", HOOK, beats=True)
    home.fire("trouble")
    await home.run(32)
    made = home.alarms["trouble"][1]
    assert "paused" in (await asyncio.gather(made.test(home.notice("")), home.heartbeat.beat()))[1]
    home.outcomes[HOOK] = DELIVERED
    assert (await asyncio.gather(made.test(home.notice("")), home.heartbeat.beat()))[1] is None


async def test_a_failed_beat_is_repeated_once_within_the_minute_and_counts_once(home):
    home.beat_errors = ["down", None, *["down"] * 10]
    home.add("trouble", beats=True)
    await home.run(4 * 58 + 2)
    assert home.beats[:5] == [0, 1, 58, 59, 116]
    assert ("down" in home.heartbeat.error, home.heartbeat.lasting_error) == (True, None)
    await home.run(58)
    assert "down" in home.heartbeat.lasting_error


async def test_a_program_that_fails_on_one_alarm_still_gets_the_others(home):
    home.outcomes[HOOK, "leak"] = DELIVERED
    for name in ("frost", "leak"):
        home.add(name, HOOK)
        home.fire(name)
    await home.run(0)
    assert home.texts() == ["[firing] leak: wet"]


@pytest.mark.parametrize(
    ("url", "end"), [(PHONE, " (at 08:00 UTC)"), (MAIL, " (at 08:00 UTC)"), (HOOK, ""), (BROKER, "")]
)
async def test_a_late_retry_tells_people_when_it_happened_and_keeps_its_id(home, url, end):
    home.add("leak", url)
    home.fire("leak")
    await home.run(16)
    home.outcomes[url] = DELIVERED
    await home.run(16)
    home.fire("leak", "fresh")
    await home.run(0)
    assert [(each.id, each.message, each.text) for each, _ in home.got] == [
        ("0", f"wet{end}", f"[firing] leak: wet{end}"),
        ("1", "fresh", "[firing] leak: fresh"),
    ]


async def test_a_webhook_that_responds_like_ntfy_gets_one_group_with_times_from_then_on(home):
    for name in ("frost", "leak"):
        home.add(name, HOOK)
    for subject in "abc":
        home.fire("leak", subject)
        await home.run(60)
    home.outcomes[HOOK] = DELIVERED._replace(is_ntfy=True)
    await home.run(80)
    assert home.got[0][1] == " (at 08:00 UTC)"
    for name in ("frost", "leak"):
        home.fire(name, "d")
    await home.run(1)
    assert home.texts() == [
        "[firing] leak: a",
        "[firing] leak: 2 notifications\n[firing] leak: b (at 08:01 UTC)\n[firing] leak: c (at 08:02 UTC)",
        "[firing] frost, leak: 2 notifications\n[firing] frost: d\n[firing] leak: d",
    ]


async def test_a_group_for_a_recognised_ntfy_stays_one_after_a_restart(home):
    home.outcomes[HOOK] = FAILED._replace(is_ntfy=True)
    home.add("leak", HOOK)
    for subject in "ab":
        home.fire("leak", subject)
    await home.run(3)
    await home.stop()
    home.outcomes[HOOK] = DELIVERED
    home.add("leak", HOOK, state=home.alarms["leak"][0])
    await home.run(1)
    assert [text.splitlines()[0] for text in home.texts()] == ["[firing] leak: 2 notifications"]


async def test_a_clock_that_is_set_while_a_notice_waits_pauses_nothing_and_corrects_its_time(home):
    home.clock.set_wall(HOUR_US, "unknown")
    home.add("trouble", PHONE, beats=True)
    home.fire("trouble")
    await home.run(20)
    home.clock.set_wall(START_US + HOUR_US, "ntp")
    assert home.heartbeat.error is None
    home.outcomes[PHONE] = DELIVERED
    await home.run(12)
    assert home.texts() == ["[firing] trouble: wet (at 00:59 UTC)"]


def waiting(clock, *, is_inherited=False):
    state = AlarmState(AlarmRule(ProblemCondition(), notify=(PHONE,)), 0, [0])
    made = ages.Ages(state, clock)
    state.record(notice := Notice("a", "firing", "", "", timestamp(clock.wall().epoch_us)))
    made = ages.Ages(state, clock) if is_inherited else made
    made.note()
    return lambda: made.when(notice)


@pytest.mark.parametrize(
    ("name", "age_ms", "text"),
    [
        ("UTC0", 15_000, ""),
        ("UTC0", 15_001, " (at 00:00 UTC)"),
        ("CET-1", 60_000, " (at 01:00 CET)"),
        ("<-01>1", 60_000, " (at 23:00 UTC-0100)"),
        ("EST5", 6 * 3_600_000, " (at 2026-12-31 19:00 EST)"),
    ],
)
@pytest.mark.parametrize("is_inherited", [False, True])
def test_the_time_is_local_and_has_its_zone_and_any_other_date(zone, name, age_ms, text, is_inherited):
    zone(name)
    when = waiting(clock := FakeClock(), is_inherited=is_inherited)
    clock.advance(age_ms)
    assert when() == text


@pytest.mark.usefixtures("zone")
def test_a_clock_that_is_not_set_gives_no_wrong_time():
    clock = FakeClock(HOUR_US, "unknown")
    when, inherited = waiting(clock), waiting(clock, is_inherited=True)
    clock.advance(20_000)
    assert when() == " (20 seconds ago)"
    clock.advance(100_000)
    assert when() == " (2 minutes ago)"
    clock.set_wall(START_US + HOUR_US, "ntp")
    assert (when(), inherited()) == (" (at 00:58 UTC)", " (earlier, when the clock was not set)")


@pytest.mark.usefixtures("zone")
def test_setting_the_clock_makes_nothing_late_and_losing_it_keeps_a_stored_time():
    clock = FakeClock()
    when, inherited = waiting(clock), waiting(clock, is_inherited=True)
    clock.set_wall(HOUR_US, "unknown")
    assert (when(), inherited()) == ("", " (at 2027-01-01 00:00 UTC)")


@pytest.mark.parametrize(
    ("outcomes", "has_room"),
    [
        ({HOOK: FAILED, PHONE: DELIVERED}, True),
        ({MAIL: Outcome("partial", "450", reached=frozenset({"c@d"}))}, True),
        ({HOOK: FAILED, PHONE: FAILED}, False),
        ({HOOK: None, PHONE: DELIVERED}, False),
    ],
)
async def test_news_that_can_wait_is_held_back_only_for_a_working_target_or_if_all_fail(
    home, outcomes, has_room
):
    home.outcomes = outcomes
    home.add("leak", *outcomes)
    for number in range(MAX_WAITING // 2):
        home.fire("leak", f"room-{number}")
    await home.run(30)
    state, made = home.alarms["leak"]
    assert (max(state.waiting), made.has_room()) == (MAX_WAITING // 2, has_room)


async def test_news_that_can_wait_does_not_displace_the_urgent_news_of_a_failing_target(home):
    home.outcomes = {HOOK: DELIVERED}
    home.add("leak", BROKER, HOOK)
    home.fire("leak")
    state, made = home.alarms["leak"]
    for number in range(2 * MAX_WAITING):
        made.wake()
        state.queue(replace(home.notice(f"room-{number}"), state="past"))
        await home.run(0)
    assert len(home.got) == 1 + 2 * MAX_WAITING
    assert [each.state for each in state.waiting_for(0)] == ["firing"] + ["past"] * (MAX_WAITING - 1)
