"""Planning a firmware rollout, and deciding which members count as available.

Complete updates are tested in tests/firmware/test_rollout.py.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from shoal import ANY_VERSION, NO_STREAM, NewEvent
from shoal.errors import NotFound, Unavailable, WrongExpectedVersion
from shoal.firmware.device import DeviceStatus
from shoal.firmware.update import Firmware, UpdateStatus
from shoal.model.machine.feature_levels import LevelStatus
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal_host.commands.firmware import ota
from shoal_host.ota.plan import STREAM, Plan, Restart, claim, interrupt, read_plan, write_plan
from shoal_host.ota.single import usual_store_url
from shoal_host.ota.survey import problem_of
from shoal_host.terminal.exits import Failure
from tests.support.fakes.cluster_views import cluster_view, member_view
from tests.support.fixtures.board_files import board_paths, publish
from tests.support.fixtures.cli import run


async def test_an_aborted_command_cannot_continue_and_the_next_one_inherits_its_restart() -> None:
    store = MemoryStore("main", clock=FakeClock())
    plan = Plan("2", "running", "first", ("a",), Restart("a", "boot", 0))
    version = await write_plan(store, plan, NO_STREAM)
    await interrupt(store, "aborted")
    with pytest.raises(WrongExpectedVersion):
        await write_plan(store, plan, version)
    found, _ = await read_plan(store)
    with pytest.raises(Failure, match="no rollout"):
        claim(found, "2", "second", resume=True)
    assert claim(found, "3", "second", resume=False) == Plan("3", "running", "second", (), plan.restart)


@pytest.mark.parametrize("data", [None, [1], {"goal": 1}, {"goal": "2", "state": "running", "restart": {}}])
async def test_a_foreign_event_does_not_block_the_next_rollout(data) -> None:
    store = MemoryStore("main", clock=FakeClock())
    await store.streams.append(STREAM, ANY_VERSION, [NewEvent("other", data)])
    found, version = await read_plan(store)
    assert "is not a plan" in found.reason
    assert await write_plan(store, claim(found, "2", "first", resume=False), version) == 1


def test_a_member_counts_only_if_it_responds_has_caught_up_and_is_not_about_to_restart(tmp_path) -> None:
    member, own = member_view(match_index=7), cluster_view()
    system = publish(board_paths(tmp_path))
    idle, trying = (
        DeviceStatus(system, "3.11", None, UpdateStatus(phase, Firmware("1", 2), None, None, ()))
        for phase in ("idle", "trying")
    )
    assert problem_of(member, own, idle, 7) == problem_of(member, own, NotFound("no agent"), 7) == ""
    assert problem_of(member, own, idle, 8) == "has not caught up"
    assert problem_of(member, own, trying, 7) == "is trying a version"
    assert (
        problem_of(member, None, None, 7)
        == problem_of(member_view(alive=False), own, idle, 7)
        == "does not respond"
    )
    assert "disk is full" in problem_of(member, cluster_view(disk_full=True), idle, 7)
    assert "does not report" in problem_of(member, own, Unavailable("starting"), 7)


def test_the_store_is_expected_at_the_host_of_the_repair_port() -> None:
    assert usual_store_url("https://[::1]:4592") == "https://[::1]:4589"


@pytest.mark.parametrize(
    ("arguments", "advice"), [(["push", __file__], "shoal image bundle"), (["rollout"], "--back-to")]
)
def test_wrong_arguments_are_refused_before_a_board_is_contacted(arguments, advice) -> None:
    result = run("ota", *arguments)
    assert (result.exit_code, advice in result.output) == (2, True)


@pytest.mark.parametrize(("confirmed", "is_offered"), [(5, True), (6, False)])
async def test_the_status_offers_only_a_version_that_can_read_the_data(
    tmp_path, monkeypatch, confirmed, is_offered
) -> None:
    update = UpdateStatus("idle", Firmware("2", 6), None, Firmware("1", 5), ())
    system = await asyncio.to_thread(lambda: publish(board_paths(tmp_path)))

    class FakeCluster:
        async def query_members(self):
            return [SimpleNamespace(url="barn", view=None)]

        async def read(self, *_):
            return LevelStatus(confirmed, 6, [], [])

        async def device_status(self, _url):
            return DeviceStatus(system, "3.11", None, update)

    monkeypatch.setattr(ota, "device_status", FakeCluster.device_status)
    states, _ = await ota._query_members(FakeCluster())
    assert ("can go back" in ota._describe_update("barn", states["barn"].update)) == is_offered
