"""How a board validates an update bundle, and then confirms or rejects the new version. Time is simulated."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal.errors import (
    DiskFull,
    InvalidRequest,
    NoQuorum,
    StorageError,
    StreamTombstoned,
    TooBusy,
    Unreachable,
)
from shoal.firmware.device import InstallBundle
from shoal.firmware.status import ServiceStatus, SystemStatus
from shoal.firmware.update import TRIAL_S
from shoal_device.init.health import failed_trial
from shoal_device.logs import append_log
from shoal_device.slots.u_boot import UBootSelector
from shoal_device.updates.app_check import FIRST_RUN_S, LATER_RUN_S
from shoal_device.updates.engine import SignedBundle
from shoal_device.updates.gate import Gate
from shoal_device.updates.updater import GIVE_UP_S, STEADY_S, Updater, open_steps
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fixtures.firmware import LAYOUT, RELEASE, MemoryCard, board_paths

BUNDLES = {
    "new": SignedBundle(RELEASE.compatible, "2", 3),
    "old": SignedBundle(RELEASE.compatible, "0", 1),
    "other": SignedBundle("shoal-rpi4", "2", 2),
}
RUNNING = ServiceStatus(7, 1, None)


class Member:
    """A fake board `a` in a cluster of three. Tests set its attributes to control its store's responses."""

    def __init__(self, root: Path) -> None:
        self.paths, self.card, self.logged = board_paths(root), MemoryCard(), []
        self.alive, self.level, self.append_error = "abc", 2, None
        self.system = SystemStatus(
            "a", RELEASE, "A", "", "ok", True, False, (), {"store": RUNNING}, (), ("192.0.2.1",)
        )

    async def send_request(self, request):
        if request.method == "POST" and self.append_error:
            raise self.append_error
        if not self.alive:
            raise Unreachable("the store is down")
        members = [{"id": name, "alive": name in self.alive} for name in "abc"]
        view = {"node_id": "a", "role": "follower", "leader": "b", "quorum": {"margin": len(self.alive) - 2}}
        return view | {"members": members, "confirmed": self.level, "stores": ["main"]}

    async def boot(self, slot: str) -> None:
        self.paths.reboot_request.unlink(missing_ok=True)
        self.system = replace(self.system, slot=slot, boot_id=self.system.boot_id + "+")
        selector = UBootSelector(self.card, LAYOUT)
        steps = await asyncio.to_thread(open_steps, self.paths, self.system, selector, self.logged.append)
        self.updater = Updater(
            self.paths, steps, FakeEngine(self.card, LAYOUT, BUNDLES), Gate(self.send_request)
        )

    async def install(self, name: str) -> None:
        await self.updater.install(self.system, Path(name), InstallBundle(name))

    async def try_new(self) -> None:
        await self.install("new")
        await self.at(0)
        assert self.paths.reboot_request.exists()
        await self.boot("B")

    async def at(self, *uptimes_s: float, **changes) -> str:
        for uptime_s in uptimes_s:
            await self.updater.advance(replace(self.system, **changes), uptime_s)
        return self.updater.status().phase


@pytest.fixture
async def board(tmp_path: Path) -> Member:
    member = Member(tmp_path)
    await member.boot("A")
    return member


@pytest.mark.parametrize(
    ("name", "why"), [("foreign", "signature"), ("other", "for shoal-rpi4"), ("old", "level 2")]
)
async def test_a_refused_bundle_changes_nothing(board: Member, name: str, why: str) -> None:
    with pytest.raises(InvalidRequest, match=why):
        await board.install(name)
    assert (await board.at(0), board.card.sectors, board.paths.update_record.exists()) == ("idle", {}, False)


async def test_an_older_release_is_accepted_until_the_level_is_confirmed(board: Member) -> None:
    board.level = 1
    await board.install("old")
    for call in (
        board.install("new"),
        board.updater.reboot(board.system),
        board.updater.rollback(board.system),
    ):
        with pytest.raises(TooBusy, match="installing"):
            await call


