"""A home lives through a month on a fake clock. Its phone hears of every cause, briefly, and of nothing else.

The server, its findings and the requests to the phone are real. The test plays the broker, and makes each alarm poll
once for every step of the clock.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from random import Random

import msgspec
import pytest

from shoal.features.alarms import running_alarm, value_probe
from shoal.features.alarms.rules import AlarmRule, MuteRule
from shoal.features.alarms.runner import AlarmRunner
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.running_connector import RunningConnector
from shoal.features.connectors.store_connectors import ConnectorRunner
from shoal.http import findings
from shoal.model.descriptions.overrides import OverrideChange
from shoal.node.forecast.watch import GrowthWatch
from shoal.server.shoald import Shoald
from shoal.storage.dependencies import Dependencies
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import hurry, webhook
from tests.support.fixtures.http_node import configured
from tests.support.simulation.seeds import FIRST_SEED
from tests.support.waiting import equal_to, eventually

STEP_MS, DAY, SLOT = 3_600_000, 24, 60
ROOMS = ("attic", "bath", "hall", "study")
RUSH = 30  # openings of the door within ten minutes
ALARMS = {
    "hot": {"kind": "value", "field": "temperature", "above": 30},
    "warm": {"kind": "value", "stream": "*/freezer", "field": "temperature", "above": -10},
    "overload": {"kind": "value", "field": "power", "above": 3_000},
    "leak": {"kind": "value", "field": "water_leak", "equals": "wet"},
    "door": {"kind": "value", "field": "contact", "equals": "open"},
    "trouble": {"kind": "problem", "warnings": True},
}
REMINDING = ("warm", "leak")
MUTED_STEPS = 4
POLLING_TASKS = 13  # one for each alarm, the two `silent` ones included, and the surveys of five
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


class Home:
    def __init__(self, directory, draw):
        self.directory, self.draw, self.clock = directory, draw, FakeClock()
        self.stack, self.sleepers = AsyncExitStack(), []
        self.openings, self.has_shed = 0, True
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

    async def delivered(self):
        await eventually(lambda: not self.outages.may_be_untold())
        await eventually(lambda: not any(each.state.outbox for each in self.alarms._alarms.values()))

    async def send(self, device, *messages, is_wired=False):
        topic, now_us = f"zigbee2mqtt/{device}", self.clock.wall().epoch_us
        events = [
            NewEvent(
                "message",
                data,
                metadata=None if is_wired else {"topic": topic},
                occurred_at=now_us + at * 10**7,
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
            sent.append(self.send("porch", *[{"contact": False}, {"contact": True}] * count))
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
    async def nothing(*_, **__):
        return []

    made = Home(tmp_path, Random(FIRST_SEED))
    hurry(monkeypatch)
    monkeypatch.setattr(running_alarm, "sleep_in_step", made.sleep)
    # A survey does not sleep until its alarm has scanned.
    monkeypatch.setattr(value_probe, "SCAN_COST", 10**6)
    monkeypatch.setattr(RunningConnector, "start", lambda _: None)
    # The disk of the machine that runs the test is not the home's.
    monkeypatch.setattr(findings, "_of_board", nothing)
    monkeypatch.setattr(GrowthWatch, "findings", nothing)
    async with webhook() as made.phone, webhook() as made.program, made.stack:
        await made.boot()
        made.input.succeeded()
        for name, condition in ALARMS.items():
            await made.set(name, condition, made.phone.as_phone)
        await made.set("quiet", {"kind": "silent", "stream": "*/freezer"}, made.program.url, 2 * STEP_MS)
        await made.set("still", {"kind": "silent", "stream": "*/room/*"}, made.phone.as_phone, 5 * STEP_MS)
        yield made


@pytest.mark.slow
@pytest.mark.timeout(900)  # eight alarms poll 1,500 times, which takes about a minute
async def test_the_phone_hears_of_every_cause_and_of_nothing_else(home):
    periods, heard, before = plan(home.draw), {}, set()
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
        await home.poll(STEP_MS)
        await home.report(step, causes, changed)
        await home.poll()
        await home.delivered()
        for each in home.phone.attempts:
            heard.setdefault(each["id"], (step, each["text"]))
    lines = [(step, line) for step, text in heard.values() for line in text.splitlines()["\n" in text :]]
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
