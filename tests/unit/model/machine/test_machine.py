"""Tests the state machine's rules for appends, duplicates, conditions, deletes and snapshots."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import (
    ConditionFailed,
    EventDeleted,
    EventIdReused,
    InvalidRequest,
    StreamNotFound,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.model.machine import deleted_ids
from shoal.model.machine.commands import (
    Append,
    CutStream,
    DeleteSnapshots,
    DeleteStream,
    ProposedEvent,
    SaveSnapshot,
    Write,
    append_command,
)
from shoal.model.machine.deleted_ids import KNOWN_US
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.model.machine.head import Head
from shoal.model.machine.machine import (
    RowsAppended,
    SnapshotSaved,
    StoreState,
    StreamCut,
    StreamDeleted,
    decide,
)
from shoal.model.machine.removed_positions import NOTHING_REMOVED, last_match, merge_removed
from shoal.model.machine.stored_ids import stored_id_of
from shoal.types import ANY_VERSION, NO_STREAM, STREAM_EXISTS, Condition, Query, QueryItem


class FakeStore:
    """An in-memory store that also serves as the state machine's `View`."""

    def __init__(self) -> None:
        self.state = StoreState()
        self.heads: dict[str, Head] = {}
        self.rows: list = []
        self.asked: list[str] = []
        self.removed = NOTHING_REMOVED

    def head(self, stream_id):
        return self.heads.get(stream_id)

    def stored_id(self, stream_id, event_id):
        self.asked.append("id")
        for row in reversed(self.rows):
            if (row[0], row[3]) == (stream_id, event_id):
                return stored_id_of(row)
        return None

    def first_match(self, query, after):
        self.asked.append("condition")
        for row in self.rows:
            head = self.heads[row[0]]
            hidden = head.tombstoned or row[1] < head.visible_from
            if row[2] > after and not hidden and any(row[4] in item.types for item in query.items):
                return row[2]
        return None

    def is_lost(self, position):
        return False

    def removed_match(self, query, after):
        position = last_match(query, self.removed.last_of)
        return position if position > after else None

    def do(self, command, clock_us=1_000, level=LATEST_LEVEL):
        decision = decide(self.state, self, command, clock_us, clock_us, level=level)
        match decision.change:
            case RowsAppended(rows=rows, heads=heads):
                self.rows += rows
                self.heads.update(heads)
            case StreamDeleted(stream_id=stream_id, head=head):
                self.heads[stream_id] = head
            case StreamCut(stream_id=stream_id, head=head, removed=removed):
                self.heads[stream_id] = head
                self.removed = merge_removed((self.removed, removed))
        return decision

    def append(self, stream_id, expected, *events, condition=None, clock_us=1_000):
        command = Append("main", [Write(stream_id, expected, list(events))], condition)
        return self.do(command, clock_us).result

    def cut(self, stream_id, before_version, removed=NOTHING_REMOVED, clock_us=1_000):
        return self.do(CutStream("main", stream_id, before_version, removed), clock_us)

    def delete(self, stream_id, *, hard=False, expected=ANY_VERSION):
        return self.do(DeleteStream("main", stream_id, expected, hard))


numbers = iter(range(10**9))


def event(event_id: str | None = None, data: bytes = b"1", kind: str = "e", **more) -> ProposedEvent:
    own = event_id is not None
    return ProposedEvent(event_id if own else f"made-{next(numbers)}", own, kind, data, **more)


@pytest.fixture
def store() -> FakeStore:
    """The stream `s` is at version 1, `soft` was soft-deleted at version 0, and `hard` is tombstoned."""
    made = FakeStore()
    made.append("s", ANY_VERSION, event("one"), event("two"))
    made.append("soft", ANY_VERSION, event("soft-one"))
    made.delete("soft")
    made.append("hard", ANY_VERSION, event("hard-one"))
    made.delete("hard", hard=True)
    return made


