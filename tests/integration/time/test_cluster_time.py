"""Nodes without internet access get the time from each other, or from an operator's `shoal cluster time --now`."""

from __future__ import annotations

import asyncio
import json
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from click.testing import CliRunner

from shoal.base.clock import Quality, SystemClock, WallReading
from shoal.model.time.shared_time import KnownTime
from shoal.node.node import Dependencies
from shoal.node.shared_clock import SharedClock
from shoal.server.shoald import Shoald
from shoal.system.node_files import TIME_FILE
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent, timestamp
from shoal_host.admin import time_corrections
from shoal_host.admin.time_corrections import read_shift, read_time_span, shown_shift
from shoal_host.commands.boards import cluster_time
from shoal_host.group import main
from tests.support.fixtures.cluster import Member, in_process_cluster
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.fixtures.nodes import opened, small
from tests.support.waiting import equal_to, eventually

NEAR_US = 5_000_000
"""The tolerance for delays on a busy machine."""


class WrongClock(SystemClock):
    """A system clock that is wrong by `off_us`, and reports the time quality `quality`."""

    def __init__(self, off_us: int, quality: Quality) -> None:
        super().__init__()
        self.off_us, self.quality = off_us, quality

    def wall(self) -> WallReading:
        return WallReading(time.time_ns() // 1000 + self.off_us, self.quality)


OFF_US = -400 * 86_400_000_000


def off_us(event: dict[str, Any]) -> int:
    """Return the absolute difference between the event's time and the current time, in microseconds."""
    at = datetime.fromisoformat(event.get("clock_time", event["timestamp"]))
    return abs(int((at - datetime.now(UTC)).total_seconds() * 1_000_000))


async def appended(node: HttpNode) -> Any:
    """Appends an event, and returns it as read back."""
    sent = await node.append("s", 1)
    return (await node.call("GET", f"/v1/streams/s/{sent.json['version']}")).json


async def test_the_time_of_a_single_node_can_be_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_time, "kernel_synchronised", lambda: False)
    dependencies = Dependencies(clock=WrongClock(OFF_US, "unknown"))
    async with Shoald(configured(tmp_path), dependencies) as shoald, aiohttp.ClientSession() as session:
        node = HttpNode(shoald.urls[0], session)

        async def doctor() -> str:
            command = ("doctor", "--url", node.url)
            return (await asyncio.to_thread(CliRunner().invoke, main, command, catch_exceptions=False)).stdout

        async def shoal(*arguments: str) -> Any:
            command = ("cluster", "time", "--url", node.url, *arguments)
            result = await asyncio.to_thread(CliRunner().invoke, main, command, catch_exceptions=False)
            assert result.exit_code == 0, result.output
            return result

        assert off_us(await appended(node)) > NEAR_US
        assert "unknown" in (await shoal()).stdout
        assert "shoal cluster time --now" in await doctor()
        result = await shoal("--now")
        assert "told" in result.stdout
        assert "UTC" in result.stderr
        assert "compare it with another" in result.stderr
        assert off_us(await appended(node)) < NEAR_US
        assert "shoal cluster time --now" not in await doctor()
        (reported,) = json.loads((await shoal("--json")).stdout)["boards"]
        assert (reported["source"], reported["ahead_ms"]) == ("told", 0)
    async with Shoald(configured(tmp_path), dependencies) as shoald, aiohttp.ClientSession() as session:
        # Only the node restarted, not the machine, so the node still knows the time that was set above.
        assert off_us(await appended(HttpNode(shoald.urls[0], session))) < NEAR_US
    monkeypatch.setattr("shoal.node.shared_clock._boot_id", lambda: "another")
    async with Shoald(configured(tmp_path), dependencies) as shoald:
        assert shoald._node.clock.time_message().source == "unknown"


