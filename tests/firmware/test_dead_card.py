"""A card records to a USB disk and dies. One flash and one restore bring everything back."""

from __future__ import annotations

import json
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from paho.mqtt.publish import single

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.firmware.provisioning import MQTT_PORT, MQTT_USER
from shoal.storage.backups.directory import UNFINISHED
from shoal_host.image.programs import run
from shoal_host.local.cluster_layout import free_ports
from shoal_host.qemu.machine import virt_arguments
from tests.support.processes.emulated_board import EmulatedBoard, patiently
from tests.support.processes.usb_ports import UsbPorts
from tests.support.waiting import containing

PASSWORD, KEY = "hen-house", "5e" * 32
# An emulated board cannot reach this machine, so its webhook listens on the board.
WEBHOOK = """python3 -c '
import socket
socket.setdefaulttimeout(200)
print(socket.create_server(("127.0.0.1", 8123)).accept()[0].recv(4096))'"""


def flashed(image: Path, directory: Path, key: str) -> EmulatedBoard:
    directory.mkdir()
    board = EmulatedBoard(
        image, directory, key, reading_interval_s=30, mqtt_password=PASSWORD, shoald={"backup_every": "2s"}
    )
    (board.ports[MQTT_PORT],) = free_ports(1)
    return board


def check_that_life_continues(board: EmulatedBoard, sensor_token: str) -> None:
    with shoal.sync.connect(board.url, token=sensor_token, timeout_ms=60_000) as store:
        store.streams.append("freezer", ANY_VERSION, [NewEvent("measured", {"t": 9})])
    assert "POST /secret-topic" in board.ssh(WEBHOOK)
    patiently(lambda: [each["status"]["state"] for each in get(board, "inputs")["inputs"]] == ["running"] * 2)
    login = {"username": MQTT_USER, "password": PASSWORD}
    single("attic", "21", qos=1, hostname="127.0.0.1", port=board.ports[MQTT_PORT], auth=login)
    with board.connect() as store:
        patiently(lambda: all(store.streams.exists(f"{name}/attic") for name in ("home", "mqtt-barn")))
    assert board.ssh("cat /data/keys/backup-key").strip() == KEY


def get(board: EmulatedBoard, path: str) -> Any:
    request = Request(f"{board.url}/v1/{path}", headers={"Authorization": f"Bearer {board.token}"})  # noqa: S310 - http
    with urlopen(request) as response:  # noqa: S310 - http
        return json.load(response)


def record(board: EmulatedBoard) -> None:
    """Append readings, and wait for a backup that began after them."""
    with board.connect() as store:
        store.streams.append("freezer", ANY_VERSION, [NewEvent("measured", {"t": -n}) for n in range(20)])
    seen = set()
    patiently(lambda: seen.add(get(board, "health").get("last_backup_at")) or len(seen) > 2)


def events_and_chart(board: EmulatedBoard) -> object:
    with board.connect() as store:
        events = [(each.event_id, each.data) for each in store.streams.read("freezer")]
        assert len(events) == 40
        return events, store.series("freezer", "t", every="1d").points


def test_a_new_card_gets_all_that_a_dead_one_recorded(image: Path, tmp_path: Path, figure) -> None:
    started_s, usb = time.monotonic(), UsbPorts()
    old, new = flashed(image, tmp_path / "old", KEY), flashed(image, tmp_path / "new", "00" * 32)
    stick, clone = tmp_path / "stick.img", tmp_path / "clone.img"
    run("mkfs.vfat", "-C", stick, 65536)
    old.power_on(virt_arguments(old.card, 1, old.ports) + usb.arguments)
    with old.machine, ExitStack() as later:
        old.expect("READY")
        patiently(lambda: old.ssh("ls /run/shoal").split(), containing("agent"))
        usb.plug(stick)
        (disk,) = patiently(
            lambda: [each for each in get(old, "device/disk")["disks"] if each["file_system"]]
        )
        assert "is in use" in old.shoal("device", "disk", "--approve", disk["id"])
        thawing = ("--stream", "freezer", "--field", "t", "--above", 5)
        old.shoal(
            "alarm", "set", "thawing", "value", *thawing, "--notify", "http://127.0.0.1:8123/secret-topic"
        )
        old.shoal("input", "set", "home", f"mqtt://{MQTT_USER}:{PASSWORD}@127.0.0.1", "--topic", "attic")
        sensor_token = old.shoal("tokens", "create", "--role", "append").strip()
        record(old)

        assert "timeout" not in old.shoal("status").lower()

        usb.pull(stick)
        patiently(lambda: str(get(old, "health")), containing("USB disk is missing"))
        shutil.copy(stick, clone)
        run("mdel", "-i", clone, "::shoal-key")
        untouched = clone.read_bytes()
        usb.plug(clone, serial=stick.stem)
        patiently(lambda: get(old, "device/disk")["problem"], containing("lacks this board's key"))
        usb.plug(stick)
        record(old)
        assert "Dirty bit" in old.ssh("cat /run/shoal/log/agent"), "the pulled disk was not repaired"
        recorded = events_and_chart(old)
        old.machine.cut_power()
        old.card.unlink()
        new.power_on()  # Not earlier, because a boot would take the processor from the other board.
        later.enter_context(new.machine)
        assert clone.read_bytes() == untouched

        # The cut may have torn the draft of the next backup. A restore does not read that, but mcopy would.
        (tmp_path / "backups").mkdir()
        for name in run("mdir", "-b", "-i", stick, "::shoal/backups").split():
            if UNFINISHED not in name:
                run("mcopy", "-s", "-i", stick, name.rstrip("/"), tmp_path / "backups")
        new.expect("READY")
        (tmp_path / "key").write_text(KEY)
        new.shoal("restore", tmp_path / "backups", "--key-file", tmp_path / "key", input="y\n")
        assert events_and_chart(new) == recorded
        check_that_life_continues(new, sensor_token)
    figure(f"a card is backed up, dies and is replaced: {time.monotonic() - started_s:.0f} s")
