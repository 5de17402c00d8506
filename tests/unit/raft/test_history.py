"""Tests that restoring a cluster gives every store a new history id, which marks a new timeline of events."""

from __future__ import annotations

import msgspec
import pytest

from shoal.raft.history import history_id, lineage, with_new_history
from shoal.raft.log import Configuration, Member
from shoal.raft.membership import RETIRED_MAX, after_change, is_retired
from shoal.raft.retired import MARK_BYTES

FIRST, SECOND = b"a" * MARK_BYTES, b"b" * MARK_BYTES


def member(name: str, key: bytes) -> Member:
    return Member(name, b"i" * 16, key_hash=key)


def test_each_new_history_changes_the_ids_of_all_stores() -> None:
    before = Configuration((member("a", b"key-of-a-1"),))
    ids = {
        history_id(each, "reef", created_index)
        for each in (before, with_new_history(before, FIRST), with_new_history(before, SECOND))
        for created_index in (2, 7)
    }
    assert len(ids) == 6


def test_clusters_without_a_mark_are_distinguished_by_their_names() -> None:
    assert history_id(Configuration(), "reef", 2) != history_id(Configuration(), "atoll", 2)


def test_a_history_survives_any_number_of_renewed_keys() -> None:
    configuration = with_new_history(Configuration((member("a", b"key-0000"),)), FIRST)
    begun = history_id(configuration, "reef", 2)
    for number in range(1, RETIRED_MAX + 10):
        renewed = msgspec.structs.replace(configuration, members=(member("a", b"key-%04d" % number),))
        configuration = after_change(configuration, renewed)
    assert history_id(configuration, "reef", 2) == begun
    assert len(configuration.retired_keys) == RETIRED_MAX * 8
    assert is_retired(configuration, b"key-%04d" % (RETIRED_MAX + 8))
    assert not is_retired(configuration, b"key-0000")


def test_a_new_history_keeps_the_retired_keys_and_one_mark() -> None:
    before = after_change(
        Configuration((member("a", b"key-of-a"),)), Configuration((member("a", b"key-of-b"),))
    )
    twice = with_new_history(with_new_history(before, FIRST), SECOND)
    assert twice == with_new_history(before, SECOND)
    assert is_retired(twice, b"key-of-a")


def test_a_mark_of_the_wrong_size_is_refused() -> None:
    with pytest.raises(ValueError, match="4 random bytes"):
        with_new_history(Configuration(), b"too many")


def test_a_lineage_names_only_the_origins_that_had_the_store() -> None:
    origins = {"ended before": 6, "had it": 7, "forked": 0}
    assert lineage("own", origins, 7) == ["own-7", "forked-7", "had it-7"]