@pytest.mark.parametrize(
    ("stream", "expected", "actual"),
    [
        ("s", NO_STREAM, 1), ("s", 0, 1), ("s", 2, 1),
        ("new", 0, -1), ("new", 5, -1), ("new", STREAM_EXISTS, -1),
        ("soft", 0, -1), ("soft", STREAM_EXISTS, -1),
    ],
)  # fmt: skip
@pytest.mark.parametrize("count", [0, 1])
def test_a_wrong_expected_version_is_a_conflict_even_of_an_empty_batch(
    store, stream, expected, actual, count
):
    before = (store.state.position, len(store.rows))
    with pytest.raises(WrongExpectedVersion) as caught:
        store.append(stream, expected, *[event()] * count)
    assert (caught.value.expected, caught.value.actual) == (expected, actual)
    assert (store.state.position, len(store.rows)) == before


@pytest.mark.parametrize(
    ("stream", "expected", "first"),
    [
        ("s", 1, 2), ("s", ANY_VERSION, 2), ("s", STREAM_EXISTS, 2),
        ("new", NO_STREAM, 0), ("new", ANY_VERSION, 0),
        ("soft", NO_STREAM, 1), ("soft", ANY_VERSION, 1),
    ],
)  # fmt: skip
def test_an_append_with_the_right_expected_version_continues_the_numbering(store, stream, expected, first):
    result = store.append(stream, expected, event(), event())
    (written,) = result.results
    assert (written.first_version, written.version, written.position) == (first, first + 1, 6)
    assert [row[1] for row in store.rows[-2:]] == [first, first + 1]


@pytest.mark.parametrize("expected", [ANY_VERSION, NO_STREAM, STREAM_EXISTS, 0])
def test_a_tombstoned_stream_refuses_all_writes(store, expected):
    with pytest.raises(StreamTombstoned):
        store.append("hard", expected, event())
    with pytest.raises(StreamTombstoned):
        store.append("hard", expected, event("hard-one"))
    with pytest.raises(StreamTombstoned):
        store.do(SaveSnapshot("main", "hard", 0, b"1"))


def test_an_empty_batch_returns_the_version_and_creates_nothing(store):
    (written,) = store.append("s", 1).results
    assert (written.version, written.first_version, written.duplicate) == (1, 2, False)
    assert store.append("new", NO_STREAM).results == [-1]
    assert "new" not in store.heads


# --------------------------------------------------------------------------------- duplicates


def test_a_duplicate_returns_the_original_result_before_version_and_condition_are_checked(store):
    store.append("s", ANY_VERSION, event(kind="x"))
    refusing = Condition(Query((QueryItem(("e", "x")),)))
    store.asked.clear()
    result = store.append("s", 99, event("one"), event("two"), condition=refusing)
    (written,) = result.results
    assert (written.first_version, written.version, written.position, written.duplicate) == (0, 1, 2, True)
    assert result.duplicate
    assert "condition" not in store.asked
    assert len(store.rows) == 5


@pytest.mark.parametrize(
    "events",
    [
        [event("one"), event("new")],
        [event("new"), event("one")],
        [event("two"), event("one")],
        [event("one", b"2")],
        [event("one"), event()],
        [event(), event("one")],
        [event("one", kind="other")],
        [event("one", content_type="text/plain")],
        [event("one", metadata=b'{"a":1}')],
        [event("one", tags=["t"])],
    ],
)
def test_part_of_a_batch_or_other_content_or_order_is_refused(store, events):
    rows = len(store.rows)
    with pytest.raises(EventIdReused) as caught:
        store.append("s", ANY_VERSION, *events)
    assert caught.value.stream_id == "s"
    assert len(store.rows) == rows


def test_ids_with_a_gap_between_them_are_refused(store):
    store.append("s", ANY_VERSION, event("three"))
    with pytest.raises(EventIdReused):
        store.append("s", ANY_VERSION, event("one"), event("three"))


def test_an_id_belongs_to_its_stream(store):
    assert store.append("other", NO_STREAM, event("one")).results == [0]


