"""A `MemoryStore` with consumers and an operator, who take one step at a time."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from shoal.errors import NoQuorum
from shoal.model.machine.commands import Settle
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, ENDLESS_RETRIES, NewEvent, SubscriptionOptions
from tests.support.promises.history import History, Leased, Ref
from tests.support.promises.lives import FINISHING
from tests.support.promises.observer import NAME, Action, Observer
from tests.support.promises.outage import Failure, outage
from tests.support.promises.rest import come_to_rest
from tests.support.promises.shapes import shape

DISTURBANCES: Final = (
    *("retry", "park", "park last", "skip", "through", "extend", "leave", "timeout", "pull more"),
    *("replay", "replay one", "discard", "discard one", "reset"),
    *("delete", "forced delete", "scavenge", "force", "retention", "failover", "failed write"),
)
"""The steps of which a search takes only a few. Appends, pulls and acknowledgements are always allowed."""
STATE_DISTURBANCES: Final = ("save", "report", "season")
"""These concern only removals, so a search takes them only if it names them."""
SEASON_MS: Final = 100 * 86_400_000
ANSWERS: Final[tuple[Action, ...]] = ("ack", "retry", "park", "skip")
DELAY_MS: Final = 1_000
"""The length of the timeout of a lease, of the pause before a retry, and of the delay of a lazy acknowledgement."""
FINISHED: Final = ["finished"]
DELIVERY_CODE: Final = ("shoal.model.delivery", "shoal.store.subscriptions")

Step = Callable[[], Awaitable[object]]


@dataclass(frozen=True)
class Setting:
    """What a world consists of. `events` has the stream of each event, and removals concern the first stream."""

    consumers: str = "x"
    events: str = "aba"
    ordered: bool = True
    lazy: bool = False
    hold_ms: int | None = None
    tiny: bool = False
    """Whether one event fills a page of replays, and one later acknowledgement overtakes an event."""
    endless: bool = False
    outage: Failure | None = None
    """How the first stream keeps failing after the last step, if it does."""

    @property
    def options(self) -> SubscriptionOptions:
        """The options of the subscription, in which a second failure parks an event unless retries are endless."""
        return SubscriptionOptions(
            ordered=self.ordered,
            strategy="round_robin" if len(self.consumers) > 1 else "single",
            ack_durability="lazy" if self.lazy else "durable",
            retention_hold_max_ms=self.hold_ms,
            max_retries=ENDLESS_RETRIES if self.endless else 1,
            backoff_ms=(DELAY_MS,),
            ack_timeout_ms=DELAY_MS,
            checkpoint_interval_ms=DELAY_MS,
            consumer_timeout_ms=30 * DELAY_MS,
        )


class World:
    """Offers the steps that make sense, and takes them. A step is a kind and, after a colon, its details."""

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._clock = FakeClock()
        self._store = MemoryStore("main", self._clock)
        self._store.history = "fixed"  # Leases depend on it, so a random one would make each state a new one.
        self.history = History(setting.options, self._clock.monotonic_ms)
        self._observer = Observer(self._store, self.history)
        self._appended = 0
        self._hands: dict[str, list[Leased]] = {name: [] for name in setting.consumers}
        self._in_vain: set[str] = set()
        """The consumers that have pulled nothing since the last other step. A further pull would be the same."""
        self._parked: list[Ref] = []
        self._failing: list[Ref] = []
        self._fails_write = False

    async def begin(self) -> None:
        """Create the subscription."""
        await self._observer.subscribe()

    def steps(self) -> dict[str, Step]:
        """Return the steps that are possible now."""
        steps: dict[str, Step] = {}
        if self._appended < len(self._setting.events):
            steps["append"] = self._append
        if self._appended:
            for consumer in self._hands:
                steps |= self._steps_of(consumer)
            steps |= self._steps_of_operator()
        return steps

    def _steps_of(self, consumer: str) -> dict[str, Step]:
        hand = self._hands[consumer]
        if not hand:
            # The consumers are alike, so it does not matter which is the first to pull.
            waits = consumer != self._setting.consumers[0] and not self.history.of("pull")
            counts = () if waits or consumer in self._in_vain else {1, self._appended}
            return {f"pull: {consumer} {count}": partial(self._pull, consumer, count) for count in counts}
        steps: dict[str, Step] = {
            f"{action}: {consumer}": partial(self._answer, consumer, action, hand[0]) for action in ANSWERS
        }
        if len(hand) < self._appended and consumer not in self._in_vain:
            steps[f"pull more: {consumer}"] = partial(self._pull, consumer, 1)
        steps[f"leave: {consumer}"] = partial(self._leave, consumer)
        steps[f"extend: {consumer}"] = partial(self._observer.extend, hand[-1])
        if len(hand) > 1:
            steps[f"park last: {consumer}"] = partial(self._answer, consumer, "park", hand[-1])
        if len(self._hands) == 1:  # Several consumers share by `round_robin`, which refuses this.
            highest = max(hand, key=lambda each: each.event.position)
            steps[f"through: {consumer}"] = partial(self._ack_through, consumer, highest)
        return steps

    def _steps_of_operator(self) -> dict[str, Step]:
        observer = self._observer
        stream = self._setting.events[0]
        steps: dict[str, Step] = {
            "delete": partial(observer.delete, stream, force=False),
            "forced delete": partial(observer.delete, stream, force=True),
            "report": observer.report,
            "season": self._let_a_season_pass,
            **{f"save: {kind}": partial(observer.save, stream, kind) for kind in ("A/1()", "B/1()")},
        }
        if self._setting.events[: self._appended].count(stream) > 1:
            steps["scavenge"] = partial(observer.scavenge, stream, 1, force=False)
            steps["force"] = partial(observer.scavenge, stream, 1, force=True)
            steps["retention"] = partial(observer.retain, stream, 1)
        if self.history.of("pull"):
            steps |= {"timeout": self._let_delays_pass, "failover": self._fail_over, "reset": self._reset}
            if not self._fails_write:
                steps["failed write"] = self._fail_next_write
        # With lazy acknowledgements, an event can be parked before it is listed.
        if self._parked or self._failing or (self._setting.lazy and self.history.of("answer")):
            steps |= {"replay": observer.replay, "discard": observer.discard}
        for event in self._parked if len(self._parked) > 1 else ():
            steps[f"replay one: {event}"] = partial(observer.replay, event)
            steps[f"discard one: {event}"] = partial(observer.discard, event)
        for event in self._failing:
            steps[f"discard one: {event}"] = partial(observer.discard, event)
        return steps

    async def take(self, step: str) -> None:
        """Take a step, and let the store finish what follows from it."""
        action = self.steps()[step]
        if not step.startswith("pull"):
            self._in_vain.clear()
        await action()
        await _until_idle()
        if step != "append":
            self._parked = (await self._observer.parked()).parked
            self._failing = await self._observer.failing() if self._setting.endless else []

    async def state(self) -> str:
        """Describe the state by what the store shows, by the shape of its objects, and by what consumers have done."""
        observer = self._observer
        subscriptions = self._store.subscriptions
        memory = shape(subscriptions, DELIVERY_CODE)
        stats = await subscriptions.stats(NAME)
        shown = [
            stats.checkpoint,
            stats.lag,
            stats.in_flight,
            stats.waiting,
            await subscriptions.parked(NAME),
            self._failing,
        ]
        own = [self._appended, self._hands, self._fails_write, self._stories()]
        own += [[each.given for each in self.history.of("hold")], len(self.history.of("season"))]
        if self._setting.hold_ms is not None:  # Only then does the age of an event matter.
            events = await self._store.streams.read_all(allow_removed=True)
            own.append([self._clock.epoch_ms(), *(each.epoch_us for each in events)])
        return repr([memory, shown, await observer.read(), await observer.losses(), own])

    def _stories(self) -> list[tuple[Ref, list[str]]]:
        """Return what has been done with each delivered event. Once it is finished, the rest no longer matters."""
        stories: dict[Ref, list[str]] = defaultdict(list)
        for call in sorted(self.history.of("pull", "answer", "replay"), key=lambda each: each.began):
            if call.kind == "replay":
                events = [event for event, story in stories.items() if story != FINISHED]
            else:
                events = [each.event for each in call.given.get("events") or call.result or ()]
            action = call.given.get("action", call.kind)
            for event in events:
                is_finished = action in FINISHING and not call.error
                stories[event] = FINISHED if is_finished else [*stories[event], f"{action} {call.error}"]
        return sorted(stories.items())

    async def finish(self) -> None:
        """Complete the history for the checker."""
        self._fails_write = False
        await self._observer.is_idle()
        if not self._setting.lazy:  # The wait would store the lazy acknowledgements.
            await self._observer.wait_for()
        for consumer in self._hands:
            await self._observer.leave(consumer)
        await _until_idle()
        await self._observer.losses(given_back=True)
        if not self._setting.lazy:
            await self._observer.figures()
        if self._setting.outage is not None:
            await outage(self._observer, self._setting.events[0], self._setting.outage, self._let_delays_pass)
        await come_to_rest(self._observer, (), self._setting.events[0], self._let_delays_pass)
        await self._observer.losses()

    # -- steps -----------------------------------------------------------------------------------

    async def _append(self) -> None:
        await self._observer.append(self._setting.events[self._appended])
        self._appended += 1

    async def _pull(self, consumer: str, count: int) -> None:
        pulled = await self._observer.pull(consumer, count)
        again = {each.event for each in pulled}
        self._hands[consumer] = [each for each in self._hands[consumer] if each.event not in again] + pulled
        self._in_vain = set() if pulled else self._in_vain | {consumer}

    async def _answer(self, consumer: str, action: Action, leased: Leased) -> None:
        hand = self._hands[consumer]
        hand.remove(leased)
        is_accepted = await self._observer.answer(action, leased)
        if self._setting.ordered and (action in ("retry", "park") or not is_accepted):
            # Like the client's consumer, this one does not continue with a stream in which an event has failed.
            failed = leased.event
            hand[:] = [each for each in hand if each.event.stream != failed.stream or each.event < failed]

    async def _ack_through(self, consumer: str, named: Leased) -> None:
        """Acknowledge by position, which covers no event that was sent after the named one."""
        hand = self._hands[consumer]
        covered = [
            each for each in hand[: hand.index(named) + 1] if each.event.position <= named.event.position
        ]
        await self._observer.ack_through(*covered)
        hand[:] = [each for each in hand if each not in covered]

    async def _leave(self, consumer: str) -> None:
        await self._observer.leave(consumer)
        self._hands[consumer] = []

    async def _let_delays_pass(self) -> None:
        with self.history.record("timeout"):
            self._clock.advance(DELAY_MS)
            await _until_idle()

    async def _let_a_season_pass(self) -> None:
        with self.history.record("season"):
            for _ in range(
                2
            ):  # A clock is trusted after a day, and time counts only while the store records some.
                self._clock.advance(SEASON_MS // 2)
                await self._store.streams.append("seasons", ANY_VERSION, [NewEvent("passed", {})])
                await _until_idle()

    async def _reset(self) -> None:
        await self._observer.reset()
        self._hands = {consumer: [] for consumer in self._hands}

    async def _fail_over(self) -> None:
        """Begin a new term, in which the store has only what was replicated."""
        self.history.note("failover")
        log: Any = self._store._context.leadership
        log.term += 1
        self._store.subscriptions.lead(leading=True)

    async def _fail_next_write(self) -> None:
        """Refuse the next command that stores acknowledgements or failures."""
        context: Any = self._store._context
        submit = context.submit

        def submit_or_fail(command: object, *arguments: object) -> object:
            if not (self._fails_write and isinstance(command, Settle)):
                return submit(command, *arguments)
            self._fails_write = False
            self.history.note("failed write")
            raise NoQuorum("the test refuses this write")

        self._fails_write = True
        context.submit = submit_or_fail


async def _until_idle() -> None:
    """Return when no callback is ready, because only then does the time of a `SimLoop` move."""
    await asyncio.sleep(0.001)
