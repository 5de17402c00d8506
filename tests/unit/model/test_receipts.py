"""Tests the headers and the limit of receipts."""

from __future__ import annotations

from contextlib import suppress
from random import Random

from shoal.errors import InvalidRequest
from shoal.model.receipts import (
    PER_DOCUMENT,
    Progress,
    encode_progress,
    parse_ids,
    parse_progress,
    parse_receipts,
    with_receipt,
)


def test_a_damaged_header_is_refused_or_gives_a_receipt_that_can_be_asked_for():
    random, accepted = Random(1), 0
    for _ in range(2_000):
        header = [*"0123456789abcdef=12:3456"]
        header[random.randrange(len(header))] = random.choice(["", "9" * 30, *"07f,.=:- \n²٣\udc80"])
        assert parse_receipts("".join(header)) == {}
        with suppress(InvalidRequest):
            assert not parse_ids("".join(header))
        try:
            name, progress = parse_progress("".join(header), "token")
        except InvalidRequest:
            continue
        accepted += 1
        assert parse_ids(name) == [name]
        assert parse_receipts(encode_progress({name: progress})) == {name: progress}
        assert 0 <= progress.position < 2**63
    assert accepted


def test_a_full_document_drops_the_receipt_that_was_unused_for_longest():
    document = {}
    for token in (*range(PER_DOCUMENT), 0, "new"):
        document = with_receipt(document, f"{token}.sender", Progress(1, 1))
    assert [*document] == [f"{token}.sender" for token in (*range(2, PER_DOCUMENT), 0, "new")]
