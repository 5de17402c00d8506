"""Makes up what sensors send, and knows what really happened. It uses none of shoal's code, and none of its rules.

A sensor's *truth* is set down while its messages are made: which of them are readings, which value held in each minute,
and how much each reading of a meter added. Times are minutes from the start.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from statistics import fmean

DAY = 1_440
DAYS = 5
NO_LINK = {"Symbol": "BadNoCommunication", "Code": 0x80310000}


@dataclass
class Truth:
    field: str
    messages: dict[int, dict] = field(default_factory=dict)
    readings: dict[int, float] = field(default_factory=dict)
    held: dict[int, float] = field(default_factory=dict)
    added: dict[int, float] = field(default_factory=dict)
    failures: int = 0

    def read(self, minute, value, message, minutes):
        self.messages[minute] = message
        self.readings[minute] = value
        self.held |= dict.fromkeys(range(minute, minute + minutes), value)

    def points(self, length, since, until):
        """Return what a series with intervals of `length` must show from `since` to just before `until`."""
        for start in range(since - since % length, until, length):
            minutes = range(max(start, since), min(start + length, until))
            if values := [self.readings[each] for each in minutes if each in self.readings]:
                point = {"min": min(values), "max": max(values), "count": len(values), "mean": fmean(values)}
                if self.added:
                    yield point | {"increase": sum(self.added.get(each, 0) for each in minutes)}
                else:
                    yield point | {
                        "time_mean": fmean(self.held[each] for each in minutes if each in self.held)
                    }


def _steady(random, name, value, message, failure=None):
    """A sensor with a pace. Each spell of work ends with an outage or a failure."""
    truth, pace, minute = Truth(name), random.choice([1, 2, 5, 15]), random.randrange(60)
    while minute < DAYS * DAY:
        for _ in range(random.randint(250, 900) // pace):
            truth.read(minute, (read := value()), message(read), pace)
            minute += pace
        if failure and random.random() < 0.6:
            for _ in range(random.choice([1, 3, 40])):
                truth.messages[minute] = failure()
                truth.failures += 1
                minute += pace
        else:
            minute += random.choice([20 if pace == 1 else 75, 130, 500, 2_000])
    return truth


def loose_probe(random: Random):
    codes = (-127, "-127.00", -9999, -3276.8)
    return _steady(
        random,
        "DS18B20.Temperature",
        lambda: random.randrange(60, 100) / 4,
        lambda each: {"DS18B20": {"Temperature": each}},
        lambda: {"DS18B20": {"Temperature": random.choice(codes)}},
    )


def freezer_in_hundredths(random: Random):
    values = (-8012, -1800, -999, -460, -128, -126, 350)
    return _steady(random, "temperature", lambda: random.choice(values), lambda each: {"temperature": each})


def house_that_feeds_in(random: Random):
    values = (-9999, -127, 300, 2_000)
    return _steady(
        random,
        "power",
        lambda: random.choice(values),
        lambda each: {"power": each},
        lambda: {"power": 2**32 - 1},
    )


def kepware(random: Random):
    failures = ({"v": 0, "q": False}, {"v": 37, "q": False}, {"q": False})
    return _steady(
        random,
        "v",
        lambda: random.randint(36, 38),
        lambda each: {"v": each, "q": True},
        lambda: random.choice(failures),
    )


def opc_publisher(random: Random):
    failures = ({"F": {"StatusCode": NO_LINK}}, {"F": {"Value": -79, "StatusCode": {"Code": 0x408F0000}}})
    return _steady(
        random,
        "F.Value",
        lambda: random.randint(-82, -78),
        lambda each: {"F": {"Value": each}},
        lambda: random.choice(failures),
    )


def smog(random: Random):
    return _steady(
        random,
        "pm25",
        lambda: random.randint(5, 300),
        lambda each: {"pm25": each, "quality": "bad" if each > 50 else "good"},
    )


def _on_change(changes):
    truth = Truth("level")
    for minute, value in changes:
        truth.read(minute, value, {"level": value}, DAY)
    return truth


def thermostat(random: Random):
    """Somebody turns its dial through many values, a few times a day."""
    changes, minute = [], 0
    while minute < DAYS * DAY:
        changes += [
            (minute := minute + 1, random.randint(32, 48) / 2) for _ in range(random.choice([1, 2, 40]))
        ]
        minute += random.choice([25, 200, 600, 1_200])
    return _on_change(changes)


def washing_machine(random: Random):
    """Its plug sends changes every minute for hours, and then one reading of its standby."""
    changes, minute = [], 0
    while minute < DAYS * DAY:
        changes += [
            (minute := minute + 1, random.randint(100, 2_000)) for _ in range(random.randint(60, 240))
        ]
        changes.append((minute := minute + 1, random.choice([0, 0.8])))
        minute += random.randint(200, 1_300)
    return _on_change(changes)


def small_inverter(random: Random):
    """Its total is 0 at night."""
    truth, total = Truth("energy"), random.choice([12, 240, 900])
    for minute in range(367, DAYS * DAY - 300, 10):
        is_awake = 360 < minute % DAY < 1_200
        truth.added[minute] = random.randrange(4) / 64 if is_awake and truth.readings else 0
        total += truth.added[minute]
        truth.read(minute, total * is_awake, {"energy": total * is_awake}, 10)
    return truth


SENSORS = (
    loose_probe,
    freezer_in_hundredths,
    house_that_feeds_in,
    kepware,
    opc_publisher,
    smog,
    thermostat,
    washing_machine,
    small_inverter,
)
