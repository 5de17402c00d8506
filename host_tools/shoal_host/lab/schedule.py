"""Generates the fault schedule from a seed. This module does no I/O."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, Final, Literal, get_args

import msgspec

from shoal.errors import ConfigError
from shoal.raft.membership import MEMBERS_MAX

_CommonKind = Literal[
    "kill", "pause", "cut", "one-way", "delay", "slow-disk", "full-disk", "replace", "restart", "rollback"
]
Kind = Literal[_CommonKind, "wipe", "nats-kill", "nats-pause", "nats-kill-all"]
KINDS: Final[tuple[Kind, ...]] = get_args(_CommonKind)
JETSTREAM_KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
NATS_KINDS: Final = frozenset[Kind]({"nats-kill", "nats-pause", "nats-kill-all"})
"""The faults of NATS servers."""
NETWORK_KINDS: Final = frozenset[Kind]({"cut", "one-way", "delay"})
"""The network faults. They apply only to a cluster that has several nodes or uses JetStream."""

Successor = Literal["new name", "old name", "old name, new key"]
"""The identity of the empty node that replaces another. A new name comes with a new key."""

NONE: Final = "none"
"""The fault name that the report shows for the period before the first fault."""

_SECOND_FAULT_PROBABILITY: Final = 0.2
"""The probability that a second fault is injected together with the first."""
_WARM_UP_S: Final = 2.0
_SHORT_PAUSES: Final = 2
_ALONE: Final = frozenset[Kind]({"replace", "rollback"})
"""These never come with a second fault, because the two together could cost the quorum, or acknowledged events."""


class Fault(msgspec.Struct, frozen=True):
    """One fault of one node or NATS server.

    `target` is the index of the node or server. None means the leader at injection time, which for NATS is the
    JetStream stream's leader.

    A one-way cut blocks outgoing traffic if `outwards` is true, and otherwise incoming traffic. `amount_ms` is the
    added network or disk latency. If `once` is set, `amount_ms` is instead the length of a single disk stall. If
    `until_failover` is set, a NATS server's fault lasts at least until the nodes work without that server.

    A replacement always hits the oldest node, which on Raft is first made the leader if `target` is None. If
    `removed_first` is set, that node is removed while it runs. Otherwise it is killed, and stays a member until its
    `successor` is added. A rollback puts an earlier image of a node's data back. It spares the leader, and hits the
    next node instead.
    """

    kind: Kind
    target: int | None
    outwards: bool = False
    amount_ms: int = 0
    once: bool = False
    until_failover: bool = False
    successor: Successor = "new name"
    removed_first: bool = False

    def __str__(self) -> str:
        details = {
            "one-way": "outgoing traffic is lost" if self.outwards else "incoming traffic is lost",
            "delay": f"{self.amount_ms} ms each way",
            "slow-disk": f"one stall of {self.amount_ms} ms"
            if self.once
            else f"{self.amount_ms} ms per sync",
            "replace": self.successor + (", removed first" if self.removed_first else ""),
        }
        detail = "until the failover" if self.until_failover else details.get(self.kind)
        return f"{self.kind} ({detail})" if detail else self.kind


class Episode(msgspec.Struct, frozen=True):
    """A set of faults that are injected together.

    They start `begin_s` seconds into the run and stay active for `hold_s` seconds. The recovery period ends at `end_s`.
    Before a pause, the leader is paused for each of `short_pauses_s`, and runs for as long after each. That is long
    enough for a client to send its request a second time, and often too short for an election.
    """

    begin_s: float
    hold_s: float
    end_s: float
    faults: tuple[Fault, ...]
    short_pauses_s: tuple[float, ...] = ()


def choose_kinds(wanted: Sequence[str], nodes: int, *, jetstream: bool = False) -> tuple[Kind, ...]:
    """Validate the fault kinds in `wanted`. If it is empty, return all possible kinds. Raises ConfigError."""
    known = JETSTREAM_KINDS if jetstream else KINDS
    possible = [kind for kind in known if jetstream or nodes > 1 or kind not in {*NETWORK_KINDS, "replace"}]
    possible = [kind for kind in possible if jetstream or nodes > 2 or kind != "rollback"]
    for kind in wanted:
        if kind not in JETSTREAM_KINDS:
            raise ConfigError("--faults", f"{kind!r} is not one of {', '.join(known)}")
        if kind not in known:
            raise ConfigError("--faults", f"{kind} needs --jetstream")
        if kind not in possible:
            raise ConfigError("--faults", f"{kind} is a fault between nodes, use --nodes 3")
    return tuple(kind for kind in possible if not wanted or kind in wanted)


def make_schedule(
    seed: int, nodes: int, seconds: float, kinds: Sequence[Kind], *, jetstream: bool = False
) -> list[Episode]:
    """Generate the episodes of a run. Every kind of fault occurs once before any kind is repeated.

    Raises ConfigError if the run is too short to include every kind.
    """
    rng = random.Random(seed)  # noqa: S311 - the same seed must give the same run
    # This is each kind's share of the run. Limiting the episodes to it lets every kind occur at least once.
    share_s = (seconds - _WARM_UP_S) / len(kinds)
    # A replacement, a rollback and a restart take as long as they need, so they set no lower limit.
    needed_s = 3.0 * max(1, len(set(kinds) - {*_ALONE, "restart"})) + _WARM_UP_S
    if seconds < needed_s:
        needed = needed_s / 60
        raise ConfigError("--minutes", f"{len(kinds)} kinds of faults need at least {needed:.2g} minutes")
    episodes: list[Episode] = []
    # The bag holds the kinds that have not yet occurred in this round, in random order.
    bag: list[Kind] = []
    begin_s = _WARM_UP_S
    while True:
        if not bag:
            bag = rng.sample(list(kinds), len(kinds))
        hold_s = min(rng.uniform(1.5, 5.0), share_s * 0.55)
        end_s = begin_s + min(hold_s + rng.uniform(1.0, 3.5), share_s)
        if end_s > seconds + 0.001:
            return episodes
        kind = bag.pop()
        short = tuple(round(rng.uniform(0.7, 1.3), 2) for _ in range(_SHORT_PAUSES if kind == "pause" else 0))
        # Each short pause takes twice its length, because the leader then runs for as long. In the first round, adding
        # that time could push a kind off the schedule, so the episode runs late instead.
        if len(episodes) >= len(kinds):
            end_s = min(end_s + 2 * sum(short), seconds)
        faults = (
            (_replacement(rng, nodes, jetstream=jetstream),)
            if kind == "replace"
            else _faults(rng, nodes, kind, kinds)
        )
        episodes.append(Episode(round(begin_s, 3), round(hold_s, 3), round(end_s, 3), faults, short))
        begin_s = end_s


def _faults(rng: random.Random, nodes: int, kind: Kind, kinds: Sequence[Kind]) -> tuple[Fault, ...]:
    """Choose one fault, or sometimes two of different kinds at different nodes."""
    targets: list[int | None] = list(rng.sample(range(nodes), min(nodes, 2)))
    others = [other for other in kinds if other != kind and not {kind, other} & _ALONE]
    if nodes > 2 and others and rng.random() < _SECOND_FAULT_PROBABILITY:
        return tuple(
            _fault(rng, each, target)
            for each, target in zip((kind, rng.choice(others)), targets, strict=True)
        )
    target = rng.choice((targets[0], None))
    if kind in {"nats-kill", "nats-pause"}:
        return (Fault(kind, target, until_failover=rng.random() < 0.5),)
    return (_fault(rng, kind, target),)


def _replacement(rng: random.Random, nodes: int, *, jetstream: bool) -> Fault:
    if jetstream:  # which has neither members nor keys
        return Fault("replace", 0, successor=rng.choice(("new name", "old name")))
    # Two members have no quorum once one is killed, and a full cluster has no room for another member.
    removed_first = rng.random() < 0.5 or not 2 < nodes < MEMBERS_MAX
    # "new name" is listed twice, so half of the successors get a new name.
    successor: Successor = rng.choice(("new name", *get_args(Successor)))
    return Fault("replace", rng.choice((0, None)), successor=successor, removed_first=removed_first)


def _fault(rng: random.Random, kind: Kind, target: int | None) -> Fault:
    details: dict[str, Any] = {}
    if kind == "one-way":
        details = {"outwards": rng.random() < 0.5}
    elif kind == "delay":
        details = {"amount_ms": rng.choice((20, 60, 200))}
    elif kind == "slow-disk":
        once = rng.random() < 0.4
        details = {"once": once, "amount_ms": rng.choice((3_000, 5_000) if once else (30, 100, 300))}
    return Fault(kind, target, **details)
