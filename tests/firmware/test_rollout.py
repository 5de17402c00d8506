"""Tests for `shoal ota` with real stores and board agents, but no emulator. The cluster tests must run in order."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec.structs import replace

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.errors import Unavailable
from shoal.firmware.status import ServiceStatus
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.security.tokens import TokenFile
from shoal_host.image.deltas import cache_delta_base
from shoal_host.image.keys import create_keys
from shoal_host.local.cluster_layout import Place, free_ports, issue_identities
from tests.support.fixtures.bundles import small_bundle
from tests.support.fixtures.firmware import RELEASE
from tests.support.processes.emulated_board import patiently
from tests.support.processes.process_board import ProcessBoard
from tests.support.processes.shoald import clean_environ
from tests.support.waiting import containing, equal_to


class Fleet:
    def __init__(self, root: Path, size: int, version: str) -> None:
        keys, ports = issue_identities(root / "tls", "abc"[:size]), free_ports(2 * size)
        places = [
            Place(
                name, f"127.0.0.1:{ports.pop()}", f"127.0.0.1:{ports.pop()}", root / name / "data/store", key
            )
            for name, key in keys.items()
        ]
        self.boards = [ProcessBoard(place, places, version) for place in places]
        self.token = TokenFile(places[0].data_dir).add("admin")
        for board in self.boards:
            board.programs = {"1": ServiceStatus(7, 1, None), "2": ServiceStatus(None, 9, "exit code 1")}
        for place in places[1:]:
            shutil.copytree(places[0].data_dir, place.data_dir, dirs_exist_ok=True)

    def run(self, *arguments) -> subprocess.CompletedProcess[str]:
        """Run the `shoal` command, giving it only the first board's URL."""
        environ = clean_environ() | {"SHOAL_URL": self.boards[0].url, "SHOAL_TOKEN": self.token}
        command = (Path(sys.executable).with_name("shoal"), *map(str, arguments))
        return subprocess.run(command, env=environ, capture_output=True, text=True, check=False, timeout=300)

    def ota(self, *arguments, code: int = 0) -> str:
        done = self.run("ota", *arguments)
        assert done.returncode == code, done.stderr
        return done.stdout if "--json" in arguments else done.stderr + done.stdout

    def boots(self) -> list[tuple[str, str]]:
        """The boards and versions that have booted since the last call, in order."""
        found = sorted((at, board.name, version) for board in self.boards for at, version in board.boots)
        for board in self.boards:
            board.boots.clear()
        return [each[1:] for each in found]

    def connect(self):
        return shoal.sync.connect(*(each.url for each in self.boards), token=self.token, timeout_ms=60_000)


@contextmanager
def running(size: int, version: str) -> Iterator[Fleet]:
    with TemporaryDirectory() as root, ExitStack() as stack:  # pytest's own paths are too long for a socket
        fleet = Fleet(Path(root), size, version)
        for board in fleet.boards:
            board.power_on(fleet.token)
            stack.callback(board.power_off)
        yield fleet


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with running(3, "1") as made:
        patiently(lambda: made.run("ota", "status").stdout.count("runs version 1"), equal_to(3))
        made.boots()
        yield made


@pytest.fixture(scope="module")
def bundles(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Path]]:
    directory, keys = tmp_path_factory.mktemp("bundles"), tmp_path_factory.mktemp("keys")
    create_keys(keys)
    releases = {
        version: replace(RELEASE, version=version, feature_level=LATEST_LEVEL)
        for version in ("1", "2", "broken")
    }
    releases["other"] = replace(RELEASE, board="rpi4")
    made = {name: small_bundle(directory / f"{name}.raucb", keys, each) for name, each in releases.items()}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(directory))
        cache_delta_base(directory / "1.img")
        yield made


