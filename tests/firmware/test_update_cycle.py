"""Tests firmware updates of a real image in QEMU, with RAUC and U-Boot.

Each test continues from the state that the previous test left.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

import shoal
from shoal import ANY_VERSION, NewEvent
from shoal.errors import InvalidRequest, Unavailable
from shoal.firmware.blocks import CardFile
from shoal.firmware.device import InstallBundle
from shoal.firmware.layout import MIB
from shoal.firmware.update import UpdateStatus
from shoal_host.admin.device_client import connect_device
from shoal_host.image.base_system import SITE_PACKAGES
from shoal_host.image.card_image import sha256_of
from shoal_host.image.deltas import make_delta
from shoal_host.image.keys import create_keys, development_keys
from shoal_host.image.system_files import add_file
from tests.support.fixtures.bundles import small_bundle
from tests.support.fixtures.firmware import LAYOUT, RELEASE
from tests.support.processes.emulated_board import EmulatedBoard, patiently, shoal_command

pytestmark = pytest.mark.boots

PROGRAM = """
import os, time, markupsafe._speedups
open(os.path.expanduser("~/starts"), "a").write("x")
if os.fork() == 0:
    os.setsid()
time.sleep(10**6)
"""


def with_client(board: EmulatedBoard, use):
    async def call():
        async with connect_device(board.url, board.token, None) as client:
            return await use(client)

    return asyncio.run(call())


def state(board: EmulatedBoard) -> UpdateStatus:
    return patiently(lambda: with_client(board, lambda client: client.get("/install", UpdateStatus)))


def install(board: EmulatedBoard, bundle: Path) -> None:
    """Install a firmware bundle through the board's API, bypassing the checks that `shoal ota push` makes."""
    sha256 = with_client(board, lambda client: client.upload("/bundles", bundle, lambda done, total: None))
    with_client(board, lambda client: client.change("POST", "/install", InstallBundle(sha256)))


def build(directory: Path, version: str, added_line: str) -> Path:
    """Build an update bundle in which `added_line` is added to the module that starts the store."""
    module = (
        Path(shoal.__file__)
        .with_name("__main__.py")
        .read_text()
        .replace("if __name__", f"{added_line}\nif __name__")
    )
    add_file(directory / version, f"{SITE_PACKAGES}/shoal/__main__.py", module.encode())
    options = ("--version", version, "--overlay", version, "--output", f"{version}.img")
    shoal_command("image", "build", "--board", "qemu-virt-arm64", *options, cwd=directory)
    shoal_command("image", "bundle", f"{version}.img", cwd=directory)
    return directory / f"{version}.raucb"


@pytest.fixture(scope="module")
def board(image: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmulatedBoard]:
    made = EmulatedBoard(image, tmp_path_factory.mktemp("updated"), reading_interval_s=60)
    made.power_on()
    try:
        build(made.card.parent, "3", "sys.exit('This version is broken.')")
        made.expect("READY")
        assert state(made).running.version == "1"
        yield made
    finally:
        made.machine.cut_power()


@pytest.fixture(scope="module")
def bundle(board: EmulatedBoard) -> Path:
    return build(board.card.parent, "2", "print('This is version 2.', flush=True)")


def test_wrong_bundles_are_refused_and_change_nothing(board: EmulatedBoard, tmp_path: Path) -> None:
    def untouched() -> list[bytes]:
        areas = (LAYOUT.blocks["environment"], LAYOUT.boot("B"), LAYOUT.root("B"))
        return [CardFile(board.card).read(area.offset, MIB) for area in areas]

    before = state(board), untouched()
    create_keys(tmp_path / "keys")
    foreign = small_bundle(tmp_path / "foreign.raucb", tmp_path / "keys")
    other_board = small_bundle(tmp_path / "rpi4.raucb", development_keys(), replace(RELEASE, board="rpi4"))
    truncated = small_bundle(tmp_path / "truncated.raucb", development_keys())
    truncated.write_bytes(truncated.read_bytes()[:-100])
    for bundle, why in (
        (foreign, "signature"),
        (other_board, "is for shoal-rpi4"),
        (truncated, "incomplete"),
    ):
        with pytest.raises(InvalidRequest, match=why):
            install(board, bundle)
    assert (state(board), untouched()) == before


