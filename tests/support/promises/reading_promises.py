"""What the manual promises about reads, tails and the conditions of appends."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations, pairwise

from tests.support.promises.facts import Facts, Finding, Violation
from tests.support.promises.lives import Life, first


def visibility(facts: Facts, life: Life) -> Iterator[Finding]:
    """Reads and tails leave out no event that exists, and a read has none that was removed before."""
    for call in facts.history.of("read"):
        if call["stream"] not in (None, life.event.stream):
            continue
        if life.event in call.result:
            if life.gone_by < call.began:
                yield "read", "is read although it was removed", call
        elif life.append.ended < call.began and call.ended < life.may_be_gone:
            yield "read", "exists, but a read leaves it out", call
    for call in facts.history.of("tail"):
        is_passed = call.result and call["after"] < life.event.position < call.result.position
        if is_passed and call.ended < life.may_be_gone:
            yield "tail", "exists, but a tail passes it", call


def sequences(facts: Facts) -> Iterator[Violation]:
    """Reads and tails go forward."""
    for call in facts.history.of("read"):
        if any(one.position >= other.position for one, other in pairwise(call.result)):
            yield Violation("read", "the positions do not rise", call, None)
    for call in facts.history.of("tail"):
        if call.result and call.result.position <= call["after"]:
            yield Violation("tail", f"{call.result} is repeated", call, call.result)


def conditions(facts: Facts) -> Iterator[Violation]:
    """A voucher is redeemed again only after a delete. An event that was scavenged still counts as a match."""
    redeemed = [life for life in facts.lives.values() if life.append["voucher"]]
    for one, other in combinations(redeemed, 2):
        may_be_deleted = first(call.began for call in one.removals if call.kind == "delete")
        if one.append["voucher"] == other.append["voucher"] and other.append.ended < may_be_deleted:
            yield Violation(
                "condition", f"{other.event} redeems the voucher of {one.event}", other.append, one.event
            )
