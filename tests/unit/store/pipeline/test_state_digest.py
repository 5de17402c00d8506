"""Tests that members detect diverged state through the state digest that the leader adds to some log entries."""

from __future__ import annotations

import msgspec
import pytest

from shoal.errors import StateDiverged
from shoal.model.machine.commands import Proposal, StateDigest, decode, encode
from shoal.model.machine.machine import StoreState
from shoal.raft.log import Configuration
from shoal.raft.messages import CONFIGURATION, NORMAL, Entry
from shoal.store.pipeline import proposal as proposing
from shoal.store.pipeline import state_digest
from shoal.store.pipeline.state_digest import check, digest_of
from shoal.store.state.memory import StoreMemory
from tests.support.fakes.sequencer_harness import SequencerHarness


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> SequencerHarness:
    monkeypatch.setattr(proposing, "DIGEST_ENTRIES", 5)
    return SequencerHarness()


async def digests(node: SequencerHarness, entries: int) -> list[StateDigest | None]:
    for _ in range(entries):
        node.append()
        await node.through()
    return [proposal.digest for proposal, _ in node.proposed]


async def follower(node: SequencerHarness, **state: int) -> SequencerHarness:
    """Returns a follower with the initial `state` that has applied the log entries proposed by `node`."""
    other = SequencerHarness("other")
    other.serves, other.role = False, "follower"
    other.sequencer.decider.stores["main"].state = StoreState(**state)
    for index, (proposal, _) in enumerate(node.proposed, 1):
        other.sequencer.take([Entry(index, 1, NORMAL, encode(proposal))])
        for _ in range(3):
            await other.turn()
            while other.fetches:
                other.complete_fetch()
    return other


async def test_entries_periodically_carry_the_digest_of_the_preceding_state(node: SequencerHarness) -> None:
    found = await digests(node, 14)
    assert [index for index, digest in enumerate(found, 1) if digest is not None] == [5, 10]
    assert [digest.index for digest in found if digest is not None] == [4, 9]


async def test_a_member_with_the_same_state_continues(node: SequencerHarness) -> None:
    await digests(node, 12)
    other = await follower(node)
    assert other.failures == []
    assert other.sequencer.decider.applied_index == 12


async def test_a_diverged_member_stops_before_it_applies_the_entry(node: SequencerHarness) -> None:
    await digests(node, 6)
    other = await follower(node, position=7)
    assert [type(error) for error in other.failures] == [StateDiverged]
    assert other.sequencer.decider.applied_index == 4
    message = str(other.failures[0])
    assert "after entry 4" in message
    assert "main at position 11" in message
    assert "copied again" in message


async def test_a_digest_for_another_index_is_ignored(node: SequencerHarness) -> None:
    """A membership change takes the log index for which a state digest was computed.

    That digest is then stale, and the following entry carries a new digest.
    """
    await digests(node, 4)
    node.append()
    await node.turn()
    while node.fetches:
        node.complete_fetch()
    node.sequencer.take([Entry(5, 1, CONFIGURATION, msgspec.msgpack.encode(Configuration()))])
    node.index = 5
    node.sync()
    await node.turn()
    assert node.sequencer.decider.applied_index == 6
    node.sequencer.decider.flush()
    assert [entry.index for entry in node.applied] == [1, 2, 3, 4, 5, 6], (
        "entries must be applied in log order"
    )
    found = await digests(node, 1)
    assert [digest and digest.index for digest in found] == [None] * 4 + [4, 6]
    assert node.failures == []


async def test_digests_are_equal_only_for_equal_states() -> None:
    one = {"a": StoreMemory(StoreState(1, 2)), "b": StoreMemory(StoreState())}
    again = {"b": StoreMemory(StoreState()), "a": StoreMemory(StoreState(1, 2))}
    assert digest_of(one) == digest_of(again)
    others = [
        {"a": StoreMemory(StoreState(1, 3)), "b": StoreMemory(StoreState())},
        {"a": StoreMemory(StoreState(2, 2)), "b": StoreMemory(StoreState())},
        {"a": StoreMemory(StoreState(1, 2)), "c": StoreMemory(StoreState())},
        {"a": StoreMemory(StoreState(1, 2))},
    ]
    assert len({digest_of(one), *map(digest_of, others)}) == 5


def test_an_entry_of_an_older_release_has_no_digest() -> None:
    old = b"\x01" + msgspec.msgpack.encode([1, 2, [], []])
    assert decode(old) == Proposal(1, 2, [])


async def test_the_proposer_computes_each_digest_once(
    node: SequencerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    computed = []
    for module in (proposing, state_digest):
        monkeypatch.setattr(module, "digest_of", lambda stores: computed.append(1) or digest_of(stores))
    found = await digests(node, 14)
    assert len(computed) == sum(digest is not None for digest in found) == 2


async def test_digests_of_another_form_are_not_compared(node: SequencerHarness) -> None:
    """During a rolling upgrade, other nodes may run a release that computes its digest differently."""
    check(StateDigest(0, 1, form=99), node.sequencer.decider.stores)
    with pytest.raises(StateDiverged):
        check(StateDigest(0, 1), node.sequencer.decider.stores)
