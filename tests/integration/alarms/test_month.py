"""A home lives through a month on a fake clock. Its phone hears of every cause, briefly, and of nothing else.

The server, its findings and the requests to the phone are real. The test plays the broker, and makes each alarm poll
once for every step of the clock.

A phone, radios and a thermometer on the Wi-Fi are healthy all month, so each message about them is false. They report
between the steps. The alarms also poll at the end of each longer pause, and when a stranger's reading has lasted.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import AsyncExitStack
from random import Random

import msgspec
import pytest

from shoal.features.alarms.rules import AlarmRule, MuteRule
from shoal.features.alarms.runner import AlarmRunner
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.store_connectors import ConnectorRunner
from shoal.model.descriptions.overrides import OverrideChange
from shoal.server.shoald import Shoald
from shoal.storage.dependencies import Dependencies
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import webhook
from tests.support.fixtures.clocked_node import poll_by_hand
from tests.support.fixtures.http_node import configured
from tests.support.simulation.seeds import FIRST_SEED
from tests.support.waiting import equal_to, eventually

STEP_MS, DAY, SLOT = 3_600_000, 24, 60
ROOMS = ("attic", "bath", "hall", "study")
RUSH = 30  # openings of the door in a row
ALARMS = {
    "hot": {"kind": "value", "field": "temperature", "above": 30},
    "warm": {"kind": "value", "stream": "*/freezer", "field": "temperature", "above": -10},
    "overload": {"kind": "value", "field": "power", "above": 3_000},
    "leak": {"kind": "value", "field": "water_leak", "equals": "wet"},
    "door": {"kind": "value", "field": "contact", "equals": "open"},
    "charging": {"kind": "value", "stream": "*/ha/sensor/*_temperature/state", "field": "value", "above": 50},
    "trouble": {"kind": "problem", "warnings": True},
}
# No `problem` alarm tells the target of these.
WITH_OWN_TARGET = {
    "thaw": {"kind": "value", "field": "temperature_C", "above": -10},
    "flat": {"kind": "value", "stream": "*/owntracks/*", "field": "batt", "below": 3},
}
THAW_MS = 15 * 60_000
REMINDING = ("warm", "leak")
MUTED_STEPS = 4
POLLING_TASKS = 19  # one for each alarm, the two `silent` ones included, and the surveys of eight
BRIDGE = "Zigbee2MQTT (zigbee2mqtt) at 127.0.0.1:1883"
NEWS = {
    "cut": ([], ["the board was off for up to"]),
    "restart": ([], []),
    "broker": (
        ["input home is failing", "because input home was disconnected"],
        ["the problem with input home is solved", "input home is connected again"],
    ),
    "bridge": (
        ["is offline, so its sensors cannot report", f"because {BRIDGE} was disconnected"],
        [f"the problem with {BRIDGE}", f"{BRIDGE} is connected again"],
    ),
    "probe": (["Freezer has had no usable reading"], ["Freezer reports again"]),
    "battery": (
        ["attic has been silent", "attic has had no event"],
        ["attic reports again", "attic gets events again"],
    ),
    "weekend": (["Cellar is wet"], ["Cellar is dry"]),
    "defrosted": ([], []),
    "left off": ([], ["[over] warm"]),
    "retired": (
        ["shed is 35", "shed has been silent", "shed has had no event"],
        [
            "hot: Room shed is hidden and silent",
            "still: Room shed is hidden and silent",
            "shed is no longer watched",
        ],
    ),
}

# The hours after the start of a cause in which the phone is told that it still lasts.
REPEATS = {"weekend": [DAY, 2 * DAY], "left off": [MUTED_STEPS, MUTED_STEPS + DAY]}

RADIO, CHEST, TRACKS = "rtl_433/shed/events", "tele/chest/SENSOR", "owntracks/ben/phone"
HEALTHY = re.compile(r"rtl_433|chest|owntracks|pixel|alarm (thaw|flat|charging)", re.IGNORECASE)
CHEST_BOUGHT = 20 * DAY  # it reports every minute, and a whole month of that would double the test's time
DROPS = (1, 2, 3, 4, 5) * 2  # the minutes for which the Wi-Fi is away
FALSE_ON_0_10_0 = {0: 23}
"""How many false messages release 0.10.0 sent to the phone, by the seeds that were measured. The keeper got none."""


class Healthy:
    """The devices that never fail. Each hour of theirs is a list of minutes, topics and messages."""

    def __init__(self, draw, periods):
        self.draw = draw
        self.ids = draw.sample(range(1, 200), 4)  # two freezers, the neighbour's garden, and the one to come
        self.new_battery = draw.randrange(5 * DAY, 25 * DAY)
        self.away = {step for cause, steps in periods if cause == "weekend" for step in steps}
        # A drop near the start or end of a cause would blur which of the two a message is about.
        busy = {
            edge + hours
            for _, steps in periods
            for edge in (steps.start, steps.stop)
            for hours in range(-2, 8)
        }
        busy |= {step for cause, steps in periods if cause in {"cut", "broker"} for step in steps}
        steps = draw.sample(sorted({*range(CHEST_BOUGHT + 2, 30 * DAY)} - busy), len(DROPS))
        self.drops = {
            step: range(first := draw.randrange(5, 40), first + minutes)
            for step, minutes in zip(steps, DROPS, strict=True)
        }
        self.board_drops = steps[len(DROPS) // 2 :]
        """In these steps the board loses the Wi-Fi too, and with it the broker."""

    def hour(self, step):
        drop = self.drops.get(step, ())
        on_wifi = [
            *(
                (minute, CHEST, {"temperature_C": self.frozen()})
                for minute in range(1, 61)
                if step >= CHEST_BOUGHT
            ),
            *self.phones(step),
        ]
        sent = [each for each in on_wifi if each[0] not in drop]
        sent += [each for each in self.radios(step) if each[0] not in drop or step not in self.board_drops]
        return sorted(sent, key=lambda each: each[0])

    def frozen(self):
        return round(self.draw.uniform(-20, -17), 1)

    def radios(self, step):
        def packet(minute, number, celsius):
            return (
                minute,
                RADIO,
                {"model": "Nexus-TH", "id": number, "battery_ok": 1, "temperature_C": celsius},
            )

        draw = self.draw
        first, second, neighbour, renewed = self.ids
        for offset, number in ((1, first), (3, second if step < self.new_battery else renewed)):
            for minute in range(offset, 61, 5):
                if draw.random() > 0.1:  # the others are lost
                    yield packet(minute, number, self.frozen())
        if draw.random() < 1 / 12:
            heard = draw.randint(1, 55)
            for minute in (heard, heard + 5)[: draw.randint(1, 2)]:
                yield packet(minute, neighbour, round(draw.uniform(-5, 8), 1))
        if draw.random() < 1 / (2 * DAY):  # noise that passes for a packet
            yield packet(draw.randint(1, 60), draw.randrange(200, 256), round(draw.uniform(-50, 70), 1))

    def phones(self, step):
        """Both run low by the evening, and are charged at night. They reach the broker only from home."""
        draw, hour = self.draw, step % DAY
        is_charging = hour >= 22 or hour < 7
        is_at_work = step // DAY % 7 < 5 and 9 <= hour < 17
        if hour < 6 or is_at_work:
            return
        percent = {22: 40, 23: 80}.get(hour, 100) if is_charging else 100 - 6 * (hour - 6) - step // DAY % 3
        for minute in draw.sample(range(1, 61), draw.randint(0, 4)):
            place = {
                "lat": 52.52 + draw.gauss(0, 1e-4),
                "lon": 13.4 + draw.gauss(0, 1e-4),
                "acc": draw.randint(5, 60),
            }
            yield (
                minute,
                TRACKS,
                {"_type": "location", "batt": percent, "bs": 1 + is_charging, "conn": "w"} | place,
            )
        if step not in self.away:
            for minute in draw.sample(range(1, 61), draw.randint(0, 3)):
                for entity, value in {
                    "battery_level": percent,
                    "battery_state": "charging" if is_charging else "discharging",
                    "battery_temperature": round(draw.uniform(24, 38), 1),
                }.items():
                    yield minute, f"ha/sensor/pixel_{entity}/state", {"value": value}


class Home:
    def __init__(self, directory, draw):
        self.directory, self.draw, self.clock = directory, draw, FakeClock()
        self.stack, self.sleepers = AsyncExitStack(), []
        self.openings, self.has_shed = 0, True
        self.heard_ms, self.waits_ms = {}, []
        self.failure = draw.choice([{}, {"temperature": None}, {"temperature": "unavailable"}])

    async def sleep(self, _seconds):
        self.sleepers.append(woken := asyncio.Event())
        await woken.wait()

    async def boot(self):
        self.sleepers.clear()
        server = await self.stack.enter_async_context(
            Shoald(configured(self.directory), Dependencies(clock=self.clock))
        )
        parts, self.store = server._service.context.parts, server._node.store("main")
        self.outages, self.alarms = server._host.outages, await parts.get(AlarmRunner).of("main")
        connectors = await parts.get(ConnectorRunner).of("main")
        await connectors.set("input", "home", InputDefinition(url="mqtt://127.0.0.1", topics=("#",)))
        self.input = connectors.get("input", "home").activity
        self.input.failed("the broker has not started yet")
        self.bridges = (await connectors.get("input", "home").connector()).bridges

    async def switch(self, changed, causes):
        if "broker" in changed:
            self.input.failed("connection refused") if "broker" in causes else self.input.succeeded()
            await self.poll(5_000)
        if "bridge" in changed:
            state = b"offline" if "bridge" in causes else b"online"
            self.bridges.hear(Message(b"zigbee2mqtt/bridge/state", state, len(state)))
        if changed & causes & {"defrosted", "left off"}:  # the owner mutes an hour before the freezer is warm
            await self.alarms.mute("warm", MuteRule((1 + MUTED_STEPS) * STEP_MS))
        if "retired" in changed - causes:
            await self.store.descriptions.change_override(
                "home/zigbee2mqtt/room/shed", OverrideChange(hidden=True)
            )

    async def stop(self, *, orderly):
        if not orderly:
            self.outages.stop = lambda: None
        await self.stack.aclose()

    async def set(self, name, condition, url, for_ms=0):
        remind_ms = DAY * STEP_MS if name in REMINDING else None
        rule = {"condition": condition, "notify": [url], "for_ms": for_ms, "remind_ms": remind_ms}
        await self.alarms.set(name, msgspec.convert(rule, AlarmRule))

    async def poll(self, after_ms=0):
        await eventually(lambda: len(self.sleepers), equal_to(POLLING_TASKS))
        self.clock.advance(after_ms)
        self.outages.keep()
        while self.sleepers:
            self.sleepers.pop().set()
        await eventually(lambda: len(self.sleepers), equal_to(POLLING_TASKS))

    async def pass_an_hour(self, step, healthy):
        """Store what the healthy devices send, and poll whenever one of them is most likely to cause a message."""
        began_ms, drop, sent = self.clock.monotonic_ms(), healthy.drops.get(step, ()), healthy.hour(step)
        lost = self.lost()
        for minute in range(1, 61):
            now_ms = began_ms + minute * 60_000
            due = [
                (topic, data) for at, topic, data in sent if at == minute and self.input.state == "running"
            ]
            is_overdue = any(
                now_ms - self.heard_ms.get((topic, data.get("id")), now_ms)
                > (THAW_MS if topic == RADIO else 2 * STEP_MS)
                for topic, data in due
            )
            is_waited_out = now_ms >= min(self.waits_ms, default=now_ms + 1)
            if is_overdue or is_waited_out or (drop and drop.start <= minute <= drop.stop + 1):
                self.waits_ms = [each for each in self.waits_ms if each > now_ms]
                await self.poll(now_ms - 12_000 - self.clock.monotonic_ms())
                await self.poll(6_000)  # this one tells what the surveys of the first have found
                lost = self.lost()
            self.clock.advance(now_ms - self.clock.monotonic_ms())
            if step in healthy.board_drops and minute in {drop.start, drop.stop}:
                self.input.failed("no route to host") if minute in drop else self.input.succeeded()
            for topic, data in due:
                self.heard_ms[topic, data.get("id")] = now_ms
                event = NewEvent("message", data, metadata={"topic": topic})
                await self.store.streams.append(f"home/{topic}", ANY_VERSION, [event])
                if data.get("temperature_C", -20) > -10:  # the neighbour's garden, or noise
                    self.waits_ms.append(now_ms + THAW_MS + 60_000)
            # A real node sees a sensor's return at once, and not at the end of the hour.
            if any(f"home/{topic}" in lost for topic, _ in due):
                await self.poll(3_000)
                lost = self.lost()
        await self.poll()

    def lost(self):
        return {each.data["stream"] for each in self.alarms.findings() if each.kind == "alarm-sensor-lost"}

    async def delivered(self):
        await eventually(lambda: not self.outages.may_be_untold())
        await eventually(lambda: not any(each.state.outbox for each in self.alarms._alarms.values()))

    async def send(self, device, *messages, is_wired=False, apart_us=10**7):
        topic, now_us = f"zigbee2mqtt/{device}", self.clock.wall().epoch_us
        events = [
            NewEvent(
                "message",
                data,
                metadata=None if is_wired else {"topic": topic},
                occurred_at=now_us + at * apart_us,
            )
            for at, data in enumerate(messages, 1 - len(messages))
        ]
        if is_wired or (self.input.state == "running" and not self.bridges.offline()):
            await self.store.streams.append(f"home/{topic}", ANY_VERSION, events)
            self.openings += min(6, messages.count({"contact": False}))

    async def report(self, step, causes, changed):
        draw = self.draw
        probe = self.failure if "probe" in causes else {"temperature": draw.uniform(-20, -17)}
        if {"defrosted", "left off"} & {*causes}:
            probe = {"temperature": draw.uniform(10, 18)}
        sent = [self.send("freezer", {"uptime": step} | probe, is_wired=True)]
        sent += [
            self.send(f"room/{room}", {"temperature": draw.uniform(18, 24)})
            for room in ROOMS["battery" in causes :]
        ]
        if self.has_shed:  # its last reading is too hot
            self.has_shed = "retired" not in causes
            sent.append(
                self.send("room/shed", {"temperature": draw.uniform(18, 24) if self.has_shed else 35})
            )
        if step % DAY in {7, 17} and "weekend" not in causes:
            count = RUSH if step % (7 * DAY) == 17 else 1
            # Dated further back, these would be a backlog, which is told in one message.
            sent.append(self.send("porch", *[{"contact": False}, {"contact": True}] * count, apart_us=10**4))
        if "weekend" in changed or step % 12 == 0:
            sent.append(self.send("cellar", {"water_leak": "weekend" in causes, "battery": 90}))
        for plug in ("washer", "dryer"):
            if draw.random() < 1 / DAY:
                sent.append(
                    self.send(plug, *({"power": draw.randint(50, 2_000)} for _ in range(20)), {"power": 0})
                )
        await asyncio.gather(*sent)


def plan(draw):
    """Return each cause with its steps. The probe stays broken through some of the others."""
    causes = [
        "cut",
        "cut",
        "cut",
        "broker",
        "broker",
        "restart",
        "restart",
        "battery",
        "bridge",
        "retired",
    ]
    draw.shuffle(causes)
    periods = []
    for number, cause in enumerate(causes):
        first = 2 * DAY + SLOT * number + draw.randrange(DAY // 2)
        length = 1 if cause == "restart" else draw.randint(1 if cause == "cut" else 8, DAY + 10)
        periods.append((cause, range(first, first + length)))
    first = 2 * DAY + SLOT * draw.randrange(4) - 6
    last = 2 * DAY + SLOT * len(causes) - 4
    return [
        *periods,
        ("probe", range(first, first + 15 * DAY)),
        ("defrosted", range(last, last + MUTED_STEPS - 1)),
        # After a second defrosting, nobody switches the freezer on. Then the cellar leaks while the owner is away.
        ("left off", range(last + 8, last + 8 + DAY + draw.randint(6, 12))),
        ("weekend", range(last + 16, last + 16 + 2 * DAY + draw.randint(2, 8))),
    ]


@pytest.fixture
async def home(tmp_path, monkeypatch):
    made = Home(tmp_path, Random(FIRST_SEED))
    poll_by_hand(monkeypatch, made.sleep)
    async with webhook() as made.phone, webhook() as made.program, webhook() as made.keeper, made.stack:
        await made.boot()
        made.input.succeeded()
        for name, condition in ALARMS.items():
            await made.set(name, condition, made.phone.as_phone)
        for name, condition in WITH_OWN_TARGET.items():
            await made.set(name, condition, made.keeper.url, THAW_MS if name == "thaw" else 0)
        await made.set("quiet", {"kind": "silent", "stream": "*/freezer"}, made.program.url, 2 * STEP_MS)
        await made.set("still", {"kind": "silent", "stream": "*/room/*"}, made.phone.as_phone, 5 * STEP_MS)
        yield made


@pytest.mark.slow
@pytest.mark.timeout(900)  # eleven alarms poll thousands of times, which takes a few minutes
async def test_the_phone_hears_of_every_cause_and_of_nothing_else(home):
    periods, heard, before = plan(home.draw), {}, set()
    healthy = Healthy(Random(f"healthy {FIRST_SEED}"), periods)
    for step in range(30 * DAY):
        causes = {cause for cause, steps in periods if step in steps}
        changed, before = causes ^ before, causes
        if changed & causes & {"cut", "restart"}:
            await home.stop(orderly="restart" in causes)
        if "cut" in causes:
            home.clock.advance(STEP_MS)
            continue
        if "cut" in changed or "restart" in causes:
            home.phone.status = 503  # the router starts later than the board
            await home.boot()
            await eventually(
                lambda is_cut="cut" in changed: not is_cut or home.alarms.get("trouble").view().delivery_error
            )
            await home.poll(5_000)
            home.input.succeeded()
            await home.poll(5_000)
            await home.poll(5_000)
            home.phone.status = 200
            await home.delivered()
        await home.switch(changed, causes)
        await home.pass_an_hour(step, healthy)
        await home.report(step, causes, changed)
        await home.poll()
        await home.delivered()
        for each in home.phone.attempts:
            heard.setdefault(each["id"], (step, each["text"]))
    lines = [(step, line) for step, text in heard.values() for line in text.splitlines()["\n" in text :]]
    false = [
        (step, line)
        for step, line in lines
        if HEALTHY.search(line) or (step in healthy.board_drops and "input home" in line)
    ]
    lines = [each for each in lines if each not in false]
    kept = {each["id"]: (each["time"], each["text"]) for each in home.keeper.attempts}
    doors = [line.partition(" ")[0] for _, line in lines if "] door: " in line]
    assert doors == ["[firing]", "[over]"] * home.openings
    unexplained = [(step, line) for step, line in lines if "] door: " not in line]
    for cause, steps in periods:
        for first, news in zip((steps.start, steps.stop), NEWS[cause], strict=True):
            for words in news:
                told = [
                    (step, line) for step, line in unexplained if first <= step <= first + 6 and words in line
                ]
                assert len(told) == 1, (cause, steps, words, unexplained)
                unexplained.remove(told[0])
    repeats = [steps.start + hours for cause, steps in periods for hours in REPEATS.get(cause, ())]
    assert [(step, ", firing since " in line) for step, line in unexplained] == [
        (step, True) for step in sorted(repeats)
    ]
    assert home.program.attempts == []
    counts = Counter(phone=len(false), keeper=len(kept))
    allowed = Counter(phone=FALSE_ON_0_10_0.get(FIRST_SEED, len(false)))
    assert counts <= allowed, "\n".join(map(str, [counts, *false, *kept.values()]))


@pytest.mark.slow
async def test_restarts_hide_no_sensor_that_died_in_a_power_cut(home):
    for step in range(8):
        await home.poll(STEP_MS)
        await home.report(step, (), ())
    await home.poll(1_000)
    await home.stop(orderly=False)
    home.clock.advance(DAY * STEP_MS)
    told = []
    for _ in range(4):
        await home.boot()
        home.input.succeeded()
        for pause_ms in (STEP_MS, 1_000, 1_000):
            await home.poll(pause_ms)
        await home.delivered()
        told.append(
            [
                len(home.program.attempts),
                *(name in str(home.phone.attempts) for name in ("attic has been silent", "Freezer")),
            ]
        )
        await home.stop(orderly=True)
    assert told == [[0, False, False], [1, False, False], [1, False, False], [1, True, True]]
