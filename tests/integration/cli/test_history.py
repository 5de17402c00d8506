"""History goes in with `shoal append --file` and comes out with `shoal series`, also around roll-ups and limits."""

from __future__ import annotations

import asyncio
import csv
import json
from datetime import UTC, datetime, timedelta

import pytest

from shoal import connect
from shoal.store.series import rolling_up
from shoal_host.commands.events import series
from tests.integration.cli.test_cluster import shoal
from tests.support.fixtures.http_node import running_node

START = datetime(2026, 3, 27, tzinfo=UTC)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    async with running_node(tmp_path / "data") as running:
        monkeypatch.setenv("SHOAL_URL", running.url)
        yield running


@pytest.fixture
def imported(node, tmp_path):
    async def run(quarters, *options, code=0):
        rows = "".join(f"{START + timedelta(minutes=15 * each):%FT%TZ},{each}\n" for each in quarters)
        await asyncio.to_thread((file := tmp_path / "rows.csv").write_text, f"time,kwh\n{rows}")
        columns = ("--time-column", "time", "--number-column", "kwh")
        return (
            await shoal("append", "grid", "used", "--file", str(file), *columns, *options, code=code)
        ).stderr

    return run


async def roll_up():
    await shoal("retention", "set", "grid", "--max-age", "100y", "--roll-up", "1h")
    await shoal("scavenge", "grid", "--keep-versions", "1", "--no-snapshot", "--yes")


@pytest.mark.slow
async def test_only_unknown_rows_of_a_rolled_up_time_get_a_warning(imported):
    await imported(range(100))
    await roll_up()
    for harmless in (range(120), range(-50, -10), range(200, 220)):
        assert "has roll-ups" not in await imported(harmless)
    assert "has roll-ups of the time of line 2" in await imported([8.5, *range(300, 900)], "--yes")
    assert "nothing was appended" in await imported(range(50), "--no-deduplicate", code=1)


@pytest.mark.slow
async def test_both_commands_warn_when_a_limit_would_remove_newer_readings_first(imported):
    limit = ("retention", "set", "grid", "--max-count", "1000")
    await imported(range(100, 200))
    assert (await shoal(*limit)).stderr == ""
    assert await imported(range(100, 210)) == ""
    assert "newer readings before older ones" in await imported(range(50))
    assert "older readings were stored after newer ones" in (await shoal(*limit)).stderr
    assert "pass --yes" in (await shoal(*limit[:4], "999", code=1)).stderr
    assert "older readings" not in (await shoal(*limit[:3], "--max-age", "100y")).stderr


@pytest.mark.slow
@pytest.mark.parametrize("every", ["1m", "1h", "1d"])
async def test_a_series_in_parts_is_that_of_one_request(node, imported, monkeypatch, every):
    await imported(range(200))
    await roll_up()
    await imported(range(200, 400))
    monkeypatch.setattr(series, "PART_INTERVALS", {"1m": 700, "1h": 9, "1d": 1}[every])
    done = await shoal(
        "series",
        "grid",
        "kwh",
        "--every",
        every,
        "--zone",
        "Europe/Berlin",
        "--increase",
        "--time-mean",
        "--csv",
    )
    query = f"stream=grid&field=kwh&every={every}&zone=Europe/Berlin&increase=true&time_mean=true&format=csv"
    rows = [*csv.reader(done.stdout.splitlines())]
    assert rows == [*csv.reader((await node.call("GET", f"/v1/series?{query}")).body.decode().splitlines())]
    assert [row[-1] for row in rows[:2]] == ["local_time", f"2026-03-27 0{int(every != '1d')}:00:00"]


@pytest.mark.slow
async def test_a_series_has_any_number_of_intervals_and_names_what_is_wrong(imported):
    await imported([-400_000, 0, 1, 96])
    points = json.loads((await shoal("series", "grid", "kwh", "--every", "1m", "--json")).stdout)["points"]
    assert [each["last"] for each in points] == [-400_000, 0, 1, 96]
    day = await shoal(
        "series", "grid", "kwh", "--every", "1d", "--since", "2026-03-27", "--until", "2026-03-27"
    )
    assert day.stdout.splitlines()[1:] == ["2026-03-27 00:00:00+00:00\t0\t1\t0.5\t1\t2"]
    assert "there are numbers in kwh" in (await shoal("series", "grid", "kWh", "--every", "1d")).stderr
    assert "grit" in (await shoal("series", "grit", "kwh", code=4)).stderr


async def test_a_scavenge_outlasts_a_roll_up_that_takes_longer_than_a_call_may(node, imported, monkeypatch):
    await imported(range(20))
    await shoal("retention", "set", "grid", "--max-age", "100y", "--roll-up", "1h")
    prepare = rolling_up.prepare

    async def slowly(*arguments):
        await asyncio.sleep(0.6)
        return await prepare(*arguments)

    monkeypatch.setattr(rolling_up, "prepare", slowly)
    async with connect(node.url, timeout_ms=400) as store:
        done = await store.streams.scavenge_matching("*", keep_versions=1, require_snapshot=False)
    assert [each.events for each in done.streams] == [19]


@pytest.mark.slow
async def test_shifts_and_their_resets_are_printed_in_each_form(node, monkeypatch):
    readings = [*range(100, 146), *range(30)]
    times = (f"{START + timedelta(hours=hour, minutes=30):%FT%TZ}" for hour in range(len(readings)))
    events = (
        {"event_type": "t", "data": {"n": n}, "occurred_at": at}
        for n, at in zip(readings, times, strict=True)
    )
    await node.append("press", *events)
    monkeypatch.setattr(series, "PART_INTERVALS", 1)
    command = (
        "series",
        "press",
        "n",
        "--every",
        "8h",
        "--offset",
        "-2h",
        "--zone",
        "Europe/Berlin",
        "--increase",
    )
    done = await shoal(*command)
    rows = [line.split("\t") for line in done.stdout.splitlines()]
    assert [(row[0], *row[5:]) for row in (rows[0], *rows[6:9])] == [
        ("time", "count", "increase", "reset"),
        ("2026-03-28 14:00:00+01:00", "8", "8", ""),
        ("2026-03-28 22:00:00+01:00", "7", "6", "assumed"),
        ("2026-03-29 06:00:00+02:00", "8", "8", ""),
    ]
    assert "the counter fell in 1 of the intervals" in done.stderr
    points = json.loads((await shoal(*command, "--json")).stdout)["points"]
    assert [each["time"] for each in points if each["reset"]] == ["2026-03-28T22:00:00+01:00"]
    query = "stream=press&field=n&every=8h&offset=6h&zone=Europe/Berlin&increase=true&format=csv"
    served = (await node.call("GET", f"/v1/series?{query}")).body.decode()
    assert (await shoal(*command, "--csv")).stdout.splitlines() == served.splitlines()
    quiet = await shoal(*command, "--until", "2026-03-27")
    assert ("reset" in quiet.stdout, quiet.stderr) == (False, "")
    assert "--offset needs --every" in (await shoal(*command[:3], "--offset", "6h", code=2)).stderr
