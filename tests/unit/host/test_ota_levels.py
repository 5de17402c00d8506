"""`shoal ota` takes no board's fallback away unasked, and does not roll a cluster to a version that refuses it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.firmware.device import DeviceStatus
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import Firmware, UpdateStatus
from shoal_host.commands.firmware import ota
from shoal_host.ota.bundles import BundleFile
from shoal_host.terminal.exits import USAGE
from tests.support.fakes.cluster_views import cluster_view, member_view
from tests.support.fakes.scripted_node import ScriptedNode, json_response
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import RELEASE
from tests.unit.host.ota_fakes import pushed_to, releases_built

OF_0_10 = BundleFile(Path("2.raucb"), "0" * 64, RELEASE.compatible, Firmware("2", 9), "3.13")
NEW = OF_0_10._replace(oldest_level=9)
NO_FALLBACK = "runs on a, so the board cannot fall back"
THROUGH_0_10 = "First roll out a bundle that shoal 0.10.0 has built"


def card(level: int) -> DeviceStatus:
    system = SystemStatus(
        "a", replace(RELEASE, feature_level=level), "A", "boot", "ok", True, False, (), {}, ()
    )
    return DeviceStatus(system, "3.13", None, UpdateStatus("idle", Firmware("1", level), None, None, ()))


def test_an_image_records_the_level_to_which_it_raises_data(tmp_path, monkeypatch) -> None:
    built = releases_built(monkeypatch, tmp_path)
    run("image", "build", "--board=rpi4")
    assert [each.oldest_level for each in built] == [OLDEST_RUNNING]


@pytest.mark.parametrize(
    ("levels", "bundle", "options", "refusal"),
    [
        ([8], NEW, (), NO_FALLBACK),
        ([8], NEW, ("--yes",), ""),
        ([9], NEW, (), ""),
        ([8, 0, 0], NEW, ("--yes",), THROUGH_0_10),
        ([9, 9, 8], NEW, ("--yes",), THROUGH_0_10),
        ([9, 9, 0], NEW, (), ""),
        ([8, 8, 8], OF_0_10, (), ""),
    ],
)
def test_a_push_installs_only_what_is_safe_or_intended(levels, bundle, options, refusal, monkeypatch) -> None:
    members = [member_view(id=name, latest_level=level) for name, level in zip("abc", levels, strict=False)]
    board = pushed_to(monkeypatch, card(levels[0]), bundle, *members)
    result = run("ota", "push", __file__, "--no-reboot", *options)
    assert (result.exit_code, board.installed) == ((USAGE, []) if refusal else (0, [bundle]))
    assert refusal in result.output


@pytest.mark.parametrize(("names", "refusal"), [("a", NO_FALLBACK), ("abc", THROUGH_0_10)])
async def test_a_refused_rollout_stores_no_plan(names, refusal, monkeypatch) -> None:
    monkeypatch.setattr(ota, "open_bundle", lambda _path: NEW)
    members = [{"id": name, "match_index": 1} for name in names]
    async with ScriptedNode(json_response(to_builtins(card(8)))) as node:
        node.cluster = json_response(to_builtins(cluster_view(latest_level=8, members=members)))
        result = await asyncio.to_thread(run, "ota", "rollout", __file__, "--url", node.url)
    assert (result.exit_code, refusal in result.output) == (USAGE, True)
    assert {(each.method, each.path) for each in node.seen} == {("GET", "/v1/device")}
