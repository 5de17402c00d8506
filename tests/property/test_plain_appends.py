"""Tests that the state machine's fast path for plain appends gives the same results as its general path."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import Future
from random import Random

import pytest

from shoal.errors import ShoalError
from shoal.model.machine.commands import (
    Append,
    AppendAndSave,
    CreateStore,
    CutStream,
    DeleteStream,
    Proposal,
    ProposedEvent,
    SaveSnapshot,
    Write,
    append_command,
)
from shoal.model.machine.feature_levels import FIRST_LEVEL, LATEST_LEVEL
from shoal.model.machine.machine import RowsAppended, StreamCut, StreamDeleted, simple_changes
from shoal.model.machine.plain_appends import decide_plain
from shoal.model.machine.removed_positions import NOTHING_REMOVED
from shoal.model.machine.stored_ids import stored_id_of
from shoal.model.rows import EVENT_ID, STREAM_ID
from shoal.store.common.ports import Proposed, ReadSet
from shoal.store.pipeline import decider
from shoal.store.pipeline.decider import Decidable, Decider
from shoal.types import ANY_VERSION, NO_STREAM, STREAM_EXISTS, AppendedMany, Condition, Query, QueryItem
from tests.support.simulation.seeds import FIRST_SEED

STORES = ("main", "other")
NOW_US = 1_800_000_000_000_000


class Member:
    """A state machine with an in-memory database, which records all command results and database changes."""

    backlog = 0

    def __init__(self, level):
        self.decider = Decider(self)
        self.decider.level = level
        self.heads, self.ids, self.seen = {}, {}, []
        self.decide(Proposal(0, 0, [CreateStore(name) for name in STORES]))

    def apply(self, entries):
        for part in (part for entry in entries for part in entry.stores):
            for change in simple_changes(part.changes):
                if isinstance(change, RowsAppended):
                    self.heads |= {(part.store, name): head for name, head in change.heads}
                    self.ids |= {(part.store, row[STREAM_ID], row[EVENT_ID]): row for row in change.rows}
                    self.seen += [
                        (*each, change.reading_us) for each in zip(change.rows, change.own, strict=True)
                    ]
                    self.seen += change.freed
                    continue
                if isinstance(change, StreamDeleted | StreamCut):
                    self.heads[part.store, change.stream_id] = change.head
                self.seen.append(change)
            self.seen.append((part.store, part.state, dict(self.heads)))

    def fetch(self, need):
        wanted = [(need.store, name, each) for name, ids in need.ids.items() for each in ids]
        return ReadSet(
            {name: self.heads.get((need.store, name)) for name in need.heads},
            {key[1:]: stored_id_of(self.ids[key]) for key in wanted if key in self.ids},
            dict.fromkeys(need.revisions, 0),
        )

    def decide(self, proposal):
        futures = [Future() if place % 5 != 3 else None for place in range(len(proposal.commands))]
        fetched = {need.store: self.fetch(need) for need in self.decider.needs(proposal.commands)}
        entry = Decidable(proposal, 1, futures, [None] * len(futures))
        self.decider.decide(Proposed(self.decider.applied_index + 1, 1), entry, fetched)
        self.decider.flush()
        self.seen += [outcome(future) for future in futures if future is not None]
        self.seen += [(m.events_appended, m.bytes_appended) for m in self.decider.stores.values()]

    def commit(self):
        """Drop the state held in memory, so that applying the next entry must read from the database."""
        for memory in self.decider.stores.values():
            memory.forget(self.decider.applied_index, memory.state.position)
            memory.heads.clear()


def outcome(future):
    error = future.exception(timeout=0)
    if isinstance(error, ShoalError):
        return error.code, error.facts
    result = future.result()
    return (result, [vars(each) for each in result.results]) if isinstance(result, AppendedMany) else result


def random_write(random, stream_id, head):
    events = [
        ProposedEvent(
            f"id-{number}",
            random.random() < 0.5,
            random.choice("tu"),
            b"%d" % (number % 2),
            *random.choice([(), (), ("image/png", b"{}", "application/cbor", ["x"]), (None, None, None, [])]),
        )
        for number in random.sample(range(60), random.choice([0, 1, 1, 1, 1, 2, 3]))
    ]
    last = NO_STREAM if head is None else head.version
    expected = random.choice([*[ANY_VERSION] * 4, NO_STREAM, STREAM_EXISTS, last, last, last + 1])
    return Write(stream_id, expected, events)


def random_command(random, heads):
    store = random.choices([*STORES, "missing"], [20, 3, 1])[0]
    first, second = random.sample("abcdef", 2)
    write = random_write(random, first, heads.get((store, first)))
    others = [
        Append(store, [write, random_write(random, second, heads.get((store, second)))]),
        Append(store, [write], Condition(Query((QueryItem(tags=("x",)),)), random.randrange(40))),
        append_command(store, [write], None, [], skip_known=True),
        append_command(store, [write], None, [random.randrange(4)]),
        DeleteStream(store, first, ANY_VERSION, random.random() < 0.2),
        DeleteStream(store, first, ANY_VERSION, False),
        CutStream(store, first, random.randrange(6), NOTHING_REMOVED),
        SaveSnapshot(store, first, 1, b"1"),
        AppendAndSave(store, [write], document=SaveSnapshot(store, "document", random.randint(1, 2), b"1")),
    ]
    return random.choice(others) if random.random() < 0.25 else Append(store, [write])


def history(seed):
    random = Random(seed)
    member = Member(random.randint(FIRST_LEVEL, LATEST_LEVEL))
    for _ in range(8):
        clock_us = NOW_US + random.randrange(60)  # random, so the clock may also stand still or go back
        commands = [random_command(random, member.heads) for _ in range(random.randrange(16))]
        for retry in random.sample(commands, len(commands) // 4):
            commands.insert(random.randrange(len(commands)), retry)
        member.decide(Proposal(clock_us, random.choice([clock_us, NOW_US - 7, 5]), commands))
        if random.random() < 0.3:
            member.commit()
    return member.seen, member.decider.counters


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [50, pytest.param(1_000, marks=pytest.mark.soak)])
def test_results_rows_and_state_are_those_of_the_general_rules(monkeypatch, seeds):
    lengths = Counter()

    def counted(*arguments):
        change, placed = decide_plain(*arguments)
        lengths[len(placed)] += 1
        return change, placed

    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        monkeypatch.setattr(decider, "decide_plain", lambda *_: (None, []))
        general = history(seed)
        monkeypatch.setattr(decider, "decide_plain", counted)
        assert history(seed) == general, f"seed {seed}"
    assert lengths.keys() >= {0, 1, 2, 3, 4}
