"""Tests one SD card in the emulator, starting with its first boot.

Booting is slow, so the tests share a board. The last test leaves the card unusable.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.errors import Unauthorized, Unavailable
from shoal.firmware.blocks import CardFile
from shoal.firmware.status import REPAIR_PORT
from shoal_device.slots.u_boot import UBootSelector
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import LAYOUT
from tests.support.processes.emulated_board import EmulatedBoard, patiently
from tests.support.waiting import at_least, containing, equal_to

pytestmark = pytest.mark.boots


@pytest.fixture(scope="module")
def board(image: Path, tmp_path_factory: pytest.TempPathFactory, figure) -> Iterator[EmulatedBoard]:
    made = EmulatedBoard(
        image,
        tmp_path_factory.mktemp("board"),
        watchdog_s=20,
        time_zone="Asia/Tokyo",
        mqtt_password="correct horse",
    )
    started_s = time.monotonic()
    made.power_on()
    try:
        made.expect("formatted the data partition")
        made.expect("READY")
        with made.connect() as store:
            store.streams.append("first", ANY_VERSION, [NewEvent("booted", {})])
        figure(f"power on to first append, new card: {time.monotonic() - started_s:.0f} s")
        yield made
    finally:
        made.machine.cut_power()


def test_the_first_boot_sets_the_board_up(board: EmulatedBoard) -> None:
    name, zone, kibibytes = board.ssh("hostname; date +%Z; df -k /data | awk 'NR == 2 { print $2 }'").split()
    assert (name, zone) == ("barn", "JST")
    assert int(kibibytes) * 1024 > 5 * LAYOUT.data.size
    assert " / squashfs ro" in board.ssh("cat /proc/mounts")
    credentials = LAYOUT.blocks["credentials"]
    assert not any(CardFile(board.card).read(credentials.offset, credentials.size))


def test_nobody_gets_in_without_a_token(board: EmulatedBoard) -> None:
    with shoal.sync.connect(board.url, timeout_ms=60_000) as store, pytest.raises(Unauthorized):
        store.streams.read("first")


def test_all_services_run_and_readings_are_recorded(board: EmulatedBoard, figure) -> None:
    with board.connect() as store:
        patiently(lambda: store.streams.get_version("board-barn") > 5)
    status = board.status()
    assert status.problems == ()
    assert {name: each.last_exit for name, each in status.services.items() if each.last_exit} == {}
    memory = {
        name: int(size) * 1024 for name, size in re.findall(r"(\w+): +(\d+)", board.ssh("cat /proc/meminfo"))
    }
    figure(
        f"idle memory (total less available): {(memory['MemTotal'] - memory['MemAvailable']) / 1e6:.0f} MB"
    )


def test_the_node_may_open_as_many_files_as_it_wants(board: EmulatedBoard) -> None:
    log = board.shoal("device", "logs", "store")
    assert "shoald ready" in log
    assert "ulimit" not in log


def test_the_node_runs_native_code(board: EmulatedBoard) -> None:
    loaded = board.ssh(f"cat /proc/{board.status().services['store'].pid}/maps")
    assert "/uvloop/" in loaded
    request = Request(f"{board.url}/v1/info", headers={"Authorization": f"Bearer {board.token}"})  # noqa: S310 - http
    with urlopen(request) as response:  # noqa: S310 - http
        assert set(json.load(response)["acceleration"].values()) == {"native"}
    with board.connect() as store:
        store.streams.append("sums", ANY_VERSION, [NewEvent("added", {"t": {"$sum": t}}) for t in (0.1, 0.2)])
        assert store.aggregate("sums").state["t"] == 0.1 + 0.2


def test_an_idle_board_writes_its_readings_and_little_else(board: EmulatedBoard, figure) -> None:
    sectors = "awk '{ print $7 }' /sys/block/vda/stat"
    before, after = map(int, board.ssh(f"sync; {sectors}; sleep 30; {sectors}").split())
    hourly_mb = (after - before) * 512 * 120 / 1e6
    figure(f"written in an idle hour, from 30 s with a reading a second: {hourly_mb:.0f} MB")
    assert 0 < hourly_mb < 200


def test_a_message_to_the_boards_broker_becomes_an_event(board: EmulatedBoard) -> None:
    # Publish a retained MQTT message, so that the input connector receives it even if it connects later.
    auth = "{'username': 'shoal', 'password': 'correct horse'}"
    publish = f"single('tele/plug/SENSOR', '42', qos=1, retain=True, hostname='127.0.0.1', auth={auth})"
    board.ssh(f'python3 -c "from paho.mqtt.publish import single; {publish}"')
    with board.connect() as store:
        patiently(lambda: store.streams.get_version("mqtt-barn/tele/plug/SENSOR"), at_least(0))
        assert store.streams.read("mqtt-barn/tele/plug/SENSOR")[0].data == {"value": 42}


def test_the_example_program_runs_as_its_own_user(board: EmulatedBoard) -> None:
    board.shoal("app", "push", Path(__file__).parents[2] / "device/examples/thermostat", "--watch", 3)
    patiently(lambda: board.shoal("app", "logs").lower(), containing("i2c"))
    assert board.ssh(f"stat -c %U /proc/{board.status().services['app'].pid}") == "app\n"
    board.shoal("app", "remove")
    assert "app" not in board.shoal("device", "status")


def test_no_acknowledged_event_is_lost_when_the_power_is_cut(board: EmulatedBoard, figure) -> None:
    acknowledged: list[int] = []

    def append() -> None:
        with board.connect(timeout_ms=10_000) as store:
            for number in count():
                store.streams.append("cut", number - 1, [NewEvent("counted", {"number": number})])
                acknowledged.append(number)

    with ThreadPoolExecutor() as pool:
        appending = pool.submit(append)
        patiently(lambda: len(acknowledged) > 100 or appending.done())
        board.machine.cut_power()
        # A power cut may also corrupt data. Damage the first copy of the boot environment and of the provisioning
        # block, so that the board must boot from their second copies.
        for name in ("environment", "provisioning"):
            CardFile(board.card).write(LAYOUT.blocks[name].offset + 20, b"damage")
        started_s = time.monotonic()
        board.power_on()
        assert isinstance(appending.exception(), Unavailable)
    board.expect("cannot read its provisioning block")
    board.expect("READY")
    figure(f"power on to ready, after a power cut: {time.monotonic() - started_s:.0f} s")
    assert not any("formatted" in message or "both copies" in message for message in board.messages)
    with board.connect() as store:
        stored = [event.data["number"] for event in store.streams.read("cut", count=10_000)]
    assert len(acknowledged) > 100
    assert stored[: len(acknowledged)] == acknowledged


def test_the_watchdog_resets_a_board_whose_store_hangs(board: EmulatedBoard) -> None:
    board.ssh(f"kill -STOP {board.status().services['store'].pid}")
    board.expect("The watchdog will reset the board")
    board.expect("READY")
    assert not any("restarts by itself" in message for message in board.messages)
    assert "stopped responding" in board.status().crashes[-1].reason


def test_a_full_card_is_reported_and_can_be_read(board: EmulatedBoard) -> None:
    board.ssh("fallocate -l $(df -k /data | awk 'NR == 2 { print $4 }')K /data/filler")
    board.expect("The card is full")
    with board.connect() as store:
        assert store.streams.get_version("first") == 0
    board.ssh("rm /data/filler")
    patiently(lambda: board.status().data, equal_to("ok"))


def test_a_damaged_data_partition_is_reported_and_not_formatted(board: EmulatedBoard) -> None:
    board.machine.cut_power()
    card, damage = CardFile(board.card), b"damage" * 1000
    card.write(LAYOUT.data.offset, damage)
    UBootSelector(card, LAYOUT).confirm("B")  # simulate a damaged kernel by booting from the empty slot B
    board.power_on()
    board.expect("The other slot is damaged")
    board.expect("The data partition cannot be mounted")
    command = ["device", "status", "--url", f"http://127.0.0.1:{board.ports[REPAIR_PORT]}"]
    patiently(lambda: run(*command).stderr, containing("data partition is missing or damaged"))
    assert card.read(LAYOUT.data.offset, len(damage)) == damage
    assert UBootSelector(card, LAYOUT).preferred() == "A"
