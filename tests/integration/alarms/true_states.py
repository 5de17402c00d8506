"""Simulated homes and plants: what is true of each sensor in each minute, and what the sensors send about it.

Nothing here knows how shoal judges a reading. Times are minutes since the start.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

MINUTES = 200
CALM = 8
"""Nothing happens in the first and last minutes, so that the owner can set up, and the last messages can arrive."""
ORDERS = ("oldest first", "newest first", "present first", "shuffled")
BOOLEAN, WORDS, NUMBER = (False, True), ("dry", "wet"), (0, 1)


@dataclass(eq=False)
class Reading:
    """What a sensor has said of one minute. A sensor that sends only changes says by its silence that none came."""

    minute: int
    danger: range | None
    arrived_s: float
    backlog_s: float | None = None
    """When the first part of its backlog arrived."""


@dataclass(eq=False)
class Sensor:
    stream: str
    field: str
    value: Callable[[bool], Any]
    dangers: list[range]
    name: dict[str, Any] = field(default_factory=dict)
    """The field that tells it from the other sensors of its stream, such as `{"id": 54}`."""
    gone: dict[int, str | None] = field(default_factory=dict)
    """The minutes in which it gives no reading, each with the word that its gateway then sends instead, if any."""
    pace: int | None = 1
    """The minutes after which it repeats an unchanged state, or None for never."""
    readings: list[Reading] = field(default_factory=list)
    """What has reached the node."""

    def __str__(self):
        return " ".join([self.stream, *(f"{key} {name}" for key, name in self.name.items()), self.field])

    def danger(self, minute):
        return next((each for each in self.dangers if minute in each), None)


@dataclass
class Link:
    """A period in which a logger cannot reach the node, and how it sends its backlog afterwards."""

    down: range
    order: str
    parts: int
    is_slow: bool
    """Whether it sends one part a minute, instead of all within seconds."""


@dataclass
class Alarm:
    name: str
    condition: dict[str, Any]
    sensors: list[Sensor]
    for_minutes: int = 0
    target: str = "phone"
    set_at: int = 0
    is_muted: bool = False


class World:
    def __init__(self, seed):
        self.draw = draw = Random(seed)
        self.sensors: list[Sensor] = []
        self.alarms: list[Alarm] = []
        self.hidden: dict[str, int] = {}
        """When the owner hides each tile."""
        self.loggers: dict[str, list[Link]] = {}
        self.unset_clocks: dict[str, range] = {}
        """The streams that are written in line protocol, each with the minutes that its writer dates 1970."""
        self.outages = self.periods(draw.randint(0, 2), 2, 25)
        self.restarts = {draw.randrange(CALM, MINUTES - CALM) for _ in range(draw.randint(1, 3))}
        self.set_up = draw.choice([0, CALM - 3])

    def periods(self, count, shortest, longest):
        """Return up to `count` periods that do not touch each other."""
        found = []
        for _ in range(count):
            first = self.draw.randrange(CALM, MINUTES - CALM - shortest)
            new = range(first, min(first + self.draw.randint(shortest, longest), MINUTES - CALM))
            if all(new.stop < each.start or each.stop < new.start for each in found):
                found.append(new)
        return sorted(found, key=lambda each: each.start)

    def is_down(self, minute):
        return any(minute in each for each in self.outages)

    def link(self, stream, minute):
        """Return the logger's link if it is down in that minute."""
        return next((each for each in self.loggers.get(stream, ()) if minute in each.down), None)

    def add(self, stream, field_name, value, *, is_safe=False, **options):
        """Add a sensor with a few long dangers, and some brief ones."""
        draw, dangers = self.draw, []
        if not is_safe:
            dangers = self.periods(draw.randint(1, 3), 14, 45)
            dangers += [
                brief
                for brief in self.periods(draw.randint(0, 2), 1, 4)
                if all(brief.stop < each.start or each.stop < brief.start for each in dangers)
            ]
        self.sensors.append(sensor := Sensor(stream, field_name, value, dangers, **options))
        return sensor

    def fail(self, *sensors, words=(None,)):
        """Let the sensors of one device fail, often in a danger. If the device only falls silent, it may be dead."""
        draw, dangers = self.draw, [each for sensor in sensors for each in sensor.dangers]
        period = draw.choice(dangers) if dangers and draw.random() < 0.7 else range(CALM * 2, MINUTES - CALM)
        first, word = draw.choice(period[len(period) // 2 :]), draw.choice(words)
        length = draw.choice([draw.randint(1, 5), draw.randint(25, 60), 12 if word else MINUTES])
        for sensor in sensors:
            sensor.gone |= dict.fromkeys(range(first, first + length), word)

    def alarm(self, name, sensors, for_minutes=0, **condition):
        self.alarms.append(
            Alarm(name, {"kind": "value"} | condition, sensors, for_minutes, set_at=self.set_up)
        )

    def further_alarm(self, sensors, **condition):
        """Add an alarm that someone else sets later, for one stream."""
        draw = self.draw
        self.alarms.append(
            Alarm(
                f"further-{len(self.alarms)}",
                {"kind": "value", "stream": sensors[0].stream} | condition,
                sensors,
                target="pager",
                set_at=draw.randint(CALM, MINUTES // 3),
                is_muted=draw.random() < 0.6,
            )
        )

    def hide(self, stream):
        self.hidden[stream] = self.draw.randint(CALM, MINUTES // 3)

    def number(self, safe, dangerous):
        return lambda is_danger: round(self.draw.uniform(*(dangerous if is_danger else safe)), 1)


def home(seed):
    world = World(f"home {seed}")
    _add_detectors(world)
    _add_doors(world)
    _add_freezers(world)
    return world


def _add_detectors(world):
    draw, leaks = world.draw, {}
    others = ["flood", "leak", "moisture"]
    for room, names in {
        "cellar": ["water_leak"],
        "dry-room": [draw.choice(others)],
        "hidden-room": [draw.choice(others)],
        "room-with-two-alarms": [draw.choice(others)],
        "room-with-several": draw.sample(["water_leak", "flood", "moisture"], draw.randint(2, 3)),
    }.items():
        states, pace = draw.choice([BOOLEAN, WORDS]), draw.choice([1, 5])
        leaks[room] = [
            world.add(f"home/{room}", name, states.__getitem__, is_safe=room == "dry-room", pace=pace)
            for name in names
        ]
    beside = leaks["room-with-several"][0]
    smoke = [
        world.add(beside.stream, "smoke", BOOLEAN.__getitem__, pace=beside.pace),
        world.add("home/hall", "smoke", draw.choice([BOOLEAN, NUMBER]).__getitem__),
    ]
    for stream in draw.sample(sorted({each.stream for each in world.sensors}), 2):
        world.fail(*(each for each in world.sensors if each.stream == stream))
    leaks["shed"] = [world.add("shed-with-unset-clock", "water_leak", BOOLEAN.__getitem__)]
    world.unset_clocks["shed-with-unset-clock"] = draw.choice(leaks["shed"][0].dangers)

    world.alarm("leak", [each for room in leaks.values() for each in room], field="water_leak", equals="wet")
    world.alarm("fire", smoke, field="smoke", equals="detected")
    world.hide("home/hidden-room")
    world.hide(draw.choice(["home/hidden-room", "home/cellar", "home/hall", beside.stream]))
    for room in ("room-with-two-alarms", "room-with-several")[: draw.randint(1, 2)]:
        world.further_alarm(leaks[room], field=leaks[room][-1].field, equals="wet")


def _add_doors(world):
    doors = [
        world.add(f"home/door-{number}", "door", ("closed", "open").__getitem__, pace=None)
        for number in range(2)
    ]
    for door in doors * 2:
        world.fail(door, words=("offline", "unknown"))
    world.alarm("ajar", doors, world.draw.choice([0, 5]), field="door", equals="open")


def _add_freezers(world):
    draw, celsius = world.draw, world.number((-21, -17), (-6, 8))
    radios = [
        world.add("home/radio", "temperature_C", celsius, is_safe=at == 0, name={"id": number})
        for at, number in enumerate(draw.sample(range(1, 256), draw.randint(3, 4)))
    ]
    for radio in radios:
        radio.gone = {minute: None for minute in range(MINUTES) if draw.random() < 0.05}  # lost packets
    world.fail(radios[1])
    wired = world.add("home/wired-freezer", "temperature_C", celsius)
    world.fail(wired)
    world.alarm("warm", [*radios, wired], draw.choice([0, 5, 10]), field="temperature_C", above=-10)
    if draw.random() < 0.3:  # as the warning about shared streams advises
        world.hide("home/radio")


def plant(seed):
    world = World(f"plant {seed}")
    draw, bar = world.draw, world.number((2, 5), (8, 12))
    key = draw.choice(["tag", "device"])
    streams = {
        stream: [
            world.add(stream, "bar", bar, is_safe=number == 1, name={key: f"T{number}"})
            for number in range(1, draw.randint(4, 6))
        ]
        for stream in ("gateway", "buffering-gateway")
    }
    streams |= {
        stream: [world.add(stream, "bar", bar, is_safe=stream == "safe-logger")]
        for stream in ("boiler", "safe-logger", "logger-1", "logger-2", "logger-3", "logger-4")
    }
    for stream in ("gateway", "gateway", "boiler", "logger-1"):
        world.fail(draw.choice(streams[stream]))
    orders = {f"logger-{number}": order for number, order in enumerate(draw.sample(ORDERS, 4), 1)}
    for stream in ("buffering-gateway", "safe-logger", *orders):
        downs = world.periods(draw.randint(1, 2), 30, 90)
        if (
            dangers := streams[stream][-1].dangers
        ) and draw.random() < 0.7:  # only the backlog shows a danger
            first = max(CALM, dangers[0].start - draw.randint(0, 30))
            downs = [range(first, min(dangers[0].stop + draw.randint(0, 30), MINUTES - CALM))]
        order = orders.get(stream, draw.choice(ORDERS))
        world.loggers[stream] = [
            Link(down, order, draw.choice([1, 1, 2, 4]), is_slow=draw.random() < 0.3) for down in downs
        ]
    world.alarm("pressure", [*world.sensors], draw.choice([3, 10]), field="bar", above=6)
    for stream in draw.sample(sorted(streams), 2):
        world.further_alarm(streams[stream], field="bar", above=7)
    world.hide(draw.choice(sorted(streams)))
    if draw.random() < 0.5:  # It tells only the pager of lost sensors, so the phone must still be told.
        world.alarms.append(Alarm("trouble", {"kind": "problem", "warnings": True}, [], 5, "pager"))
    return world