async def test_a_damaged_time_file_is_ignored(tmp_path: Path, monkeypatch) -> None:
    async def started(boot: str) -> SharedClock:
        monkeypatch.setattr("shoal.node.shared_clock._boot_id", lambda: boot)
        clock = SharedClock(FakeClock(quality="unknown"), "b")
        await clock.keep_in(node.workplace)
        return clock

    known = KnownTime(FakeClock().wall().epoch_us, "a", from_operator=True, since_ms=0)
    async with opened(small(tmp_path), Dependencies()) as node:
        (await started("boot"))._save(known)
        assert (await started("boot"))._known == known
        assert (await started("other"))._known is None
        (await started(""))._save(known)
        assert (await started(""))._known is None
        for damaged in (b"", b"{}", b"\xff", b'{"boot":"boot","known":[1]}'):
            await asyncio.to_thread((tmp_path / TIME_FILE).write_bytes, damaged)
            assert (await started("boot"))._known is None


async def test_implausible_and_malformed_times_are_refused(tmp_path: Path) -> None:
    async with Shoald(configured(tmp_path)) as shoald, aiohttp.ClientSession() as session:
        node = HttpNode(shoald.urls[0], session)
        for wrong in ("1970-01-01T00:00:00Z", timestamp(4 * 10**15), "2027-01-01T00:00:00", "now", 5, None):
            reply = await node.call("POST", "/v1/cluster/time", {"time": wrong})
            assert (reply.status, reply.code, reply.json["pointer"]) == (400, "invalid-request", "/time")