def test_a_board_is_repaired_through_its_repair_port_and_then_updated_alone(bundles) -> None:
    with running(1, "storeless") as single:
        (board,) = single.boards
        repair = ("--url", f"http://127.0.0.1:{board.repair_port}")
        patiently(lambda: single.run("ota", "status", *repair).stdout, containing("a runs version storeless"))
        assert "--store-url" in single.ota("push", bundles["1"], *repair, code=2)
        pushed = json.loads(single.ota("push", bundles["1"], *repair, "--store-url", board.url, "--json"))
        assert (pushed["update"]["phase"], pushed["sent_bytes"]) == ("idle", bundles["1"].stat().st_size)
        assert " 0 bytes were sent" in single.ota("push", bundles["1"])
        assert "is for shoal-rpi4" in single.ota("push", bundles["other"], code=2)
        assert len(list(board.paths.bundles.iterdir())) == 1
        # This fake board has no real partitions, so the delta update fails and the full bundle is sent.
        output = single.ota("push", bundles["2"], "--no-reboot")
        assert (
            output.index("sending a delta")
            < output.index("the delta failed")
            < output.index("tries version 2")
        )
        assert " 0 bytes were sent" in single.ota("push", bundles["2"], "--ignore-app")
        assert "a runs version 1, and can go back to 2." in single.ota("rollback")
        assert "a runs version 1" in single.ota("confirm")
        assert [version for _, version in single.boots()] == ["storeless", "1", "2", "1"]


def test_a_rollout_stops_at_the_first_fall_back_and_does_not_try_that_bundle_again(
    fleet: Fleet, bundles
) -> None:
    output = fleet.ota("rollout", bundles["broken"], code=1)
    assert "fell back to version 1 from version broken: The store ended." in output
    assert "Oops\\x1b[2J" in output
    status = fleet.ota("status", "--logs")
    assert all(each in status for each in ("Rollout failed", "was banned: The store ended.", "Oops\\x1b[2J"))
    assert "has failed on" in fleet.ota("rollout", bundles["broken"], code=2)
    assert [version for _, version in fleet.boots()] == ["broken", "1"]


def test_a_rolling_update_under_load_loses_no_acknowledged_event(fleet: Fleet, bundles, figure) -> None:
    acknowledged, numbers = {}, count()
    with ThreadPoolExecutor() as pool, fleet.connect() as store:
        rollout = pool.submit(fleet.ota, "rollout", bundles["2"], "--watch", 0, "--ignore-app")
        started_s = time.monotonic()
        while not rollout.done():
            with suppress(Unavailable):
                store.streams.append(
                    "load", ANY_VERSION, [NewEvent("counted", {"n": (number := next(numbers))})]
                )
                acknowledged[number] = time.monotonic()
        times = [started_s, *acknowledged.values(), time.monotonic()]
        assert "taking over as the leader" in rollout.result()
        starts = range(0, store.streams.get_version("load") + 1, 500)
        stored = [event.data["n"] for start in starts for event in store.streams.read("load", start, 500)]
    assert len(acknowledged) > 100
    assert set(acknowledged) <= set(stored)
    assert len(stored) == len(set(stored))
    assert sorted(fleet.boots()) == [("a", "2"), ("b", "2"), ("c", "2")]
    figure(
        f"rolling update of three processes: {len(acknowledged):,} events acknowledged, none lost, longest time "
        f"without an acknowledged append {max(later - at for at, later in pairwise(times)):.2f} s"
    )


def test_a_rollback_is_paused_and_resumed_and_no_second_board_restarts_meanwhile(
    fleet: Fleet, bundles
) -> None:
    back = ("--back-to", "1", "--watch", 0)
    with ThreadPoolExecutor() as pool, ExitStack() as held:
        for board in fleet.boards:
            board.may_boot.clear()
            held.callback(board.may_boot.set)
        first = pool.submit(fleet.ota, "rollout", *back, code=3)
        patiently(lambda: any(board.is_down.is_set() for board in fleet.boards))
        other = ("--url", next(board.url for board in fleet.boards if not board.is_down.is_set()))
        manual_rollback = pool.submit(fleet.ota, "rollback", *other, code=5)
        assert "a rollout is running" in fleet.ota("rollout", *back, *other, code=3)
        fleet.ota("pause", *other)
        assert "was paused" in first.result()
        assert "not for what you named" in fleet.ota("resume", bundles["2"], *other, code=3)
        second = pool.submit(fleet.ota, "resume", *back, *other)
        assert "might lose its quorum" in manual_rollback.result(60)
        assert sum(board.is_down.is_set() for board in fleet.boards) == 1
        held.close()
        assert "Rollout finished" in second.result()
    assert "nothing to do" in fleet.ota("rollout", *back)
    assert sorted(fleet.boots()) == [("a", "1"), ("b", "1"), ("c", "1")]
