"""Homes and plants live through some bad hours. What their targets receive is held against what was true.

The judge knows each sensor's true state, and when its readings reached the node. It asks the node nothing.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass
from itertools import groupby

import pytest

from shoal.testing.clock import START_US
from shoal.types import ANY_VERSION, NewEvent
from tests.integration.alarms.true_states import MINUTES, Reading, home, plant
from tests.support.fixtures.alarms import webhook
from tests.support.fixtures.clocked_node import clocked_node
from tests.support.simulation.seeds import FIRST_SEED, in_soak

CLEARLY = 2
"""A danger must last this many minutes longer than `--for` to count."""
PATIENCE = 3
"""The minutes that a running node may take to tell what it knows."""
LONGEST_DELAY = 30
"""The manual lets a repeated incident last this many minutes longer than its danger."""
SURELY_LOST = 22
"""The minutes after which a sensor that reported every minute has been lost for five, even if it was lossy."""


@dataclass(eq=False)
class Message:
    at_s: float
    target: str
    alarm: str
    state: str
    subject: str
    text: str

    def __str__(self):
        return f"{self.at_s / 60:6.2f} {self.target}: {self.text}"


class Play:
    """Plays a world to a node. It notes when each reading arrived, and what the targets received."""

    def __init__(self, world, node, targets):
        self.world, self.node, self.targets = world, node, targets
        self.messages = {}
        self.unset = [*world.alarms]
        self.shown = dict(world.hidden)
        self.said = {}
        """The last state that each sensor got through to the node, and in which minute."""
        self.buffers = defaultdict(list)
        self.uploads = defaultdict(list)

    @property
    def now_s(self):
        return (self.node.clock.wall().epoch_us - START_US) / 1e6

    async def run(self):
        world, node = self.world, self.node
        for minute in range(MINUTES):
            was_down = world.is_down(minute - 1)
            if not was_down and (world.is_down(minute) or minute in world.restarts):
                await node.stop(orderly=world.draw.random() < 0.5)
            if world.is_down(minute):
                for stream in world.loggers:
                    self.buffers[stream] += self.of_logger(stream, minute)
                node.clock.advance(60_000)
                continue
            if was_down or minute in world.restarts:
                await node.boot()
                await self.poll(1)
            await self.act_as_owner(minute)
            for stream in dict.fromkeys(each.stream for each in world.sensors):
                await (self.log if stream in world.loggers else self.report)(stream, minute)
            await self.poll(1)
            await self.upload()
            await self.poll((minute + 1) * 60 - self.now_s)

    async def poll(self, after_s):
        await self.node.poll(after_s)
        for target, hook in self.targets.items():
            while hook.attempts:
                body = hook.attempts.pop(0)
                fields = (body[name] for name in ("alarm", "state", "subject", "text"))
                self.messages.setdefault((target, body["id"]), Message(self.now_s, target, *fields))

    async def act_as_owner(self, minute):
        for alarm in [each for each in self.unset if each.set_at <= minute]:
            self.unset.remove(alarm)
            alarm.set_at = minute
            rule = {
                "condition": alarm.condition,
                "for_ms": alarm.for_minutes * 60_000,
                "notify": [self.targets[alarm.target].url],
            }
            await self.node.call("PUT", f"/v1/alarms/{alarm.name}", rule)
            if alarm.is_muted:
                await self.node.call("PUT", f"/v1/alarms/{alarm.name}/mute", {"for_ms": MINUTES * 60_000})
        for stream in [each for each, hidden_at in self.shown.items() if hidden_at <= minute]:
            del self.shown[stream]
            await self.node.call("PATCH", f"/v1/overrides?stream={stream}", {"hidden": True})

    async def report(self, stream, minute):
        """Send what is new or due. The detectors of one device share a message, and each radio has its own."""
        sensors = [each for each in self.world.sensors if each.stream == stream]
        for device in [[each] for each in sensors] if sensors[0].name else [sensors]:
            first = device[0]
            states = [each.gone.get(minute, bool(each.danger(minute))) for each in device]
            if states == [None] * len(device):
                self.said.pop(first, None)
                continue
            former, said_at = self.said.get(first, (None, 0))
            if states != former or minute - said_at >= (first.pace or MINUTES):
                self.said[first] = states, minute
                data = {
                    each.field: each.gone.get(minute) or each.value(state)
                    for each, state in zip(device, states, strict=True)
                }
                await self.send(stream, minute, first.name | data)
            if minute not in first.gone:
                for each in device:
                    each.readings.append(Reading(minute, each.danger(minute), self.now_s))

    async def send(self, stream, minute, data):
        if unset := self.world.unset_clocks.get(stream):
            ((field, value),) = data.items()
            seconds = 4 + (minute - unset.start) * 60 if minute in unset else START_US // 10**6 + minute * 60
            await self.node.call("POST", "/write?precision=s", f"{stream} {field}={value} {seconds}".encode())
        else:
            metadata = {"topic": stream.removeprefix("home/")} if stream.startswith("home/") else None
            await self.node.store.streams.append(
                stream, ANY_VERSION, [NewEvent("message", data, metadata=metadata)]
            )

    def of_logger(self, stream, minute):
        return [
            (each, minute) for each in self.world.sensors if each.stream == stream and minute not in each.gone
        ]

    async def log(self, stream, minute):
        """Send a logger's present readings, or keep them, or begin to send its backlog."""
        world, present = self.world, self.of_logger(stream, minute)
        if world.link(stream, minute):
            self.buffers[stream] += present
        elif not (backlog := self.buffers.pop(stream, None)):
            await self.append(stream, present)
        else:
            link = world.link(stream, backlog[-1][1]) or world.draw.choice(world.loggers[stream])
            if link.order == "present first":
                await self.append(stream, present)
            else:
                backlog += present
            if link.order == "newest first":
                backlog.reverse()
            if link.order == "shuffled":
                world.draw.shuffle(backlog)
            size = -(-len(backlog) // link.parts)
            self.uploads[stream] += [
                (backlog[at : at + size], self.now_s, link.is_slow) for at in range(0, len(backlog), size)
            ]

    async def upload(self):
        """Send the parts of backlogs that are due in this minute, with a poll after each."""
        streams = [stream for stream, parts in self.uploads.items() if parts]
        while streams:
            for stream in [*streams]:
                part, began_s, is_slow = self.uploads[stream].pop(0)
                await self.append(stream, part, began_s)
                if is_slow or not self.uploads[stream]:
                    streams.remove(stream)
            await self.poll(self.world.draw.choice([1, 1, 3]))

    async def append(self, stream, taken, backlog_s=None):
        events = []
        for sensor, minute in taken:
            danger = sensor.danger(minute)
            data = sensor.name | {sensor.field: sensor.value(bool(danger))}
            events.append(NewEvent("read", data, occurred_at=START_US + minute * 60_000_000))
            sensor.readings.append(Reading(minute, danger, self.now_s, backlog_s))
        if events:
            await self.node.store.streams.append(stream, ANY_VERSION, events)


def known(sensor, at_s):
    """Return the readings that had arrived before that time, in the order in which they were taken."""
    return sorted((each for each in sensor.readings if each.arrived_s < at_s), key=lambda each: each.minute)


def last_known(sensor, at_s):
    """Return the danger that the sensor's newest reading showed at that time, or None."""
    readings = known(sensor, at_s)
    return readings[-1].danger if readings else None


class Judge:
    """Finds the faults in the messages of one alarm."""

    def __init__(self, world, alarm, messages):
        self.world, self.alarm = world, alarm
        self.of_target = [each for each in messages if each.target == alarm.target]
        self.messages = [each for each in self.of_target if each.alarm == alarm.name]

    def faults(self):
        for sensor in self.alarm.sensors:
            if not self.alarm.is_muted:
                yield from self.untold_dangers(sensor)
                yield from self.untold_losses(sensor)
            yield from self.repeats(sensor)
        for message in self.messages:
            sensors = [each for each in self.alarm.sensors if each.stream == message.subject]
            if message.state == "over":
                yield from self.false_all_clears(message, sensors)
            elif message.state == "lost":
                yield from self.false_losses(message, sensors)
            else:
                yield from self.false_alarms(message, sensors)

    def names(self, message, sensor):
        if message.subject != sensor.stream:
            return False
        if sum(each.stream == sensor.stream for each in self.alarm.sensors) == 1:
            return True
        (words,) = [f"{key} {name}" for key, name in sensor.name.items()] or [sensor.field]
        text = message.text.partition(": ")[2]
        return bool(re.search(rf"\b{words.replace('_', '[_ ]')}\b", text, re.IGNORECASE))

    def told(self, sensor, *states):
        return [each for each in self.messages if each.state in states and self.names(each, sensor)]

    def proven_s(self, sensor, danger):
        """Return when the node had readings, without a long gap, to show that a danger is real. None means never."""
        needed = self.alarm.for_minutes and self.alarm.for_minutes + CLEARLY
        minutes = set()
        for reading in sensor.readings:
            if reading.danger == danger and reading.minute > self.alarm.set_at:
                minutes.add(reading.minute)
                first = None
                for minute in sorted(minutes):
                    first = first if {minute - 1, minute - 2} & minutes else minute
                    if minute - first >= needed:
                        return reading.arrived_s
        return None

    def deadline_s(self, known_s):
        running = [each for each in range(int(known_s // 60), MINUTES) if not self.world.is_down(each)]
        return running[PATIENCE] * 60 if len(running) > PATIENCE else None

    def stands(self, sensor, at_s):
        """Return whether the last that the target had heard of the sensor by then is that it fires."""
        state = None
        for each in self.messages:
            ends_all = each.state == "over" and each.subject == sensor.stream
            ends_one = each.state == "lost" and sensor.name
            if each.at_s <= at_s and (
                ends_all or ((ends_one or each.state == "firing") and self.names(each, sensor))
            ):
                state = each.state
        return state == "firing"

    def continues(self, sensor, danger, at_s):
        """Return whether a danger may count as a part of the incident before it, which had no time to end."""
        earlier = [each for each in known(sensor, at_s) if each.minute < danger.start]
        last = max((each.minute for each in earlier if each.danger), default=-1)
        safe_s = min((each.arrived_s for each in earlier if each.minute > last), default=at_s)
        running = sum(not self.world.is_down(each) for each in range(int(safe_s // 60), int(at_s // 60)))
        return self.stands(sensor, at_s) and running <= LONGEST_DELAY + PATIENCE

    def untold_dangers(self, sensor):
        for danger in sensor.dangers:
            proven_s = self.proven_s(sensor, danger)
            if proven_s is None or (deadline_s := self.deadline_s(proven_s)) is None:
                continue
            # One message may stand for all of a backlog, so it may come before the part that has this danger.
            first_s = min(
                each.backlog_s or each.arrived_s for each in sensor.readings if each.danger == danger
            )
            # A danger that lasts must not be told as one that is over.
            states = ("firing",) if last_known(sensor, deadline_s) == danger else ("firing", "past")
            is_told = any(first_s <= each.at_s <= deadline_s for each in self.told(sensor, *states))
            is_continued = self.continues(sensor, danger, first_s) and (
                "past" in states or self.stands(sensor, deadline_s) or self.told(sensor, "lost")
            )
            if not is_told and not is_continued:
                yield "untold danger", sensor, f"{danger}, which was plain at {proven_s / 60:.2f}"

    def is_absent(self, sensor, at_s):
        """Return whether the sensor itself has left out a reading since the last that the node has long had."""
        readings = known(sensor, at_s - 120)
        since = readings[-1].minute if readings else 0
        return any(
            minute in sensor.gone or self.world.link(sensor.stream, minute)
            for minute in range(since, int(at_s // 60) + 1)
        )

    def false_all_clears(self, message, sensors):
        at_s = message.at_s
        for sensor in sensors:
            if not (danger := last_known(sensor, at_s)):
                continue
            # Readings of two radios in one second are no contradiction: the all-clear may lie between them.
            proven_s = self.proven_s(sensor, danger)
            is_proven = proven_s is not None and proven_s < at_s - bool(sensor.name)
            readings = known(sensor, at_s)
            safe = max((each.minute for each in readings if not each.danger), default=-1)
            since_s = min(each.arrived_s for each in readings if each.minute > safe)
            earlier = self.messages[: self.messages.index(message)]
            is_told = any(each.at_s > since_s and each in earlier for each in self.told(sensor, "firing"))
            is_retired = self.world.hidden.get(sensor.stream, MINUTES) * 60 < at_s and self.is_absent(
                sensor, at_s
            )
            if (is_proven or is_told) and not is_retired and not self.has_left(sensor, message, sensors):
                yield "false all-clear", sensor, f"{danger}: {message}"

    def has_left(self, sensor, message, sensors):
        """Return whether a named sensor was told as lost, and the all-clear is that of another sensor."""
        heard_s = max(each.arrived_s for each in known(sensor, message.at_s))
        losses = [each for each in self.told(sensor, "lost") if heard_s < each.at_s <= message.at_s]
        former_s = max(
            (
                each.at_s
                for each in self.messages[: self.messages.index(message)]
                if (each.state, each.subject) == ("over", message.subject)
            ),
            default=0,
        )
        is_of_another = any(
            former_s <= each.at_s <= message.at_s and not last_known(other, message.at_s)
            for other in sensors
            for each in self.told(other, "firing")
        )
        return bool(sensor.name and losses) and is_of_another and not self.names(message, sensor)

    def false_alarms(self, message, sensors):
        named = [each for each in sensors if self.names(message, each)]
        if not named:
            yield "nameless alarm", message.subject, str(message)
        for sensor in named:
            dangerous = [each for each in known(sensor, message.at_s) if each.danger]
            if not dangerous:
                yield "false alarm", sensor, str(message)
            elif (
                message.state == "firing" and dangerous[-1].backlog_s and not last_known(sensor, message.at_s)
            ):
                yield "firing, though over", sensor, str(message)

    def false_losses(self, message, sensors):
        named = [each for each in sensors if self.names(message, each)] or sensors
        # A sensor that sends only changes has no pace by which to say that it must not seem lost.
        if not any(each.pace is None or self.is_absent(each, message.at_s) for each in named):
            yield "false loss", message.subject, str(message)

    def losses(self, sensor):
        """Return the messages of any alarm by which the target has heard that the sensor is lost."""
        return [
            each
            for each in self.of_target
            if each.state == "lost"
            and each.subject == sensor.stream
            and (not sensor.name or self.names(each, sensor))
        ]

    def untold_losses(self, sensor):
        world = self.world
        if sensor.pace != 1 or sensor.stream in world.hidden or self.alarm.target != "phone":
            return
        for is_gone, minutes in groupby(range(MINUTES), sensor.gone.__contains__):
            first, *others = minutes
            if not is_gone or len(others) < SURELY_LOST:
                continue
            # An outage or a restart gives a sensor more time, and a link that is down hides when it died.
            if any(
                world.is_down(each) or each in world.restarts or world.link(sensor.stream, each)
                for each in range(first - 16, first + SURELY_LOST)
            ):
                continue
            if sensor.name and not (self.stands(sensor, first * 60) and last_known(sensor, first * 60)):
                continue
            count = sum(first * 60 < each.at_s <= (others[-1] + 1) * 60 for each in self.losses(sensor))
            if count != 1:
                yield (
                    "repeated loss" if count else "untold loss",
                    sensor,
                    f"gone from {first} to {others[-1]}",
                )

    def repeats(self, sensor):
        """A backlog that arrives within a minute sends one message for each alarm and sensor."""
        for minute, messages in groupby(self.told(sensor, "past"), lambda each: each.at_s // 60):
            if len([*messages]) > 1:
                yield "repeated past", sensor, f"in minute {minute:.0f}"


def faults_in(world, messages):
    return [
        f"{kind}: {sensor} (alarm {alarm.name}, for {alarm.for_minutes}m): {details}"
        for alarm in world.alarms
        if alarm.sensors
        for kind, sensor, details in Judge(world, alarm, messages).faults()
    ]


def story(world, messages, faults):
    """Describe the faults, and all that happened to their streams."""
    lines = [*faults, f"outages {world.outages}, restarts {sorted(world.restarts)}, hidden {world.hidden}"]
    for stream in dict.fromkeys(each.split()[0] for each in (fault.partition(": ")[2] for fault in faults)):
        lines.append(f"--- {stream} {world.loggers.get(stream, '')}")
        for sensor in world.sensors:
            if sensor.stream == stream:
                runs = [
                    [*run] for is_gone, run in groupby(range(MINUTES), sensor.gone.__contains__) if is_gone
                ]
                gone = [range(run[0], run[-1] + 1) for run in runs]
                lines.append(f"{sensor}: in danger {sensor.dangers}, gone {gone}")
        lines += [str(each) for each in messages if each.subject == stream]
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(20, otherwise=2)))
@pytest.mark.parametrize("place", [home, plant])
async def test_every_real_incident_is_told_and_no_all_clear_is_false(tmp_path, place, seed):
    world = place(seed)
    async with webhook() as phone, webhook() as pager, clocked_node(tmp_path) as node:
        play = Play(world, node, {"phone": phone, "pager": pager})
        await play.run()
    messages = [*play.messages.values()]
    if faults := faults_in(world, messages):
        pytest.fail(story(world, messages, faults), pytrace=False)
