"""Simulates crashing consumers and lost calls against a real node with a fake clock. A seed determines the run.

The expected results come from a simple record of which events match, which were delivered, and which were acked or
skipped. That record is independent of how the node implements delivery.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from shoal.errors import AlreadyExists, LeaseExpired, ShoalError, Timeout, Unreachable
from shoal.model.delivery.delivery import AHEAD_ITEMS
from shoal.node.node import Node
from shoal.testing.clock import FakeClock
from shoal.testing.lossy import LossyLink
from shoal.types import ANY_VERSION, Delivered, NewEvent
from tests.support.fixtures.nodes import image, inline_dependencies, small

NAME = "sim"
ACK_TIMEOUT_MS = 1_000
STREAMS = ("a-1", "a-2", "b-1", "b-2")
TYPES = ("opened", "closed")
SELECTORS: tuple[tuple[str, Any, Callable[[str, str, int, list[str]], bool]], ...] = (
    ("all", None, lambda _s, _t, _n, _g: True),
    ("stream", "a-1", lambda s, _t, _n, _g: s == "a-1"),
    ("event_type", ["opened"], lambda _s, t, _n, _g: t == "opened"),
    ("event_pattern", "a-*", lambda s, _t, _n, _g: s.startswith("a-")),
    ("event_payload", {"n": {"$gte": 5}}, lambda _s, _t, n, _g: n >= 5),
    ("tags", ["x", "y"], lambda _s, _t, _n, g: bool({"x", "y"} & set(g))),
    ("tags", {"all": ["x", "y"]}, lambda _s, _t, _n, g: {"x", "y"} <= set(g)),
)
OTHER_SELECTORS: tuple[tuple[str, Any, Callable[[str, str, int, list[str]], bool]], ...] = (
    ("stream", "b-1", lambda s, _t, _n, _g: s == "b-1"),
    ("event_type", ["opened", "closed"], lambda _s, _t, _n, _g: True),
    ("event_pattern", "*-1", lambda s, _t, _n, _g: s.endswith("-1")),
    ("event_payload", {"n": {"$lt": 8}}, lambda _s, _t, n, _g: n < 8),
)
"""Further selectors, to which a subscription may be changed."""


class Simulation:
    """One run. `trace` lists its steps, which helps when a seed is replayed."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        self.directory = directory
        self.generation = 0
        self.clock = FakeClock()
        self.link = LossyLink(self.rng, self.rng.choice((0.0, 0.05, 0.2)))
        self.type, self.selector, self.matches = self.rng.choice(SELECTORS)
        self.options: dict[str, Any] = {
            "ack_timeout_ms": ACK_TIMEOUT_MS,
            "consumer_timeout_ms": ACK_TIMEOUT_MS,
            "max_in_flight": self.rng.choice((1, 4, 50)),
            "max_retries": self.rng.choice((0, 2, 20, None)),
            "backoff_ms": self.rng.choice(([], [10, 700])),
            "strategy": self.rng.choice(("single", "round_robin", "by_stream")),
            "ordered": self.rng.random() < 0.4,
            "ack_durability": self.rng.choice(("durable", "durable", "lazy")),
            "checkpoint_interval_ms": 10,
        }
        self.expected: dict[int, str] = {}
        self.events: dict[int, tuple[str, str, int, list[str]]] = {}
        self.optional: set[int] = set()
        """Events that the selector matches, but that the subscription may have passed while it had another one."""
        self.once_selected: set[int] = set()
        self.acked: set[int] = set()
        """Events whose ack the node has confirmed as durable."""
        self.had: Counter[int] = Counter()
        self.settled: set[int] = set()
        self.parked: set[int] = set()
        self.skipped: set[int] = set()
        self.held: dict[str, list[Delivered]] = {f"c{number}": [] for number in range(self.rng.randint(1, 4))}
        self.received: dict[str, str] = {}
        self.checkpoint = 0
        self.trace: list[str] = []
        self.tally: Counter[str] = Counter()

    async def run(self, steps: int) -> None:
        """Runs random steps, then ends all faults and checks that every event was delivered."""
        self.node = await Node.open(
            small(self.directory / "0"), dependencies=inline_dependencies(clock=self.clock)
        )
        await self._subscriptions.create(self.type, self.selector, NAME, **self.options)
        actions: list[tuple[Callable[[], Awaitable[None]], float]] = [
            (self._append, 6),
            (self._pull, 8),
            (self._ack, 8),
            (self._nack, 2),
            (self._crash, 1),
            (self._wait, 3),
            (self._replay, 0.5),
            (self._skip, 0.5),
            (self._delete, 0.3),
            (self._kill_node, 0.3),
            (self._change, 0.3),
            (self._select, 0.7),
        ]
        chosen = self.rng.choices([each for each, _ in actions], [weight for _, weight in actions], k=steps)
        for action in chosen:
            name = action.__name__.removeprefix("_")
            self.tally[name] += 1
            await action()
            await self._check(name)
        await self._drain()
        await self.node.close()

    @property
    def _subscriptions(self) -> Any:
        return self.node.store("main").subscriptions

    def _some_consumer(self) -> str:
        return self.rng.choice(sorted(self.held))

    async def _over_link(self, call: Callable[[], Awaitable[Any]], *, repeatable: bool = True) -> Any:
        try:
            return await self.link.call(call, repeatable=repeatable)
        except (Unreachable, Timeout, LeaseExpired, AlreadyExists) as error:
            self.trace.append(f"  {error.code}")
            return None

    # -- what may happen -------------------------------------------------------------------------

    async def _append(self) -> None:
        stream = self.rng.choice(STREAMS)
        events = []
        for _ in range(self.rng.choice((1, 1, 3, 20))):
            tags = self.rng.sample(("x", "y", "z"), self.rng.randint(0, 3))
            events.append((self.rng.choice(TYPES), self.rng.randint(0, 9), tags))
        new = [NewEvent(kind, {"n": n}, tags=tags or None) for kind, n, tags in events]
        response = await self.node.store("main").streams.append(stream, ANY_VERSION, new)
        first = response.position - len(events) + 1
        for position, (kind, n, tags) in enumerate(events, first):
            self.events[position] = (stream, kind, n, tags)
            if self.matches(stream, kind, n, tags):
                self.expected[position] = stream
        self.trace.append(f"append {stream} {first}..{response.position}")

    async def _pull(self) -> None:
        consumer = self._some_consumer()
        count = self.rng.choice((1, 3, 100))
        got = await self._over_link(
            lambda: self._subscriptions.pull(
                NAME, count, 0, consumer, received=self.received.get(consumer, "")
            ),
            repeatable=False,
        )
        self.trace.append(f"pull {consumer} {[(e.position, e.attempt) for e in got or []]}")
        # Only deliveries respect the limit. A late consumer may take back expired leases beyond it.
        if got and (delivery := self._current_delivery()) is not None:
            assert delivery.in_flight <= delivery.options.max_in_flight
        done = self.settled | self.parked | self.optional | {event.position for event in self.held[consumer]}
        for event in got or []:
            assert event.position in self.expected, f"{event.position} does not match"
            assert event.position not in self.acked, f"{event.position} was acknowledged"
            assert event.position not in self.skipped, f"{event.position} was skipped"
            if self.options["ordered"]:
                before = {
                    at for at, of in self.expected.items() if of == event.stream_id and at < event.position
                }
                assert before <= done, f"{event.position} came before {sorted(before - done)}"
                done.add(event.position)
            self.had[event.position] += 1
            self.held[consumer].append(event)
            self.received[consumer] = event.lease

    async def _ack(self) -> None:
        consumer = self._some_consumer()
        held_events = self.held[consumer]
        if not held_events:
            return
        count = self.rng.randint(1, len(held_events))
        chosen = held_events[:count] if self.rng.random() < 0.7 else self.rng.sample(held_events, count)
        self.held[consumer] = [event for event in held_events if event not in chosen]
        self.settled.update(event.position for event in chosen)
        leases = [event.lease for event in chosen]
        self.trace.append(f"ack {consumer} {[event.position for event in chosen]}")
        checkpoint = await self._over_link(lambda: self._subscriptions.ack_leases(NAME, leases))
        if checkpoint is not None and self.options["ack_durability"] == "durable":
            # The ack of an event that was parked meanwhile is ignored. This very ack may have flushed that parking.
            await self._note_parked()
            self.acked.update({event.position for event in chosen} - self.parked)

    async def _nack(self) -> None:
        consumer = self._some_consumer()
        if not self.held[consumer]:
            return
        event = self.held[consumer].pop(0)
        action = self.rng.choice(("retry", "retry", "park", "skip"))
        if action == "skip":
            self.settled.add(event.position)
        delay = self.rng.choice((None, 0, 500))
        self.trace.append(f"nack {consumer} {event.position} {action}")
        nack = partial(self._subscriptions.nack, NAME, [event.lease], action, delay, "no")
        if await self._over_link(nack) is None:
            self.received.pop(consumer, None)  # as shoal's client does

    async def _crash(self) -> None:
        """A consumer loses the events that it held, with or without notifying the node."""
        consumer = self._some_consumer()
        self.held[consumer] = []
        self.received.pop(consumer, None)
        self.trace.append(f"crash {consumer}")
        if self.rng.random() < 0.5:
            await self._over_link(lambda: self._subscriptions.leave(NAME, consumer))

    async def _wait(self) -> None:
        self.clock.advance(self.rng.choice((1, 100, ACK_TIMEOUT_MS, 3 * ACK_TIMEOUT_MS)))

    async def _replay(self) -> None:
        limit = self.rng.choice((None, 1, 5))
        replayed = await self._subscriptions.replay_parked(NAME, limit)
        self.trace.append(f"replay {replayed}")

    async def _skip(self) -> None:
        parked = await self._subscriptions.parked(NAME)
        for event in self.rng.sample(parked, min(len(parked), 5)):
            if await self._subscriptions.skip_parked(NAME, position=event.position):
                self.skipped.add(event.position)
                self.settled.add(event.position)
                self.trace.append(f"skip {event.position}")

    async def _delete(self) -> None:
        stream = self.rng.choice(STREAMS)
        await self.node.store("main").streams.delete(stream, force=True)
        self.trace.append(f"delete {stream}")
        self.expected = {at: of for at, of in self.expected.items() if of != stream}
        self.events = {at: event for at, event in self.events.items() if event[0] != stream}
        for consumer, held_events in self.held.items():
            self.held[consumer] = [event for event in held_events if event.stream_id != stream]

    async def _change(self) -> None:
        changed = {
            "max_in_flight": self.rng.choice((1, 8, 50)),
            "max_retries": self.rng.choice((1, 20, None)),
        }
        await self._subscriptions.update(NAME, **changed)
        self.trace.append(f"change {changed}")

    async def _select(self) -> None:
        choices = [each for each in (*SELECTORS, *OTHER_SELECTORS) if each[0] == self.type]
        _, self.selector, self.matches = self.rng.choice(choices)
        checkpoint = (await self._subscriptions.update(NAME, selector=self.selector, force=True)).checkpoint
        before = self.expected
        self.expected = {at: event[0] for at, event in self.events.items() if self.matches(*event)}
        added = self.expected.keys() - before.keys()
        # An event that an even earlier selector matched may have been dropped in between.
        self.optional |= {at for at in added if at <= checkpoint or at in self.once_selected}
        self.once_selected |= before.keys()
        self.trace.append(f"select {self.selector} after {checkpoint}")

    async def _kill_node(self) -> None:
        """Simulates a power cut. Unacknowledged writes may be lost, and nothing shuts down cleanly."""
        self.generation += 1
        source = self.directory / str(self.generation - 1)
        target = image(source, self.directory / str(self.generation))
        self.trace.append("kill")
        await self.node.close()
        self.node = await Node.open(small(target), dependencies=inline_dependencies(clock=self.clock))

    # -- what must hold --------------------------------------------------------------------------

    async def _check(self, action: str) -> None:
        subscription = await self._subscriptions.get(NAME)
        lazily = self.options["ack_durability"] == "lazy" and action == "kill_node"
        assert subscription.checkpoint >= self.checkpoint or lazily, "the checkpoint went back"
        self.checkpoint = subscription.checkpoint
        await self._note_parked()
        # The checkpoint may pass an event that the node will still deliver, but then the lag must count it.
        unsettled = self.expected.keys() - self.settled - self.optional
        stats = await self._subscriptions.stats(NAME)
        assert stats.lag + stats.parked >= len(unsettled), f"{stats} leaves out some of {sorted(unsettled)}"
        delivery = self._current_delivery()
        if delivery is not None:
            assert delivery.in_flight >= 0
            room = delivery.options.max_in_flight + AHEAD_ITEMS - delivery.in_flight - delivery.waiting
            assert delivery.intake.capacity() <= max(1, room), (
                "the capacity leaves out events that are in memory"
            )
            assert delivery.waiting >= 0

    async def _note_parked(self) -> None:
        self.parked.update(event.position for event in await self._subscriptions.parked(NAME, count=1_000))

    def _current_delivery(self) -> Any:
        dispatcher = self._subscriptions._dispatchers.get(NAME)
        return None if dispatcher is None else dispatcher.delivery

    async def _drain(self) -> None:
        """Turns off simulated call loss, and checks that every unsettled event is delivered."""
        self.link.loss = 0.0
        await self._subscriptions.update(NAME, max_retries=1_000)
        for _ in range(400):
            await self._replay_heads()
            self.clock.advance(2 * ACK_TIMEOUT_MS)
            got = await self._subscriptions.pull(NAME, 1_000, 0, "last")
            self.trace.append(f"drain {[(event.position, event.attempt) for event in got]}")
            self.had.update(event.position for event in got)
            if got:
                self.settled.update(event.position for event in got)
                await self._subscriptions.ack_leases(NAME, [event.lease for event in got])
                continue
            # Flush the buffered acks explicitly. Their timer runs on real time, and may not fire before this loop ends.
            await self._subscriptions._dispatchers[NAME].writer.flush()
            if await self._is_done():
                break
        else:
            raise AssertionError(f"the subscription did not drain: {await self._subscriptions.stats(NAME)}")
        missing = sorted(self.expected.keys() - self.settled - self.optional)
        assert not missing, f"neither acknowledged nor skipped: {missing}"

    async def _replay_heads(self) -> None:
        """Replay the parked events that wait for no other one. Those behind them must follow by themselves."""
        parked = await self._subscriptions.parked(NAME, count=None)
        if self.options["ordered"]:
            parked = {event.stream_id: event for event in reversed(parked)}.values()
        for event in parked:
            await self._subscriptions.replay_parked(NAME, position=event.position)

    async def _is_done(self) -> bool:
        stats = await self._subscriptions.stats(NAME)
        return stats.lag == 0 and stats.parked == 0


async def simulate(directory: Path, seed: int, steps: int) -> Simulation:
    """Runs one seed. An error includes the seed and the last steps."""
    simulation = Simulation(directory, seed)
    try:
        await simulation.run(steps)
    except (AssertionError, ShoalError) as error:
        settings = f"{simulation.type} {simulation.selector} {simulation.options} loss {simulation.link.loss}"
        steps_text = "\n".join(simulation.trace[-60:])
        raise AssertionError(f"seed {seed}: {error!r}\n{settings}\n{steps_text}") from error
    return simulation


class Report(NamedTuple):
    """The combined statistics of the simulations for a range of seeds."""

    tally: Counter[str]
    lost_responses: int
    delivered: int


def simulate_block(directory: str, seeds: range, steps: int) -> Report:
    """Runs seeds one after another. Use a separate process, because storage blocks the event loop."""
    report = Report(Counter(), 0, 0)
    for seed in seeds:
        place = Path(directory) / str(seed)
        simulation = asyncio.run(simulate(place, seed, steps))
        shutil.rmtree(place)
        report = Report(
            report.tally + simulation.tally,
            report.lost_responses + simulation.link.lost_responses,
            report.delivered + sum(simulation.had.values()),
        )
    return report