@pytest.mark.parametrize("again", [event("soft-one"), event("soft-one", b"2")])
@pytest.mark.parametrize("reopened", [False, True])
def test_the_id_of_a_deleted_event_is_refused(store, again, reopened):
    if reopened:
        store.append("soft", NO_STREAM, event("soft-two"))
    position = store.state.position
    with pytest.raises(EventDeleted) as raised:
        store.append("soft", ANY_VERSION, event("fresh"), again)
    assert raised.value.facts == {"stream_id": "soft", "event_id": "soft-one", "reuse_ids": 0}
    assert store.state.position == position
    if reopened:
        assert store.append("soft", 9, event("soft-two")).duplicate


def test_at_level_1_the_id_of_a_deleted_event_is_a_duplicate(store):
    """The first release of shoal treated a deleted event's id as a duplicate.

    Replaying a log from that release must give the same result.
    """
    again = Append("main", [Write("soft", NO_STREAM, [event("soft-one")])])
    assert store.do(again, level=1).result.duplicate
    other = Append("main", [Write("soft", NO_STREAM, [event("soft-one", b"2")])])
    with pytest.raises(EventIdReused):
        store.do(other, level=1)


def late_retry(store, event_id: str, stream: str = "soft", reuse_ids: int | None = None):
    write = Write(stream, ANY_VERSION, [event(event_id)])
    return store.do(append_command("main", [write], None, [reuse_ids]))


def test_ids_are_known_for_thirty_days_of_the_stores_own_time(store):
    deleted_us = store.heads["soft"].deletion.epoch_us
    store.append("s", ANY_VERSION, event(), clock_us=deleted_us + KNOWN_US - 1)
    with pytest.raises(EventDeleted):
        late_retry(store, "soft-one")
    store.append("s", ANY_VERSION, event(), clock_us=deleted_us + KNOWN_US)
    decision = late_retry(store, "soft-one")
    assert (decision.change.freed, decision.result.duplicate) == ([("soft", "soft-one")], False)
    assert late_retry(store, "soft-one").result.duplicate


def test_only_the_most_recently_deleted_ids_of_a_store_are_known(store, monkeypatch):
    monkeypatch.setattr(deleted_ids, "KNOWN_IDS", 4)
    store.append("t", NO_STREAM, *(event(f"t-{n}") for n in range(3)))
    store.delete("t")  # the store now remembers 4 deleted ids (the limit): 3 from `t`, 1 from `soft`
    for stream, known in (("soft", "soft-one"), ("t", "t-0")):
        with pytest.raises(EventDeleted):
            late_retry(store, known, stream)
    store.append("t", NO_STREAM, event("t-3"))
    # Stream `t` now fills the limit of 4 remembered ids of deleted events, so the store forgets the event id from
    # stream `soft`.
    store.delete("t")
    assert late_retry(store, "soft-one").change.freed
    with pytest.raises(EventDeleted):
        late_retry(store, "t-0", "t")
    store.append("u", NO_STREAM, *(event(f"u-{n}") for n in range(9)))
    store.delete("u")
    assert late_retry(store, "u-4", "u").change.freed
    with pytest.raises(EventDeleted):
        late_retry(store, "u-5", "u")


@given(
    st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 5), st.integers(0, KNOWN_US // 3)), max_size=15)
)
def test_a_forgotten_id_stays_forgotten_and_known_ids_are_bounded(steps):
    """Once the id of a deleted event has expired, it must never be recognised again.

    Nodes delete expired ids at different times, so they would disagree about such an id.
    """
    made, forgotten, now_us = FakeStore(), set(), 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deleted_ids, "KNOWN_IDS", 7)
        for stream, count, later_us in steps:
            now_us += later_us
            made.append(stream, ANY_VERSION, *(event() for _ in range(count)), clock_us=now_us)
            made.delete(stream)
            known = set()
            for name, head in made.heads.items():
                first = head.deletion.first_known(
                    head.visible_from, made.state.epoch_us, made.state.deleted_ids
                )
                known |= {(name, version) for version in range(first, head.visible_from)}
                forgotten |= {(name, version) for version in range(first)}
            assert not known & forgotten
            assert len(known) <= 7


