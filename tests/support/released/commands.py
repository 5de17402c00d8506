"""The commands in the log that is recorded for each release.

For each kind of command, the log has one that is accepted, one that is refused and one that changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.commands import (
    Append,
    AppendAndSave,
    AppendExtended,
    AppendSkipping,
    ChangePausingSelector,
    ChangePausingSubscription,
    ChangeSelector,
    ChangeSubscription,
    ChangeTokens,
    Command,
    CorrectTimes,
    CreatePausingSubscription,
    CreateStore,
    CreateSubscription,
    CutSkippingRollUps,
    CutStream,
    Definition,
    DeleteSnapshots,
    DeleteStream,
    DeleteSubscription,
    DropStore,
    ExtendLeases,
    FirstVersion,
    ImportEvents,
    Parked,
    ProposedEvent,
    RecreateSubscription,
    RemoveRetention,
    RemoveRollUps,
    ReplayParked,
    ReportProjection,
    ResetSubscription,
    RollUpAndCut,
    RollUpRow,
    SaveSnapshot,
    SetArchivingRetention,
    SetRetention,
    SetRollingRetention,
    Settle,
    TimedEvent,
    TimedWrite,
    Write,
)
from shoal.model.machine.removed_positions import Removed
from shoal.model.machine.subscriptions import create_for_output
from shoal.model.time.corrections import Correction
from shoal.types import (
    ANY_VERSION,
    NO_STREAM,
    STREAM_EXISTS,
    ArchivingPolicy,
    Condition,
    PausingOptions,
    Query,
    QueryItem,
    RetentionPolicy,
    SubscriptionOptions,
)
from tests.support import roll_up_events

MAIN = "main"


def event(number: int, *, own_id: bool = True, kind: str = "measured") -> ProposedEvent:
    """Build a test event with metadata and tags. Its id is 16 bytes if `number` is odd, and text otherwise."""
    event_id = number.to_bytes(16, "big") if number % 2 else f"id-{number}"
    return ProposedEvent(
        event_id,
        own_id,
        kind,
        b'{"n":%d}' % number,
        None,
        b'{"by":"log"}',
        None,
        ["even", "odd"][number % 2 :],
    )


def append(stream_id: str, version: int, *numbers: int, condition: Condition | None = None) -> Append:
    """An append to one stream."""
    return Append(MAIN, [Write(stream_id, version, [event(number) for number in numbers])], condition)


def forbids(types: tuple[str, ...], tags: tuple[str, ...] = (), after: int = 0) -> Condition:
    """Returns a condition that fails if an event with these types and tags exists after position `after`."""
    return Condition(Query((QueryItem(types, tags),)), after)


def entries(generation_of: Callable[[str], int]) -> Iterator[list[Command]]:
    """Yields one list of commands for each log entry, in log order.

    `generation_of` returns the current generation of a subscription in the store `main`. If an entry creates or drops a
    store, no later command of that entry uses the store. A real leader follows the same rule.
    """
    yield [CreateStore(MAIN), CreateStore("second")]
    yield from _appends()
    yield from _deletes_and_snapshots()
    yield from _subscriptions()
    yield from _settlements(generation_of("all"))
    yield from _level_two(generation_of("all"))
    yield from _level_three()
    yield from _level_four()
    yield from _level_five()
    yield from _level_six()
    yield from _level_nine()
    yield from _level_ten()
    other = Append("second", [Write("s", ANY_VERSION, [event(1)])])
    yield [other, other, CreateStore(MAIN), DropStore("second")]
    yield [other, DropStore("never made")]
    yield [CreateStore("second")]
    yield [other]


def _appends() -> Iterator[list[Command]]:
    yield [append("a", NO_STREAM, 1, 2, 3), append("a", NO_STREAM, 4), append("a", 2, 4), append("a", 0, 5)]
    yield [append("a", NO_STREAM, 1, 2, 3)]  # A retry of the first append, which gets the original response.
    # An append that repeats only some stored event ids, and one that repeats ids in a different order.
    yield [append("a", ANY_VERSION, 3, 9), append("a", ANY_VERSION, 2, 1)]
    changed = ProposedEvent((1).to_bytes(16, "big"), own_id=True, event_type="measured", data=b"{}")
    yield [Append(MAIN, [Write("a", ANY_VERSION, [changed])])]
    yield [append("none", STREAM_EXISTS, 10), append("a", STREAM_EXISTS, 10), append("a", ANY_VERSION)]
    both = [Write("a", 4, [event(11)]), Write("b", NO_STREAM, [event(11), event(12, kind="calibrated")])]
    yield [
        Append(MAIN, both),
        Append(MAIN, both),
        Append(MAIN, [*both, Write("c", ANY_VERSION, [event(13)])]),
    ]
    yield [
        append("c", ANY_VERSION, 20, condition=forbids(("calibrated",))),
        append("c", ANY_VERSION, 20, condition=forbids(("calibrated",), after=8)),
        append("c", ANY_VERSION, 21, condition=forbids((), ("odd", "even"))),
        append("c", ANY_VERSION, 22, condition=forbids(("measured",), ("nowhere",))),
    ]
    kinds = [
        ProposedEvent(b"i" * 16, own_id=False, event_type="image", data=b"\x89PNG", content_type="image/png"),
        ProposedEvent(
            b"j" * 16, own_id=False, event_type="cbor", data=b"\xa1\x61n\x01", content_type="application/cbor"
        ),
        ProposedEvent(b"k" * 16, own_id=False, event_type="ünï", data=b"0.10"),
    ]
    yield [
        Append(MAIN, [Write("küche ☃", ANY_VERSION, kinds)]),
        Append("not made", [Write("a", ANY_VERSION, [])]),
    ]


def _deletes_and_snapshots() -> Iterator[list[Command]]:
    yield [SaveSnapshot(MAIN, "a", version, b"{}", None, b'{"by":"log"}') for version in (0, 2, 4, 99)]
    yield [DeleteSnapshots(MAIN, "a", 2), DeleteSnapshots(MAIN, "a", 3), SaveSnapshot(MAIN, "b", 0, b"1")]
    yield [DeleteSnapshots(MAIN, "b"), DeleteStream(MAIN, "b", 7, hard=False)]
    yield [DeleteStream(MAIN, "b", 1, hard=False), DeleteStream(MAIN, "b", ANY_VERSION, hard=False)]
    yield [append("b", 1, 30), append("b", NO_STREAM, 11), append("b", NO_STREAM, 31), append("b", 2, 32)]
    yield [SaveSnapshot(MAIN, "b", 0, b"1"), SaveSnapshot(MAIN, "b", 2, b"3")]
    yield [
        DeleteStream(MAIN, "c", ANY_VERSION, hard=True),
        append("c", ANY_VERSION, 33),
        SaveSnapshot(MAIN, "c", 0, b"1"),
    ]
    yield [
        DeleteStream(MAIN, "never", ANY_VERSION, hard=True),
        DeleteStream(MAIN, "none", ANY_VERSION, hard=False),
    ]
    yield [append("never", ANY_VERSION, 34), DeleteStream(MAIN, "c", ANY_VERSION, hard=True)]


def _subscriptions() -> Iterator[list[Command]]:
    everything = Definition("all", b"null", "beginning")
    late = Definition("event_type", b'["measured"]', "end")
    options = SubscriptionOptions(max_retries=2, backoff_ms=(5,), strategy="by_stream")
    yield [
        CreateSubscription(MAIN, "all", everything, options, ["max_retries"]),
        CreateSubscription(MAIN, "all", everything, SubscriptionOptions(), []),
        CreateSubscription(MAIN, "all", everything, SubscriptionOptions(), ["max_retries"]),
        CreateSubscription(MAIN, "all", late, options, []),
        CreateSubscription(MAIN, "late", late, SubscriptionOptions(ordered=True), ["ordered"]),
        CreateSubscription(MAIN, "beyond", Definition("all", b"null", 10_000), options, []),
        CreateSubscription(MAIN, "passing", Definition("stream", b'"a"', 3), options, []),
    ]
    given = SubscriptionOptions(max_in_flight=3, retention_hold_max_ms=1_000)
    yield [
        ChangeSubscription(MAIN, "all", given, ["max_in_flight", "retention_hold_max_ms"]),
        ChangeSubscription(MAIN, "all", given, ["max_in_flight"], created_us=1),
        ChangeSubscription(MAIN, "unknown", given, []),
        DeleteSubscription(MAIN, "passing", of_type="all"),
        DeleteSubscription(MAIN, "passing", of_type="stream"),
        DeleteSubscription(MAIN, "passing"),
    ]


def _settlements(generation: int) -> Iterator[list[Command]]:
    parked = [Parked(3, "a", "no such room", 3), Parked(5, "a", "", 1), Parked(2, "not there", "gone", 1)]
    yield [Settle(MAIN, "all", generation, 2, settled=[4, 6], park=parked, attempts=[(7, 1), (8, 2)])]
    yield [
        Settle(MAIN, "all", generation, 1, settled=[500]),
        Settle(MAIN, "all", generation + 1, 3),
        Settle(MAIN, "none", 1, 1),
    ]
    yield [ReplayParked(MAIN, "all", generation, [3, 5]), ReplayParked(MAIN, "all", 1, [3])]
    yield [
        Settle(
            MAIN,
            "all",
            generation,
            6,
            park=[Parked(5, "a", "again", 4, replaying=True)],
            unpark=[3],
            attempts=[(8, 0)],
        )
    ]
    yield [
        ResetSubscription(MAIN, "all", 4),
        ResetSubscription(MAIN, "all", 10_000),
        Settle(MAIN, "all", generation, 9),
    ]
    yield [ResetSubscription(MAIN, "late", "end", created_us=1), ResetSubscription(MAIN, "late", "beginning")]


def _level_two(generation: int) -> Iterator[list[Command]]:
    def dated(stream_id: str, *numbers: int) -> list[TimedWrite]:
        events = [
            TimedEvent(
                f"id-{n}", own_id=True, event_type="dated", data=b"1", occurred_us=1_700_000_000_000_000 + n
            )
            for n in numbers
        ]
        return [TimedWrite(stream_id, ANY_VERSION, events)]

    yield [AppendExtended(MAIN, dated("d", 40, 41, 42)), AppendExtended(MAIN, dated("d", 40, 41, 42))]
    yield [AppendExtended(MAIN, dated("e", 40)), DeleteStream(MAIN, "e", ANY_VERSION, hard=False)]
    yield [AppendExtended(MAIN, dated("e", 40)), AppendExtended(MAIN, dated("e", 40), reuse_ids=[0])]
    yield [
        CutStream(MAIN, "a", 2, Removed(2, {"measured": 2}, {"odd": 2})),
        CutStream(MAIN, "none", 1, Removed()),
    ]
    document = SaveSnapshot(MAIN, PRIVATE_PREFIX + "kept", 1, b"{}")
    yield [AppendAndSave(MAIN, dated("d", 43), document=document), AppendAndSave(MAIN, [], document=document)]
    yield [CorrectTimes(MAIN, Correction(name, 3, 5, -1_000)) for name in ("stays", "goes")]
    yield [CorrectTimes(MAIN, back="goes"), CorrectTimes(MAIN, Correction("beyond", 1, 10_000, 1))]
    yield [
        SetRetention(MAIN, RetentionPolicy(name=name, pattern="d", max_count=100))
        for name in ("stays", "goes")
    ]
    yield [
        RemoveRetention(MAIN, "goes"),
        RemoveRetention(MAIN, "none"),
        ExtendLeases(MAIN, "all", generation, [5]),
    ]
    yield [ChangeTokens([], ["0123456789ab"])]


def _level_three() -> Iterator[list[Command]]:
    def skipping(stream_id: str, version: int, *numbers: int, data: bytes = b"1") -> AppendSkipping:
        events = [TimedEvent(f"id-{n}", own_id=True, event_type="dated", data=data) for n in numbers]
        return AppendSkipping(MAIN, [TimedWrite(stream_id, version, events)])

    yield [skipping("f", NO_STREAM, 50, 51), skipping("f", ANY_VERSION, 51, 52, 50, 53)]
    yield [
        skipping("f", ANY_VERSION, 53, 50),
        skipping("f", 0, 54),
        skipping("f", ANY_VERSION, 50, data=b"2"),
    ]
    yield [skipping("g", ANY_VERSION, 50), DeleteStream(MAIN, "g", ANY_VERSION, hard=False)]
    yield [skipping("g", ANY_VERSION, 50, 55), skipping("c", ANY_VERSION, 56)]
    policy = ArchivingPolicy(name="archives", pattern="f", max_count=100, archive="usb")
    yield [SetArchivingRetention(MAIN, policy), SetArchivingRetention(MAIN, policy)]
    yield [SetArchivingRetention("not made", policy)]


def _level_four() -> Iterator[list[Command]]:
    hour_ms, day_us = 3_600_000, 24 * roll_up_events.HOUR_US
    found, _ = roll_up_events.rolled_up([roll_up_events.event(n, n * day_us, {"n": n}) for n in (1, 2)])
    rows = [RollUpRow(*row) for row in found]
    policy = ArchivingPolicy(name="rolls", pattern="h", max_count=100, archive=None)
    yield [append("h", NO_STREAM, 60, 61, 62, 63, 64)]
    yield [SetRollingRetention(store, policy, hour_ms) for store in (MAIN, MAIN, "not made")]
    cut = RollUpAndCut(MAIN, "h", 2, Removed(), 0, 0, hour_ms, rows)
    yield [CutStream(MAIN, "h", 2, Removed()), cut, cut]
    yield [CutSkippingRollUps(MAIN, name, 3, Removed()) for name in ("h", "h", "none")]
    removal = RemoveRollUps(MAIN, "h", 3, 0, [rows[0].key])
    yield [removal, removal]


def _level_five() -> Iterator[list[Command]]:
    options, wider = SubscriptionOptions(max_in_flight=5), b'["measured","calibrated"]'
    yield [
        ChangeSelector(MAIN, name, options, ["max_in_flight"], selector=wider)
        for name in ("late", "late", "unknown")
    ]


def _level_six() -> Iterator[list[Command]]:
    """Level 6 has no new kind of command. Its receipts, expected backups and roll-ups travel in earlier kinds."""

    def received(revision: int, position: int, *numbers: int, stream_id: str = "copied") -> AppendAndSave:
        events = [TimedEvent(f"id-{n}", own_id=True, event_type="copied", data=b"1") for n in numbers]
        content = b'{".0000000000000001":[0,%d]}' % position
        document = SaveSnapshot(MAIN, PRIVATE_PREFIX + "receipts/01", revision, content)
        writes = [TimedWrite(stream_id, ANY_VERSION, events)] if events else []
        return AppendAndSave(MAIN, writes, document=document)

    yield [received(1, 2, 70, 71), received(1, 3, 72), received(2, 5)]
    # A batch with known events, or for a stream that is deleted permanently, is refused together with its receipt.
    yield [received(3, 6, 70, 71), received(3, 7, 72), received(4, 8, 73, stream_id="c")]
    promise = b'[{"node_id":"gone","incarnation":"Z29uZQ==","is_remote":true,"every_ms":60000}]'
    expected = SaveSnapshot(MAIN, PRIVATE_PREFIX + "backups", 1, promise)
    yield [AppendAndSave(MAIN, [], document=expected, urgent=True)] * 2
    hour_ms, ten_minutes_us = 3_600_000, roll_up_events.HOUR_US // 6
    values = enumerate((10, None, 40, "unavailable", 20, 30), 1)
    found, _ = roll_up_events.rolled_up(
        [roll_up_events.event(n, (n - 1) * ten_minutes_us, {"watts": watts}) for n, watts in values]
    )
    policy = ArchivingPolicy(name="blanks", pattern="blanks-1", max_count=100, archive=None)
    yield [append("blanks-1", NO_STREAM, *range(80, 87)), SetRollingRetention(MAIN, policy, hour_ms)]
    rows = [RollUpRow(*row) for row in found]
    # The first is refused, because it does not know of the removal in `_level_four`.
    yield [RollUpAndCut(MAIN, "blanks-1", 6, Removed(), 0, removals, hour_ms, rows) for removals in (0, 1)]


def _level_nine() -> Iterator[list[Command]]:
    def copies(stream_id: str, *numbers: int, data: bytes = b"1") -> TimedWrite:
        events = [
            TimedEvent(f"id-{n}", own_id=True, event_type="copied", data=data, occurred_us=n) for n in numbers
        ]
        return TimedWrite(stream_id, ANY_VERSION, events)

    # The stream `g` was deleted, so it skips versions that follow remembered ids.
    beginnings = {
        "short": FirstVersion(5_000, is_shortened=True),
        "g": FirstVersion(900_000, is_shortened=False),
    }
    writes = [copies("short", 90), copies("g", 91), copies("short", 92)]
    batch = ImportEvents(
        MAIN, writes, beginnings=beginnings, removed_types=["spent"], removed_tags=["coupon"]
    )
    yield [batch, batch]
    yield [
        ImportEvents(MAIN, [copies("short", 92, 93)]),
        ImportEvents(MAIN, [copies("short", 90, data=b"2")]),
        ImportEvents(MAIN, [copies("short", 94), copies("c", 95)]),
        ImportEvents(MAIN, [], removed_tags=["later"]),
        ImportEvents(MAIN, []),
    ]
    yield [append("short", ANY_VERSION, 96, condition=forbids(("spent",), ("coupon",)))]
    yield [DeleteStream(MAIN, "g", ANY_VERSION, hard=False)]
    yield [ReportProjection(MAIN, "$projection:sales", b'{"types":["copied"]}', at) for at in (5, 3, 3)]
    yield [ReportProjection(MAIN, name, b"{}", 2**50) for name in ("$projection:sales", "late")]
    for selector in (b'"a-*"', b'"b-*"'):
        definition = Definition("event_pattern", selector, 2)
        yield [create_for_output(MAIN, "central", definition, RecreateSubscription)]


def _level_ten() -> Iterator[list[Command]]:
    named, sales = ["stall_after_ms"], Definition("event_type", b'["sold"]', "end")
    daily, weekly = PausingOptions(stall_after_ms=86_400_000), PausingOptions(stall_after_ms=604_800_000)
    yield [CreatePausingSubscription(MAIN, "report", sales, each, named) for each in (daily, daily, weekly)]
    names = ("report", "report", "unknown")
    yield [ChangePausingSubscription(MAIN, name, weekly, named) for name in names]
    yield [ChangePausingSelector(MAIN, name, daily, named, selector=b'["sold","returned"]') for name in names]