def test_the_old_slot_boots_when_the_power_is_cut_while_the_other_is_written(
    board: EmulatedBoard, bundle: Path, figure
) -> None:
    started_s = time.monotonic()
    install(board, bundle)
    figure(
        f"sending and checking a whole bundle: {bundle.stat().st_size:,} bytes, {time.monotonic() - started_s:.0f} s"
    )
    patiently(
        lambda: any(CardFile(board.card).read(LAYOUT.root("B").offset, 512)),
        details=lambda: str(state(board)),
    )
    board.machine.cut_power()
    board.power_on()
    board.expect("version 1 for qemu-virt-arm64 in slot A")
    board.expect("READY")
    (failure,) = state(board).failures
    assert ("interrupted" in failure.reason, failure.banned) == (True, False)


def test_an_update_under_load_keeps_all_events_and_the_program(
    board: EmulatedBoard, bundle: Path, tmp_path: Path, figure
) -> None:
    (tmp_path / "main.py").write_text(PROGRAM)
    (tmp_path / "requirements.txt").write_text("MarkupSafe==3.0.4\n")
    board.shoal("app", "push", tmp_path, "--watch", 3)
    acknowledged = set()
    with ThreadPoolExecutor() as pool, board.connect(timeout_ms=5000) as store:
        pushing = pool.submit(board.shoal, "ota", "push", bundle, "--json")
        while not wait([pushing], timeout=0.2).done:
            with suppress(Unavailable):
                store.streams.append(
                    "load", ANY_VERSION, [NewEvent("counted", {"at": (at := time.monotonic_ns())})]
                )
                acknowledged.add(at)
        pushed = json.loads(pushing.result())
        stored = [event.data["at"] for event in store.streams.read("load", count=10_000)]
    figure(f"from an uploaded bundle to its confirmation, under load: {pushed['seconds']:.0f} s")
    assert len(acknowledged) > 10
    assert acknowledged <= set(stored)
    assert len(stored) == len(set(stored))
    found = state(board)
    assert (found.phase, found.running.sha256, found.previous.version) == ("idle", sha256_of(bundle), "1")
    assert "This is version 2." in board.shoal("device", "logs", "store")
    assert board.ssh("cat /data/app-data/starts") == "xx"
    board.shoal("app", "remove", "--home")
    assert board.ssh("ls /data/app-data; ps -o user | grep -c app; true") == "0\n"


def test_the_board_rolls_back_on_request(board: EmulatedBoard) -> None:
    with pytest.raises(InvalidRequest, match="restarted meanwhile"):
        with_client(board, lambda client: client.change("POST", "/rollback", boot_id="an earlier one"))
    board.shoal("ota", "rollback")
    found = state(board)
    assert (found.phase, found.running.version, found.previous.version) == ("idle", "1", "2")
    with board.connect() as store:
        assert store.streams.get_version("load") > 10


def test_a_version_whose_store_does_not_start_falls_back_with_a_reason(board: EmulatedBoard, figure) -> None:
    with board.connect() as store:
        store.streams.append("load", ANY_VERSION, [NewEvent("counted", {"at": 0})])
        stored = [event.event_id for event in store.streams.read("load", count=None)]
    bundle = board.card.with_name("3.raucb")
    assert make_delta(bundle, "1", bundle.with_suffix(".delta"))
    figure(f"delta for one changed module: {bundle.with_suffix('.delta').stat().st_size:,} bytes")
    received = "cat /sys/class/net/eth0/statistics/rx_bytes"
    before = int(board.ssh(received))
    pushed = json.loads(board.shoal("ota", "push", bundle, "--no-reboot", "--json"))
    figure(f"sending that delta and writing the slot: {pushed['seconds']:.0f} s")
    assert pushed["sent_bytes"] < 150_000
    assert int(board.ssh(received)) - before < MIB
    started_s = time.monotonic()
    board.shoal("device", "reboot")
    for message in ("version 3 for", "falls back", "version 1 for", "READY"):
        board.expect(message)
    figure(
        f"fall-back, from the restart until the old version is ready: {time.monotonic() - started_s:.0f} s"
    )
    assert "This version is broken." in state(board).failures[-1].log
    assert "The store ended 3 times" in board.shoal("ota", "status")
    with pytest.raises(InvalidRequest, match="has failed here"):
        install(board, bundle)
    with board.connect() as store:
        assert [event.event_id for event in store.streams.read("load", count=None)] == stored
