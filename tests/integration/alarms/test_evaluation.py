"""Alarms on a fake clock: late events, restarts, wrong clocks, non-numeric values and large numbers of streams."""

from __future__ import annotations

from decimal import Decimal

import cbor2
import pytest

from shoal.errors import InvalidRequest
from shoal.features.alarms import evaluation, event_probes, fields, value_probe
from shoal.node import erasure
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION, CBOR, NewEvent
from tests.support.erasure import erased, holders
from tests.support.fixtures.alarms import HOT, stepped

HOUR = 3_600
YEAR = 365 * 24 * HOUR
QUIET = {"kind": "silent", "stream": "oven"}
FIRING = "firing: celsius in oven is 40, above 30"
OVER = "over: celsius in oven is 20"
SILENT = "firing: oven has had no event for 1 hour"


@pytest.fixture
async def node(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


@pytest.mark.slow
async def test_an_event_that_happened_before_the_latest_neither_begins_nor_ends_an_incident(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await node.add("kiln", 20)
        old = [NewEvent("read", {"celsius": 50}, occurred_at=START_US - 10**12 + n) for n in range(300)]
        await node.store.streams.append("kiln", ANY_VERSION, old)
        await node.add("shed", 20)
        await node.store.streams.append("other", ANY_VERSION, [NewEvent("read", {}) for _ in range(300)])
        await node.set(HOT)
        await node.add("oven", 40)
        assert await node.after() == [FIRING]
        await node.add("oven", 20, ago_s=60)
        await node.add("shed", 50, ago_s=60)
        await node.add("kiln", 50, ago_s=60)
        told = [each.partition(" was 50")[0] for each in await node.after(10)]
        assert told == ["past: celsius in shed", "past: celsius in kiln"]
    async with stepped(tmp_path, clock) as node:
        assert await node.after(10) == []
        await node.add("oven", 20)
        assert await node.after() == [OVER]


async def test_a_long_silence_is_checked_rarely_and_still_fires_on_time(node):
    await node.add("oven", 20)
    await node.set(QUIET, HOUR)
    await node.after()
    alarm, polls = node.alarms.get("a"), 0
    assert alarm._probe.interval_s == 30
    node.clock.advance(7_000)
    await node.add("oven", 20)
    heard_ms = node.clock.monotonic_ms()
    node.clock.advance(23_000)
    await alarm._evaluate()
    while not alarm.state.firing:
        node.clock.advance(alarm._probe.interval_s * 1_000)
        await alarm._evaluate()
        polls += 1
    assert node.clock.monotonic_ms() - heard_ms == HOUR * 1_000
    assert polls == HOUR / 30
    assert alarm._probe.interval_s == 1


async def test_a_decimal_in_cbor_is_compared_as_a_number(node):
    await node.set(HOT)
    reading = NewEvent("read", cbor2.dumps({"celsius": Decimal("40.0")}), data_content_type=CBOR)
    await node.store.streams.append("oven", ANY_VERSION, [reading])
    assert await node.after() == [FIRING]


async def test_readings_that_all_lie_in_the_past_are_evaluated_in_their_order(node):
    await node.set(HOT, for_s=600)
    for minute, value in enumerate([40, 40, 20, 40]):
        await node.add("oven", value, ago_s=YEAR - 60 * minute)
        assert await node.after(5) == []
    await node.add("oven", 40, ago_s=YEAR - 900)
    assert await node.after(5) == [FIRING]


@pytest.mark.parametrize(("minutes", "expected"), [(9, []), (10, ["past"])])
async def test_a_spike_in_a_backlog_is_told_if_it_lasted_long_enough(node, minutes, expected):
    await node.set(HOT, for_s=600)
    await node.add("oven", 40, ago_s=HOUR)
    assert await node.after(1) == []
    await node.add("oven", 20, ago_s=HOUR + 1 - 60 * minutes)
    assert [each.partition(":")[0] for each in await node.after(5)] == expected


async def test_the_wait_counts_from_when_a_late_reading_happened(node):
    await node.set(HOT, for_s=600)
    await node.add("oven", 40, ago_s=500)
    assert await node.after(99) == []
    assert await node.after(1) == [FIRING]


async def test_late_readings_break_and_extend_a_wait(node):
    await node.set(HOT, for_s=600)
    await node.add("oven", 40)
    assert await node.after(300) == []
    await node.add("oven", 40)
    await node.add("oven", 20, ago_s=200)
    assert await node.after(400) == []
    await node.add("oven", 40, ago_s=590)
    assert await node.after(9) == []
    assert await node.after(1) == [FIRING]


async def test_a_sensor_whose_clock_stands_still_fires(node):
    await node.set(HOT, for_s=600)
    await node.add("oven", 40, ago_s=YEAR)
    assert await node.after(400) == []
    await node.add("oven", 40, ago_s=YEAR + 400)
    assert await node.after(200) == [FIRING]


@pytest.mark.parametrize("quality", ["ntp", "unknown"])
async def test_a_reading_from_the_future_blocks_nothing(node, quality):
    node.clock.quality = quality
    await node.set(HOT, for_s=60)
    await node.set(QUIET, for_s=HOUR, name="quiet")
    await node.add("oven", 20, ago_s=-72 * YEAR)
    assert await node.after(1) == []
    await node.add("oven", 40)
    assert await node.after(60) == [FIRING]
    assert await node.after(HOUR) == [SILENT]


async def test_a_clock_that_is_set_back_makes_no_reading_late(node):
    await node.set(HOT)
    await node.set(QUIET, for_s=HOUR, name="quiet")
    await node.add("oven", 20)
    assert await node.after(HOUR - 10) == []
    node.clock.set_wall(START_US - 5 * HOUR * 10**6)
    await node.add("oven", 40)
    assert await node.after(60) == [FIRING]


async def test_an_import_does_not_end_a_silence(node):
    await node.add("oven", 20)
    await node.set(QUIET, for_s=HOUR)
    assert await node.after(3 * HOUR) == [SILENT]
    await node.add("oven", 20, ago_s=YEAR)
    await node.add("oven", 20, ago_s=2 * HOUR)
    assert await node.after(5) == []
    await node.add("oven", 20)
    assert await node.after(5) == ["over: oven gets events again"]


async def test_silence_ignores_restart_reports_and_other_types(node):
    await node.add("oven", 20)
    await node.set(QUIET, for_s=HOUR)
    await node.set(QUIET | {"types": ["read"]}, for_s=2 * HOUR, name="typed")
    assert await node.after(HOUR - 1) == []
    for kind in ("device.booted", "device.crashed"):
        await node.add("oven", None, kind=kind)
    assert await node.after(1) == [SILENT]
    await node.add("oven", None, kind="battery")
    assert await node.after(1) == ["over: oven gets events again"]
    assert "firing: oven has had no read event for 2 hours" in await node.after(HOUR)


@pytest.mark.parametrize("kind", ["dropped", "gap", "rejected", "diverged", "conflict"])
async def test_a_report_about_a_chip_counts_only_if_its_type_is_named(node, kind):
    await node.add("oven", 20)
    await node.after(HOUR)
    await node.add("oven", None, kind=f"device.{kind}")
    await node.set(QUIET, for_s=HOUR)
    await node.set(QUIET | {"types": [f"device.{kind}"]}, for_s=HOUR, name="typed")
    assert await node.after(120) == [SILENT]
    await node.add("oven", None, kind=f"device.{kind}")
    assert await node.after(5) == []
    await node.add("oven", None, kind="device.opened")
    assert await node.after(5) == ["over: oven gets events again"]


@pytest.mark.parametrize("pattern", ["oven", "ov*"])
async def test_a_stream_that_begins_with_a_crash_neither_postpones_nor_ends_a_silence(tmp_path, pattern):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await node.set(QUIET | {"stream": pattern}, for_s=HOUR)
        assert await node.after(HOUR - 60) == []
        await node.add("oven", None, kind="device.crashed")
        assert await node.after(120) == [SILENT]
        assert await node.after(HOUR) == []
    async with stepped(tmp_path, clock) as node:
        await node.add("oven", None, kind="device.crashed")
        assert await node.after(120) == []
        await node.add("oven", 20)
        assert [each[:5] for each in await node.after(5)] == ["over:"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "condition",
    [
        HOT,
        QUIET,
        {"kind": "silent", "stream": "device-a"},
        {"kind": "silent", "stream": "misspelt"},
        {"kind": "disk", "above": 90},
        {"kind": "away"},
        {"kind": "lag", "subscription": "gone", "above": 0},
    ],
)
async def test_a_wait_survives_restarts(tmp_path, condition):
    clock, notices = FakeClock(), []
    for start in range(3):
        async with stepped(tmp_path, clock) as node:
            node.members["n2"] = False
            await node.add("device-a", None, kind="device.booted")
            if not start:
                await node.add("oven", 40)
                await node.set(condition, for_s=HOUR)
            notices.append(len(await node.after(1_250)))
    assert notices == [0, 0, 1]


async def test_a_stored_wait_reaches_further_back_than_the_events_that_are_read(tmp_path, monkeypatch):
    for module in (event_probes, value_probe):
        monkeypatch.setattr(module, "REPLAYED_EVENTS", 2)
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await node.set(HOT, for_s=HOUR)
        for _ in range(11):
            await node.add("oven", 40)
            assert await node.after(300) == []
    async with stepped(tmp_path, clock) as node:
        assert await node.after(300) == [FIRING]


@pytest.mark.parametrize("condition", [HOT, QUIET, {"kind": "silent", "stream": "misspelt"}])
async def test_a_wait_survives_a_boot_in_1970(tmp_path, condition):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await node.add("oven", 40)
        await node.set(condition, for_s=HOUR)
        assert await node.after(3_000) == []
    clock.set_wall(0, "unknown")
    async with stepped(tmp_path, clock) as node:
        assert await node.after(100) == []
        clock.set_wall(START_US + 3_100 * 10**6, "ntp")
        assert await node.after(499) == []
        assert len(await node.after(1)) == 1


async def test_without_a_clock_the_last_event_of_the_store_shows_how_long_a_stream_was_silent(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await node.add("oven", 40)
        await node.set(QUIET, for_s=HOUR)
        await node.after(3_000)
        await node.add("other", 1)
    clock.set_wall(0, "unknown")
    async with stepped(tmp_path, clock) as node:
        assert await node.after(600) == [SILENT]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("comparison", "value", "fires"),
    [
        ({"above": 0.5}, True, True),
        ({"above": 0.5}, False, False),
        ({"above": 30}, "45.5", True),
        ({"equals": "ON"}, "ON", True),
        ({"equals": "true"}, True, True),
        ({"equals": "False"}, False, True),
        ({"equals": "1"}, 1.0, True),
        ({"equals": "7"}, "007", False),
        ({"equals": ""}, "", True),
        ({"equals": "x" * 256}, "x" * 300, False),
    ],
)
async def test_booleans_numbers_in_strings_and_texts_are_compared(node, comparison, value, fires):
    await node.add("oven", value)
    shown = await node.set({"kind": "value", "field": "celsius", **comparison})
    assert (bool(shown.firing), shown.warning) == (fires, None)


async def test_an_alarm_without_input_warns_with_the_reason(node):
    assert (await node.set(HOT)).warning == "has seen no value: no event matches yet"
    await node.add("oven", "ON")
    assert "field Celsius; check its spelling" in (await node.set(HOT | {"field": "Celsius"})).warning
    assert 'celsius in oven is "ON", which is not a number' in (await node.set(HOT)).warning
    await node.add("oven", 20)
    assert (await node.set(HOT)).warning is None
    await node.add("oven", {"inner": 20})
    assert "is not a single value" in (await node.set(HOT)).warning
    assert (await node.set(QUIET | {"stream": "ovn"}, HOUR)).warning == "no stream matches ovn"
    assert "no raed event" in (await node.set(QUIET | {"types": ["raed"]}, HOUR)).warning
    node.members = {"n1": False}
    assert "no other member" in (await node.set({"kind": "away"})).warning
    assert "disk of n1" in (await node.set({"kind": "disk", "above": 1})).warning
    with pytest.raises(InvalidRequest, match="cannot be combined"):
        await node.set(HOT | {"equals": "ON"})


@pytest.mark.slow
async def test_many_firing_streams_do_not_hide_another_one(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "MAX_FIRING", 2)
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await node.set(HOT)
        for stream in ("k-1", "k-2", "k-3"):
            await node.add(stream, 40)
        assert (await node.after())[2:] == ["firing: and 1 more: k-3"]
        await node.add("oven", 40)
        assert await node.after() == []
        assert node.alarms.get("a").view().more.count == 2
        await node.add("oven", 20)
        assert await node.after(1) == ["firing: and 2 more: oven, k-3"]
    async with stepped(tmp_path, clock) as node:
        assert await node.after(10) == []
        await node.add("k-1", 20)
        assert await node.after(10) == [
            "over: celsius in k-1 is 20",
            "firing: celsius in k-3 is 40, above 30",
            "over: all that fire are reported one by one again",
        ]


async def test_an_event_is_decoded_once_for_all_alarms(node, monkeypatch):
    decoded, decode = [], fields.decode_payload
    monkeypatch.setattr(fields, "decode_payload", lambda *args: decoded.append(args) or decode(*args))
    for number in range(10):
        await node.set(HOT | {"field": f"f{number}" if number % 2 else "celsius"}, name=str(number))
    await node.add("oven", 40)
    assert await node.after() == [FIRING] * 5
    assert len(decoded) == 1


async def test_a_rare_type_is_found_behind_many_other_events(node, monkeypatch):
    for module in (event_probes, value_probe):
        monkeypatch.setattr(module, "REPLAYED_EVENTS", 500)
    await node.add("oven", None, kind="battery")
    node.clock.advance(HOUR * 1_000)
    await node.add("oven", 40)
    await node.store.streams.append("oven", ANY_VERSION, [NewEvent("battery", 3) for _ in range(600)])
    node.clock.advance(3_000_000)
    assert (await node.set(QUIET | {"types": ["read"]}, for_s=HOUR)).warning is None
    assert await node.after(599) == []
    assert await node.after(1) == ["firing: oven has had no read event for 1 hour"]


async def test_a_sensor_whose_clock_was_reset_causes_a_warning(node):
    await node.add("oven", 20)
    await node.set(HOT)
    warnings = []
    for ago_s in (YEAR, YEAR, None):
        await node.add("oven", 25, ago_s)
        await node.after(600)
        warnings.append(node.alarms.get("a").view().warning)
    assert [warning and warning.endswith("check their clock") for warning in warnings] == [None, True, None]


async def add_unrelated(node, stream="noise", count=250):
    await node.store.streams.append(stream, ANY_VERSION, [NewEvent("read", {}) for _ in range(count)])


@pytest.mark.parametrize("for_s", [0, 5])
async def test_streams_beyond_the_limit_are_found_again_after_a_restart(tmp_path, monkeypatch, for_s):
    monkeypatch.setattr(evaluation, "MAX_FIRING", 2)
    for module in (event_probes, value_probe):
        monkeypatch.setattr(module, "PAGE", 2)
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await node.set(HOT, for_s)
        for number in range(5):
            await node.add(f"k-{number}", 40)
        await add_unrelated(node, "a", 3)
        assert "and 3 more" in (await node.after(10))[-1]
    monkeypatch.setattr(value_probe, "SCAN_COST", 1)
    async with stepped(tmp_path, clock) as node:
        assert await node.after(10) == []
        warning = node.alarms.get("a").view().warning
        assert "still reading old streams" in warning
        assert "--stream" in warning
        for _ in range(4):
            assert await node.after(10) == []
        shown = node.alarms.get("a").view()
        assert (len(shown.firing), shown.more.count, shown.warning) == (2, 3, None)


@pytest.mark.parametrize("stream", ["noise", "oven"])
async def test_a_value_and_its_wait_are_found_behind_unrelated_events(node, stream):
    await node.add("oven", 40)
    await add_unrelated(node, stream)
    await node.set(HOT, for_s=HOUR)
    assert await node.after(10) == []
    await node.set(HOT, for_s=600)
    assert await node.after(589) == []
    assert await node.after(1) == [FIRING]


@pytest.mark.parametrize(
    ("readings", "expected"),
    [
        ([(40, 1800), (20, 60), (20, 1790)], []),
        ([(20, 60), (40, 1000), (40, 1800), (20, 1900)], ["past"]),
    ],
)
@pytest.mark.parametrize("one_append", [True, False])
async def test_a_backlog_is_evaluated_in_the_order_of_its_times(
    node, monkeypatch, readings, expected, one_append
):
    for module in (event_probes, value_probe):
        monkeypatch.setattr(module, "PAGE", 2 if one_append else 200)
    await node.set(HOT, for_s=600)
    events = [NewEvent("read", {"celsius": value}, occurred_at=START_US - s * 10**6) for value, s in readings]
    for batch in [events] if one_append else [[event] for event in events]:
        await node.store.streams.append("oven", ANY_VERSION, batch)
        node.clock.advance(10)
    assert [each.partition(":")[0] for each in await node.after(5)] == expected


@pytest.mark.parametrize("no_number", ["unavailable", None])
async def test_the_warning_follows_the_latest_value_of_each_stream(node, no_number):
    async def warnings():
        await node.after(1)
        restarted = await node.set(HOT, for_s=len(node.alarms.list().alarms), name=str(node.store.head))
        return [bool(each.warning) for each in (node.alarms.get("a").view(), restarted)]

    await node.set(HOT)
    await node.add("shed", 1)
    await node.add("oven", no_number)
    await node.store.streams.append("shed", ANY_VERSION, [NewEvent("read", {"celsius": 1})] * 250)
    assert await warnings() == [True, True]
    await node.add("oven", 20, ago_s=2 * HOUR)
    assert await warnings() == [True, True]
    await node.add("oven", 20)
    assert await warnings() == [False, False]
    await node.add("oven", no_number, ago_s=HOUR)
    assert await warnings() == [False, False]


@pytest.mark.sampled
@pytest.mark.parametrize("limit", [{"above": 30}, {"equals": "40"}])
@pytest.mark.parametrize(
    ("field", "good", "broken"),
    [("a.b", {"a": {"b": 40}}, {"a": {"b": None}}), ("a.b", {"a.b": 40}, {"a.b": None}), ("0", [40], [None])],
)
async def test_null_warns_and_ends_no_incident_but_a_missing_field_does_neither(
    node, limit, field, good, broken
):
    await node.set({"kind": "value", "field": field, **limit})
    warnings = []
    for data in (good, {"battery": 80}, broken):
        await node.store.streams.append("oven", ANY_VERSION, [NewEvent("read", data)])
        await node.after(1)
        view = node.alarms.get("a").view()
        assert view.firing
        warnings.append(view.warning)
    assert warnings[:2] == [None, None]
    assert f"{field} in oven is null" in warnings[2]


@pytest.mark.slow
async def test_the_values_of_a_hard_deleted_stream_are_erased_from_an_alarm(node, tmp_path, monkeypatch):
    monkeypatch.setattr(erasure, "GATHER_S", 0.01)
    await node.set(HOT)
    alarm = node.alarms.get("a")
    await node.add("oven", 987654321)
    await alarm._evaluate()
    await alarm._save()
    await node.store.streams.delete("oven", hard=True)
    await erased(node.node)
    assert holders(tmp_path, "987654321")
    await alarm._evaluate()
    await alarm._erase_values()
    await erased(node.node)
    assert holders(tmp_path, "987654321") == []
    assert [each.state for each in alarm.state.outbox] == ["firing", "over"]


async def test_an_alarm_warns_when_its_last_stream_is_deleted(node):
    await node.set(HOT)
    for stream in ("oven", "shed"):
        await node.add(stream, 20)
    await node.after()
    for stream, warning in (("shed", None), ("oven", "has seen no value: no event matches yet")):
        await node.store.streams.delete(stream)
        await node.after()
        assert node.alarms.get("a").view().warning == warning


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("comparison", "value", "shown"),
    [
        ({"equals": "open"}, True, "true"),
        ({"equals": "2"}, False, "false"),
        ({"equals": "ON"}, 1, "1"),
        ({"equals": "true"}, 1, "1"),
        ({"above": 1}, True, "true"),
        ({"below": 0}, False, "false"),
        ({"equals": "TRUE"}, False, None),
        ({"equals": "1"}, False, None),
        ({"equals": "2"}, 1, None),
        ({"below": 1}, True, None),
    ],
)
async def test_an_alarm_warns_if_the_type_of_its_values_can_never_match(node, comparison, value, shown):
    await node.add("oven", value)
    warning = (await node.set({"kind": "value", "field": "celsius", **comparison})).warning
    assert f"celsius in oven is {shown}, and no " in warning if shown else warning is None


async def test_a_field_of_mixed_types_fires_and_ends_and_warns_only_without_a_string(node):
    await node.add("shed", 20)
    await node.set({"kind": "value", "field": "celsius", "equals": "unavailable"})
    await node.add("oven", "unavailable")
    await node.add("oven", 20)
    await node.add("shed", 20)
    assert await node.after() == ["firing: celsius in oven is unavailable", OVER]
    assert node.alarms.get("a").view().warning is None
    await node.store.streams.delete("oven")
    await node.after()
    assert "celsius in shed is 20, and no number" in node.alarms.get("a").view().warning
    await node.store.streams.delete("shed")
    await node.after()
    assert node.alarms.get("a").view().warning == "has seen no value: no event matches yet"


async def test_a_changed_condition_also_ends_the_notification_about_further_streams(node, monkeypatch):
    monkeypatch.setattr(evaluation, "MAX_FIRING", 1)
    await node.set(HOT)
    for stream in ("oven", "shed"):
        await node.add(stream, 40)
    assert await node.after() == [FIRING, "firing: and 1 more: shed"]
    await node.set(HOT | {"above": 50})
    notices = node.alarms.get("a").state.waiting_for(0)
    assert [(each.state, each.subject) for each in notices] == [("over", "oven"), ("over", "")]