async def test_a_version_is_confirmed_when_its_store_has_kept_working(board: Member) -> None:
    await board.try_new()
    assert await board.at(0, STEADY_S - 1) == "trying"
    restarted = {"store": ServiceStatus(8, 2, "exit code 1")}
    assert await board.at(STEADY_S, services=restarted) == "trying"
    assert await board.at(2 * STEADY_S, services=restarted) == "idle"
    assert UBootSelector(board.card, LAYOUT).preferred() == "B"


@pytest.mark.parametrize(
    ("alive", "error", "changes", "why", "banned"),
    [
        ("ab", None, {}, "no contact with c", False),
        ("abc", NoQuorum("no quorum"), {}, "cannot append", False),
        ("abc", DiskFull("full"), {}, "cannot append", False),
        ("abc", None, {"addresses": ("169.254.1.1",)}, "no network", False),
        ("abc", StorageError("broken"), {}, "broken", True),
        ("a", None, {"store_ready": False}, "not ready", True),
    ],
)
async def test_only_its_own_faults_ban_a_version(board: Member, alive, error, changes, why, banned) -> None:
    await board.try_new()
    board.alive, board.append_error = alive, error
    assert await board.at(0, GIVE_UP_S - 1, **changes) == "trying"
    assert why in board.updater.status().waiting_for
    assert not board.paths.reboot_request.exists()
    await board.at(GIVE_UP_S, **changes)
    assert board.paths.reboot_request.exists()
    await board.boot("A")
    (failure,) = board.updater.status().failures
    assert (why in failure.reason, failure.banned) == (True, banned)


async def test_peers_that_were_already_down_are_not_waited_for(board: Member) -> None:
    board.alive, board.append_error = "a", NoQuorum("no quorum")
    await board.try_new()
    assert await board.at(0, STEADY_S) == "idle"


async def test_rollback_to_a_version_that_cannot_read_the_data_is_refused(board: Member) -> None:
    await board.try_new()
    board.level, board.alive = 3, "ab"
    assert await board.at(GIVE_UP_S) == "idle"
    with pytest.raises(InvalidRequest, match="level 3"):
        await board.updater.rollback(board.system)
    assert not board.paths.reboot_request.exists()