@given(
    st.lists(
        st.tuples(st.sampled_from("abc"), st.integers(1, 5), st.booleans(), st.integers(0, KNOWN_US // 3)),
        max_size=25,
    )
)
def test_forgotten_ids_of_a_repeatedly_truncated_stream_stay_forgotten(steps):
    """Once the store has forgotten a removed event's id, later removals must not make the id known again.

    Each step appends to a stream, and then deletes the stream or removes all but its last event.
    """
    made, forgotten, now_us = FakeStore(), set(), 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deleted_ids, "KNOWN_IDS", 9)
        for stream, count, whole, later_us in steps:
            now_us += later_us
            version = made.append(
                stream, ANY_VERSION, *(event() for _ in range(count)), clock_us=now_us
            ).results[0]
            made.delete(stream) if whole else made.cut(stream, int(version), clock_us=now_us)
            known = set()
            for name, head in made.heads.items():
                if head.deletion is not None:
                    first = head.deletion.first_known(
                        head.visible_from, made.state.epoch_us, made.state.deleted_ids
                    )
                    known |= {(name, version) for version in range(first, head.visible_from)}
                    forgotten |= {(name, version) for version in range(first)}
            assert not known & forgotten
            assert len(known) <= 2 * 9


def test_truncating_a_stream_keeps_the_deleted_ids_of_other_streams_known():
    made = FakeStore()
    made.append("deleted", ANY_VERSION, event("mine"))
    made.delete("deleted")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deleted_ids, "KNOWN_IDS", 50)
        for _ in range(4):
            version = made.append("long", ANY_VERSION, *(event() for _ in range(10))).results[0]
            made.cut("long", int(version))
            with pytest.raises(EventDeleted):
                made.append("deleted", ANY_VERSION, event("mine"))


def test_an_append_to_several_streams_is_a_duplicate_entirely_or_not_at_all(store):
    store.append("t", NO_STREAM, event("t-one"))
    both = [Write("s", 0, [event("one")]), Write("t", 9, [event("t-one")])]
    result = store.do(Append("main", both)).result
    assert [(r.stream_id, int(r), r.duplicate) for r in result.results] == [("s", 0, True), ("t", 0, True)]
    assert result.position == 5
    with pytest.raises(EventIdReused):
        store.do(Append("main", [both[0], Write("new", ANY_VERSION, [event("fresh")])]))
    with pytest.raises(EventIdReused):
        store.do(Append("main", [Write("new", ANY_VERSION, [event()]), both[0]]))


def test_a_duplicate_has_a_result_for_each_write_including_empty_ones(store):
    writes = [Write("new", ANY_VERSION, []), Write("s", 0, [event("one")]), Write("soft", ANY_VERSION, [])]
    results = store.do(Append("main", writes)).result.results
    assert [(r.stream_id, int(r), r.first_version, r.duplicate) for r in results] == [
        ("new", -1, 0, False), ("s", 0, 0, True), ("soft", -1, 0, False),
    ]  # fmt: skip


def test_content_is_equal_however_it_was_written(store):
    store.append("new", NO_STREAM, event("x", b'{"a":1,"b":2}'))
    assert store.append("new", NO_STREAM, event("x", b'{"b":2.0,"a":1}')).duplicate
    with pytest.raises(EventIdReused):
        store.append("new", NO_STREAM, event("x", b'{"b":2,"a":2}'))


def test_digits_beyond_double_precision_count_from_level_2(store):
    store.append("new", NO_STREAM, event("x", b"0.1234567890123456789"))
    other = Append("main", [Write("new", NO_STREAM, [event("x", b"0.1234567890123456788")])])
    assert store.do(other, level=1).result.duplicate
    with pytest.raises(EventIdReused):
        store.do(other, level=2)


# --------------------------------------------------------------------------------- conditions


def test_a_condition_holds_or_names_the_first_match(store):
    condition = Condition(Query((QueryItem(("e",)),)))
    with pytest.raises(ConditionFailed) as caught:
        store.append("new", NO_STREAM, event(), condition=condition)
    assert caught.value.position == 1
    assert store.append("new", NO_STREAM, event(), condition=Condition(condition.query, 2)).results == [0]
    with pytest.raises(ConditionFailed):
        store.append("new", 0, event(), condition=Condition(condition.query, 4))


