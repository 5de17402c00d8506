"""Tests when an output keeps its name at a target, and when it takes another."""

from __future__ import annotations

from random import Random

import msgspec
from msgspec.structs import replace

from shoal.features.connectors.outputs.ledger import Entry, Ledger
from shoal.model.receipts import MAX_ASKED, Progress, is_behind, parse_ids


def connect(ledger: Ledger, target: dict[str, Progress], head: int, random: Random, *, dies: bool = False):
    """Start a run whose store ends at `head`, and send everything, unless it dies before its first request."""
    ledger = replace(ledger, runs={each: end or head for each, end in ledger.runs.items()})
    ledger = ledger.with_fence(target, head, random.randbytes(8).hex())
    if dies:
        return ledger
    target[f"token.{ledger.sender[::-1]}"] = Progress(min(ledger.runs), 0)
    target[f"token.{ledger.sender}"] = Progress(ledger.round, head)
    return ledger.noted([f"token.{ledger.sender}"])


def test_restarts_add_nothing_at_either_end_and_the_leases_last_for_a_century():
    random, target, runs = Random(1), {}, 2_000
    ledger = first = connect(Ledger("0" * 16), target, 1, random)
    for head in range(1, runs):
        ledger = connect(ledger, target, head, random, dies=random.random() < 0.5)
    assert (ledger.entries, len(ledger.runs), len(target)) == (first.entries, 2, 2)
    assert (min(first.runs) - min(ledger.runs)) / runs * 100 * 365 * 86_400 < min(ledger.runs)


def test_the_first_copy_keeps_the_name_and_shuts_the_other_out():
    random, target = Random(1), {}
    card = connect(Ledger("0" * 16), target, 5, random)
    given = dict(target)
    assert connect(card, target, 5, random).sender == card.sender
    assert is_behind(target, given)
    second = connect(card, target, 5, random)
    assert second.sender != card.sender
    assert second.held({card.entries[0].receipt_id: Progress(card.round, 500)}, 50) == 5


def test_a_copy_takes_another_name_if_the_original_has_sent_what_the_copy_lacks():
    random, target = Random(1), {}
    card = connect(Ledger("0" * 16), target, 5, random)
    target[card.entries[0].receipt_id] = Progress(card.round, 6)
    assert connect(card, target, 5, random).sender != card.sender


def test_a_full_ledger_asks_for_no_more_than_a_target_accepts():
    ledger = Ledger(entries=tuple(Entry(f".{number:016x}", 1) for number in range(MAX_ASKED)))
    assert parse_ids(",".join(ledger.asked()))[-2:] == [".000000000000000f", ".f000000000000000"]


def test_a_ledger_and_its_fence_are_stored_as_released():
    ledger = Ledger("0123456789abcdef").with_fence({}, 0, "0000004089abcdef")
    assert msgspec.json.encode(ledger).endswith(b'"leases":{"999999999999999995":null}}')
    assert ledger.fence.as_receipt() == ("fedcba9876543210", (999_999_999_999_999_995, 0))
