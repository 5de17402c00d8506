"""After a log entry, the next one waits briefly for the callers that were answered."""

from __future__ import annotations

import pytest

from shoal.store.pipeline.linger import ENOUGH_BYTES, FEW_COMMANDS, GAP_MS, GAPS
from tests.support.fakes.sequencer_harness import SequencerHarness


async def after_entry(callers, took_ms=5, waiting=0):
    node = SequencerHarness(lingers=True)
    for _ in range(callers):
        node.append()
    await node.turn()
    node.complete_fetch()
    for _ in range(waiting):
        node.append()
    node.clock.advance(took_ms)
    node.sync()
    await node.turn()
    return node


def sizes(node):
    return [len(proposal.commands) for proposal, _ in node.proposed]


async def test_two_groups_of_callers_merge_into_one_entry():
    node = await after_entry(6, waiting=4)
    for _ in range(6):
        assert sizes(node) == [6]
        node.append()
        await node.turn()
    assert sizes(node) == [6, 10]


async def test_an_append_waits_for_one_gap_if_nobody_returns_and_the_next_one_for_none():
    node = await after_entry(20)
    done = node.append()
    await node.turn()
    assert sizes(node) == [20]
    node.clock.advance(GAP_MS)
    await node.through()
    assert done.result().position == 21
    node.append()
    await node.turn()
    assert sizes(node) == [20, 1, 1]


async def test_a_trickle_of_appends_cannot_extend_the_wait_without_limit():
    node = await after_entry(50, waiting=1)
    for _ in range(GAPS):
        assert sizes(node) == [50]
        node.append()
        node.clock.advance(GAP_MS)
        await node.turn()
    assert sizes(node) == [50, 1 + GAPS]


@pytest.mark.parametrize(
    ("callers", "took_ms", "size"), [(FEW_COMMANDS - 1, 50, 10), (50, GAP_MS - 1, 10), (50, 50, ENOUGH_BYTES)]
)
async def test_nothing_waits_after_few_callers_after_a_quick_entry_or_with_much_data(callers, took_ms, size):
    node = await after_entry(callers, took_ms)
    node.append(size=size)
    await node.turn()
    assert sizes(node) == [callers, 1]