def test_the_version_is_checked_before_the_condition(store):
    with pytest.raises(WrongExpectedVersion):
        store.append("s", 0, event(), condition=Condition(Query((QueryItem(("e",)),))))


# --------------------------------------------------------------------------------- deletes and snapshots


def test_deletes(store):
    assert store.delete("missing").change is None
    assert store.delete("soft").change is None
    assert store.delete("hard").change is None
    assert store.delete("hard", hard=True).change is None
    assert (found := store.delete("s").change.head) == Head(1, 2, deletion=found.deletion)
    assert store.delete("s", hard=True).change.head == Head(1, 2, tombstoned=True)
    assert store.delete("never", hard=True).change.head == Head(-1, 0, tombstoned=True)
    with pytest.raises(StreamTombstoned):
        store.append("never", NO_STREAM, event())


def test_a_delete_may_expect_a_version(store):
    with pytest.raises(WrongExpectedVersion):
        store.delete("s", expected=0)
    with pytest.raises(WrongExpectedVersion):
        store.delete("missing", expected=STREAM_EXISTS)
    assert store.delete("s", expected=1).change is not None


def test_a_deleted_stream_opens_again_with_its_old_events_hidden(store):
    store.append("soft", NO_STREAM, event())
    assert (store.heads["soft"].version, store.heads["soft"].visible_from) == (1, 1)
    assert store.heads["soft"].actual == 1


def test_snapshots_get_a_timestamp_and_are_deleted_singly_or_together(store):
    store.state.epoch_us = 5_000
    saved = store.do(SaveSnapshot("main", "s", 3, b"1")).change
    assert isinstance(saved, SnapshotSaved)
    assert saved.epoch_us == 5_000
    assert store.do(DeleteSnapshots("main", "s", 3)).change.version == 3
    assert store.do(DeleteSnapshots("main", "s")).change.version is None


def test_events_are_later_than_all_snapshots_saved_before_them(store):
    """An event's timestamp is later than that of any snapshot saved before it, even if the clock goes back.

    Readers compare these timestamps to detect a snapshot that was saved before the event at its version.
    """
    saved = store.do(SaveSnapshot("main", "new", 0, b"1"), clock_us=9_000).change
    store.append("new", NO_STREAM, event(), clock_us=9_000)
    store.append("new", 0, event(), clock_us=10)
    assert saved.epoch_us == 9_000
    assert [row[5] for row in store.rows[-2:]] == [9_001, 9_002]
    after = store.do(SaveSnapshot("main", "new", 1, b"1"), clock_us=10).change
    assert after.epoch_us == 9_002


def test_a_snapshot_of_a_version_that_was_deleted_is_refused(store):
    store.append("new", NO_STREAM, event(), event())
    store.delete("new")
    with pytest.raises(StreamNotFound):
        store.do(SaveSnapshot("main", "new", 2, b"1"))
    store.append("new", NO_STREAM, event())
    with pytest.raises(InvalidRequest, match="begins at version 2"):
        store.do(SaveSnapshot("main", "new", 1, b"1"))
    assert isinstance(store.do(SaveSnapshot("main", "new", 2, b"1")).change, SnapshotSaved)


# --------------------------------------------------------------------------------- time and order


@given(st.lists(st.integers(0, 10**7), min_size=1, max_size=30))
def test_event_time_always_grows_and_positions_have_no_gap(clocks):
    store = FakeStore()
    for clock_us in clocks:
        store.append("s", ANY_VERSION, event(), event(), clock_us=clock_us)
    times = [row[5] for row in store.rows]
    assert times == sorted(times)
    assert len(set(times)) == len(clocks)  # one timestamp per append
    assert [row[2] for row in store.rows] == list(range(1, len(times) + 1))
    assert [row[1] for row in store.rows] == list(range(len(times)))
    assert times[0] == max(clocks[0], 1)
