"""Salvages a data directory that an earlier release wrote, and compares the report with what a node then serves."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.fixtures.cli import run
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.recording import SETTINGS, zero_the_page_with
from tests.support.released.responses import ALL, Responses, everything, get_all, lost
from tests.support.released.workload import DELETED, SETTINGS_PATHS

EVENTS_PATH = f"/v1/stores/main/events?{ALL}"
KEPT_PATHS = ("/v1/alarms", "/v1/outputs", "/v1/retention", "/v1/mp/devices", "/v1/stores/main/subscriptions")


async def served(data_dir: Path, token: str) -> Responses:
    node = Shoald(data_dir, environ=SETTINGS)
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as session:
        try:
            await node.start()
            found = await everything(session, node.url, DELETED)
            found |= await get_all(session, node.url, SETTINGS_PATHS)
            assert await node.stop() == 0
        finally:
            await node.close()
    return found


def versions(ranges: list[dict[str, Any]]) -> set[tuple[str, int]]:
    return {(each["stream"], n) for each in ranges for n in range(each["first"], each["last"] + 1)}


@pytest.mark.slow
@pytest.mark.parametrize("commit", kept.released_commits())
def test_the_report_lists_exactly_the_placeholders_and_the_settings_are_kept(
    commit: str, tmp_path: Path
) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    kept.unpack(commit, kept.AGED, old)
    token = kept.read(commit, "aged.json")["token"]
    before = asyncio.run(served(shutil.copytree(old, tmp_path / "intact"), token))
    zero_the_page_with(old, b'{"n": 50,')
    if commit in kept.commits_from(2):
        record = next(each for each in before[EVENTS_PATH][1]["events"] if each["stream_id"] == "$retention")
        zero_the_page_with(old, json.dumps(record["data"], separators=(",", ":")).encode())

    result = run("salvage", "--data-dir", str(old), "--to", str(new), "--json")
    assert result.exit_code == 7, result.output
    report = json.loads(result.stdout)
    assert (report["identity_kept"], report["tokens"], report["new_history"]) == (True, "kept", False)
    (main,) = (store for store in report["stores"] if store["name"] == "main")
    after = asyncio.run(served(new, token))
    was, now = (each.pop(EVENTS_PATH)[1]["events"] for each in (before, after))
    gaps = {(event["stream_id"], event["version"]) for event in now if event.get("lost")}
    assert gaps == versions(main["lost"]) != set()
    assert main["events"] == sum(not (each.get("lost") or each["stream_id"].startswith("$")) for each in now)
    for original, event in zip(was, now, strict=True):
        same = ("stream_id", "version", "position") if event.get("lost") else original
        assert [event[key] for key in same] == [original[key] for key in same]
    for alarm, salvaged in zip(*(each["/v1/alarms"][1]["alarms"] for each in (before, after)), strict=True):
        if "sensors" in alarm:  # They are found in the events, so only one with lost events may be missing.
            missing = alarm.pop("sensors")["titles"].keys() - salvaged["sensors"]["titles"].keys()
            assert missing <= {stream for stream, _ in gaps}
        del alarm["warning"]  # It describes the events that the alarm has seen, and is not stored.
    settings = {path: response for path, response in before.items() if path in KEPT_PATHS}
    assert len(settings) == len(KEPT_PATHS)
    assert list(lost(settings, after)) == []
