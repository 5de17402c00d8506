"""What a seed decides before its run begins: the options, the thresholds, the faults and the consumers' habits."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final, Literal

from shoal.types import ENDLESS_RETRIES, SubscriptionOptions

NAME: Final = "jobs"
ACK_TIMEOUT_MS: Final = 400
CONSUMER_TIMEOUT_MS: Final = 800
LAZY_MS: Final = 100
"""How long a lazy acknowledgement may wait before it is stored."""

Fault = Literal["nack", "long delay", "slow nack", "timeout", "crash", "silent crash", "park"]
"""What a consumer does whenever it gets a bad event."""
FAULTS: Final[tuple[Fault, ...]] = (
    *("nack", "long delay", "slow nack", "timeout"),
    *("crash", "silent crash", "park"),
)


@dataclass(frozen=True)
class Plan:
    """The constants of one run."""

    options: SubscriptionOptions
    faults: tuple[Fault, ...]
    """One for each failing stream."""
    consumers: int
    batch: int
    """How many events a consumer asks for."""
    intake: Literal["pull", "pull ahead", "push"]
    by_position: bool
    crash_rate: float
    """The share of the phases in which the node crashes."""
    passes: int
    """How often other events may pass a retry that is due."""
    sizes: dict[tuple[str, str], int]
    """The other thresholds that are shrunk."""

    @property
    def is_endless(self) -> bool:
        """Whether events are retried without end."""
        return self.options.max_retries == ENDLESS_RETRIES

    @property
    def is_lazy(self) -> bool:
        """Whether a crash of the node may lose the latest answers."""
        return self.options.ack_durability == "lazy"


def some_plan(rng: random.Random) -> Plan:
    """Draw a plan. Most have endless retries, which are the default."""
    ordered = rng.random() < 0.75
    options = SubscriptionOptions(
        ordered=ordered,
        # An unordered subscription has no endless retries, but no run uses up a thousand.
        max_retries=rng.choice((ENDLESS_RETRIES if ordered else 1_000,) * 4 + (1, 4)),
        strategy=rng.choice(("single", "single", "round_robin", "by_stream")),
        ack_durability=rng.choice(("durable", "durable", "lazy")),
        checkpoint_interval_ms=LAZY_MS,
        max_in_flight=rng.choice((2, 4, 12)),
        backoff_ms=rng.choice(((), (20,), (100, 1_000))),
        ack_timeout_ms=ACK_TIMEOUT_MS,
        consumer_timeout_ms=CONSUMER_TIMEOUT_MS,
    )
    kinds = rng.sample(FAULTS, rng.choice((1, 2, len(FAULTS))))
    sizes = {
        ("model.delivery.delivery", "AHEAD_ITEMS"): rng.choice((8, 12)),
        ("model.delivery.settlement", "SETTLED_AHEAD"): rng.randint(2, 3),
        ("store.subscriptions.parked", "REPLAY_ROWS"): rng.randint(2, 3),
        ("store.subscriptions.batches", "BLOCKED_ROWS"): rng.randint(2, 3),
    }
    return Plan(
        options,
        # The shrunken window holds at most 24 events.
        faults=tuple(rng.choices(kinds, k=rng.choice((1, 3, 6, 26)))),
        consumers=rng.choice((1, 1, 2, 3)),
        batch=rng.choice((1, 3, 10)),
        intake=rng.choice(("pull", "pull ahead", "push")),
        by_position=options.strategy == "single" and rng.random() < 0.6,
        crash_rate=rng.choice((0.0, 0.3, 0.7)),
        passes=rng.choice((2, 5)),
        sizes=sizes if rng.random() < 0.8 else {},
    )