@pytest.mark.slow
async def test_the_time_that_is_set_on_one_node_spreads_to_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        made.clock = lambda: WrongClock(OFF_US, "unknown")
        first = await made.grow(2)
        assert off_us(await appended(first.http)) > NEAR_US
        second = made.up["n2"]
        now = {"time": timestamp(time.time_ns() // 1000)}
        reply = await second.http.call("POST", "/v1/cluster/time", now)
        assert (reply.status, reply.json["source"]) == (200, "told")
        await eventually(lambda: first.node.node.clock.time_message().source, equal_to("peer"))
        assert off_us(await appended(first.http)) < NEAR_US
        seen = await view(first)
        assert {node["id"]: (node["source"], node["known_by"]) for node in seen["boards"]} == {
            "n1": ("peer", "n2"),
            "n2": ("told", "n2"),
        }
        assert seen["apart_ms"] < 1_000
        late_us = off_us((await first.http.call("GET", "/v1/streams/s/0")).json)
        sent = {"from_position": 1, "to_position": 1, "shift_us": late_us}  # any node accepts it
        assert (await second.http.call("POST", "/v1/corrections", sent)).status == 200
        for member in (second, first):
            await eventually(lambda member=member: member.node.node.store("main").corrections.all)
            assert off_us((await member.http.call("GET", "/v1/streams/s/0")).json) < 10 * NEAR_US


@pytest.mark.slow
async def test_a_range_with_wrong_times_is_found_and_corrected_and_the_correction_is_undone(
    tmp_path: Path,
) -> None:
    clock = FakeClock(int(time.time() * 1e6) // 86_400_000_000 * 86_400_000_000)
    async with (
        Shoald(configured(tmp_path), Dependencies(clock=clock)) as shoald,
        aiohttp.ClientSession() as session,
    ):
        node = HttpNode(shoald.urls[0], session)

        async def shoal(*arguments: str, code: int = 0, stdin: str | None = None) -> Any:
            command = ("cluster", "time", "--url", node.url, *arguments)
            result = await asyncio.to_thread(CliRunner().invoke, main, command, input=stdin)
            assert result.exit_code == code, result.output
            return result

        now_us = clock.wall().epoch_us
        await node.append("s", 1)
        clock.set_wall(now_us - OFF_US)
        await node.append("s", 2, 3)
        clock.set_wall(now_us)
        await node.append("s", 4)
        assert (
            "the events at positions 2 to 3 of store main are dated in the future" in (await shoal()).stdout
        )
        day = time.strftime(
            "%Y-%m-%d", time.localtime((now_us - OFF_US) / 1e6)
        )  # The command takes local days.
        wrong = ("--events-of", f"{day}..{day}", "--shift", "-400d")
        refused = await shoal(*wrong, code=2, stdin="n\n")
        assert "events 2 to 3 of store main" in refused.stderr
        assert "--yes" in refused.stderr
        done = json.loads((await shoal(*wrong, "--yes", "--json")).stdout)
        events = (await node.call("GET", "/v1/events")).json["events"]
        assert [event.get("clock_time", event["timestamp"]) for event in events] == [timestamp(now_us)] * 4
        shown = (await shoal()).stdout
        assert f"correction {done['id']}: events 2 to 3 of store main by -400 days" in shown
        assert "dated in the future" not in shown
        await shoal("--take-back", done["id"])
        assert (await node.call("GET", "/v1/corrections")).json["corrections"] == []
        await shoal("--from-position", "4", "--shift", "+1h30m", stdin="y\n")
        assert off_us((await node.call("GET", "/v1/streams/s/3")).json) > NEAR_US
        among = await shoal(
            "--events-of", f"{timestamp(now_us)}..{timestamp(now_us + 10**11)}", "--shift", "1d", code=2
        )
        assert "the event at 2 has another time" in among.stderr
        for mistake in (
            ("--shift", "-400d"),
            ("--from-position", "1"),
            ("--now", "--take-back", "a"),
            ("--to-position", "3", "--shift", "1d"),
            ("--from-position", "9", "--shift", "1d"),
        ):
            await shoal(*mistake, code=2)


@pytest.mark.slow
async def test_a_correction_reports_what_it_changed_and_is_not_kept_if_that_is_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Shoald(configured(tmp_path)) as shoald, aiohttp.ClientSession() as session:
        node = HttpNode(shoald.urls[0], session)

        async def shoal(*arguments: str) -> Any:
            command = ("cluster", "time", "--url", node.url, "--yes", *arguments)
            return await asyncio.to_thread(CliRunner().invoke, main, command)

        dated, undated = NewEvent("t", {}, occurred_at="2040-01-01T00:00:00Z"), NewEvent("t", {})
        await shoald._node.store("main").streams.append("s", ANY_VERSION, [dated, undated, dated])
        for useless in (("--from-position", "3", "--shift", "-1d"), ("--take-back", "unknown")):
            refused = await shoal(*useless)
            assert refused.exit_code
            assert "nothing was changed" in refused.stderr
        assert (await node.call("GET", "/v1/corrections")).json["corrections"] == []
        said = (await shoal("--from-position", "1", "--shift", "-1d")).stdout
        assert "corrected 1 of 3 events; event 2 was at" in said
        assert "2 kept the times that their senders gave them" in said
        monkeypatch.setattr(time_corrections, "COMPARED_EVENTS", 1)
        said = (await shoal("--from-position", "1", "--shift", "-1d")).stdout
        assert "corrected 0 of the 2 events at the ends of the range" in said
        assert len((await node.call("GET", "/v1/corrections")).json["corrections"]) == 2


def test_a_span_of_time_that_ends_before_it_begins_is_refused() -> None:
    with pytest.raises(ValueError, match="ends before it begins"):
        read_time_span("2028-01-26..2028-01-25")


@pytest.mark.parametrize(
    ("text", "shift_us"), [("-400d", OFF_US), ("+1h30m", 5_400_000_000), ("1w 2s", 604_802_000_000)]
)
def test_shifts_are_read_as_they_are_shown(text: str, shift_us: int) -> None:
    assert read_shift(text) == read_shift(shown_shift(shift_us)) == shift_us


@pytest.mark.parametrize("text", ["", "0d", "400", "--1d", "1y6m", "d", "1d-2h"])
def test_an_invalid_shift_is_refused_with_examples(text: str) -> None:
    with pytest.raises(ValueError, match="-400d"):
        read_shift(text)


async def view(member: Member) -> Any:
    """The member's response to `GET /v1/cluster/time`."""
    return (await member.http.call("GET", "/v1/cluster/time")).json