@pytest.mark.parametrize(("previous_level", "falls_back"), [(9, True), (8, False)])
async def test_the_raise_to_level_9_ends_a_trial_only_if_the_previous_version_cannot_read_it(
    board: Member, previous_level: int, falls_back: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(BUNDLES, "new", SignedBundle(RELEASE.compatible, "2", 10))
    board.system = replace(board.system, release=replace(RELEASE, feature_level=previous_level))
    board.level = 8
    await board.boot("A")
    await board.try_new()
    board.level, board.append_error = 9, StorageError("the new version is broken")
    assert await board.at(0) == ("trying" if falls_back else "idle")
    await board.at(GIVE_UP_S)
    assert board.paths.reboot_request.exists() == falls_back


async def test_the_level_is_checked_again_at_the_restart(board: Member) -> None:
    board.level = 1
    await board.updater.install(board.system, Path("old"), InstallBundle("old", reboot=False))
    assert await board.at(0) == "installed"
    board.level = 2
    with pytest.raises(InvalidRequest, match="level 2"):
        await board.updater.reboot(board.system)
    assert (await board.at(1), board.paths.reboot_request.exists()) == ("idle", False)


async def test_a_trial_is_rolled_back_without_a_store_and_without_a_writable_card(board: Member) -> None:
    await board.try_new()
    board.alive = ""
    board.paths.update_record.unlink()
    board.paths.update_record.mkdir()
    with pytest.raises(IsADirectoryError):
        await board.updater.rollback(board.system)
    assert board.paths.reboot_request.exists()


async def test_a_tombstone_on_the_stream_of_the_gate_stops_no_update(board: Member) -> None:
    await board.try_new()
    board.append_error = StreamTombstoned("firmware-a")
    assert await board.at(0, STEADY_S) == "idle"


async def test_a_damaged_record_is_reported_and_stops_no_update(board: Member) -> None:
    board.paths.update_record.write_text("{")
    await board.boot("A")
    await board.try_new()
    assert "damaged" in board.logged[0]


FAILING, RESTARTED = ServiceStatus(None, 9, "exit code 1"), ServiceStatus(8, 9, "exit code 1")
FINISHED = ServiceStatus(None, 9, "exit code 0")


def run_app(board: Member, app: ServiceStatus) -> None:
    board.system = replace(board.system, services={"store": RUNNING, "app": app})


@pytest.mark.parametrize(
    ("before", "after"), [(RUNNING, FAILING), (RUNNING, FINISHED), (FINISHED, FAILING), (RESTARTED, FAILING)]
)
async def test_a_version_that_stops_the_program_is_not_kept(board: Member, before, after) -> None:
    run_app(board, before)
    await board.at(0, LATER_RUN_S)
    await board.install("new")
    await board.at(LATER_RUN_S)
    await board.boot("B")
    run_app(board, after)
    await asyncio.to_thread(append_log, board.paths, "app", b"ImportError")
    assert await board.at(0, 100, 200, GIVE_UP_S) == "trying"
    assert board.paths.reboot_request.exists()
    await board.boot("A")
    (failure,) = board.updater.status().failures
    assert ("--ignore-app" in failure.reason, failure.log, failure.banned) == (True, "ImportError", False)


async def test_a_program_has_to_keep_running_and_longer_once_it_has_failed(board: Member) -> None:
    run_app(board, RUNNING)
    await board.try_new()
    assert await board.at(0, STEADY_S, FIRST_RUN_S) == "trying"
    run_app(board, RESTARTED)
    assert await board.at(30, 30 + FIRST_RUN_S, 29 + LATER_RUN_S, 30 + LATER_RUN_S) == "trying"
    assert await board.at(30 + LATER_RUN_S + STEADY_S) == "idle"


@pytest.mark.parametrize(
    ("before", "after"), [(FAILING, FAILING), (RESTARTED, FAILING), (FINISHED, FINISHED)]
)
async def test_a_program_that_does_no_worse_than_before_stops_no_update(board: Member, before, after) -> None:
    run_app(board, before)
    await board.try_new()
    run_app(board, after)
    assert await board.at(0, STEADY_S) == "idle"


async def test_the_program_counts_if_the_previous_version_recorded_nothing_about_it(board: Member) -> None:
    await board.try_new()
    record = json.loads(board.paths.update_record.read_bytes())
    del record["pending"]["app"]
    board.paths.update_record.write_text(json.dumps(record))
    await board.boot("B")
    run_app(board, FAILING)
    assert await board.at(0, 100, 200) == "trying"
    assert board.updater.status().app_required
    run_app(board, RUNNING)
    assert await board.at(300, 300 + FIRST_RUN_S, 300 + FIRST_RUN_S + STEADY_S) == "idle"


async def test_an_installed_program_that_init_does_not_start_counts_until_it_is_removed(
    board: Member,
) -> None:
    run_app(board, RUNNING)
    await board.try_new()
    board.paths.current_app.mkdir()
    assert await board.at(0, 100, 200, services={"store": RUNNING}) == "trying"
    board.paths.current_app.rmdir()
    assert await board.at(300, 300 + STEADY_S, services={"store": RUNNING}) == "idle"


async def test_ignoring_the_program_skips_no_other_check(board: Member) -> None:
    run_app(board, RUNNING)
    with pytest.raises(InvalidRequest, match="not trying"):
        board.updater.ignore_app()
    await board.try_new()
    run_app(board, FAILING)
    board.updater.ignore_app()
    assert not board.updater.status().app_required
    assert await board.at(0, STEADY_S, store_ready=False) == "trying"
    assert await board.at(100, 100 + STEADY_S) == "idle"


def test_init_ends_a_trial_that_the_agent_cannot_conclude() -> None:
    services = {"store": RUNNING, "agent": ServiceStatus(None, 2, "exit code 1")}
    assert failed_trial(services, TRIAL_S) is None
    assert "10 minutes" in failed_trial(services, TRIAL_S + 1).reason
    assert failed_trial(services | {"agent": ServiceStatus(None, 3, "exit code 1")}, 9).service == "agent"
