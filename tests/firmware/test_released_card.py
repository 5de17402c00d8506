"""Tests that a card of the previous release can be updated over the air to this release, and rolled back."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal import ANY_VERSION, NewEvent
from shoal.firmware.blocks import CardFile, encode_record, read_record
from shoal.firmware.provisioning import Provisioning
from shoal_host.qemu.cards import CARD_BYTES
from tests.support.fixtures.firmware import LAYOUT
from tests.support.processes.emulated_board import EmulatedBoard, patiently, shoal_command
from tests.support.released.build import NoHistory, build, environ_of
from tests.support.released.data import PREVIOUS

# The settings use the legacy time zone name Asia/Calcutta. Debian 13 ships such names in a separate package.
SETTINGS = """
cluster = "barn"
time_zone = "Asia/Calcutta"
ssh_keys = ["ssh-key.pub"]
reading_interval_s = 60

[[board]]
node_id = "barn"
hosts = ["127.0.0.1"]
shoald.advertise = "127.0.0.1:{port}"
shoald.discovery.methods = ["static"]
"""


@pytest.fixture
def board(commit: str, tmp_path: Path) -> EmulatedBoard:
    """A one-board cluster with HTTPS, whose SD card was built and flashed by the release `commit`."""
    try:
        release = build(commit)
    except NoHistory as error:
        pytest.skip(str(error))
    # The release was unpacked with zipfile, which drops the execute bit.
    for script in ("sbin/init", "usr/lib/shoal/network"):
        (release / "shoal_host/image/files/overlay" / script).chmod(0o755)
    old = {"env": environ_of(release), "cwd": tmp_path}
    shoal_command(
        "image", "build", "--board", "qemu-virt-arm64", "--version", "0", "--output", "0.img", **old
    )
    made = EmulatedBoard(tmp_path / "0.img", tmp_path)
    (tmp_path / "barn.toml").write_text(SETTINGS.format(port=made.ports[4589]))
    flashed = shoal_command("flash", "0.img", made.card, "--provision", "barn.toml", "--yes", "--json", **old)
    os.truncate(made.card, CARD_BYTES)
    # With an MQTT password, the firmware starts a broker.
    card, block = CardFile(made.card), LAYOUT.blocks["provisioning"]
    settings = replace(read_record(card, block, Provisioning), mqtt_password="correct horse")
    card.write(block.offset, encode_record(settings, block))
    variables = json.loads(flashed)["environment"]
    made.ca_file = variables["SHOAL_CA_FILE"]
    made.url = made.url.replace("http:", "https:")
    made.token = Path(variables["SHOAL_TOKEN_FILE"]).read_text().strip()
    return made


@pytest.mark.boots
@pytest.mark.timeout(1800)  # three boots and a full firmware update take 15 minutes on a busy machine
@pytest.mark.parametrize("commit", [PREVIOUS])
def test_a_released_card_is_updated_and_goes_back_with_its_events_and_keys(
    board: EmulatedBoard, commit: str, image: Path, tmp_path: Path, figure
) -> None:
    def bootloader() -> bytes:
        partition = LAYOUT.partitions["bootloader"]
        return CardFile(board.card).read(partition.offset, partition.size)

    def visit() -> tuple[str, list[str], str]:
        """Append an event that names the versions of the board's firmware and Python.

        Returns three values: those versions, the versions in all events so far, and a text with the board's time zone
        and key hashes.
        """
        python, unchanged = board.ssh("python3 -V; date +%z; sha256sum /data/keys/*").split("\n", 1)
        runs = f"{board.status().release.version}, {python.rpartition('.')[0]}"
        with board.connect() as store:
            store.streams.append("visits", ANY_VERSION, [NewEvent("visited", {"runs": runs})])
            return runs, [event.data["runs"] for event in store.streams.read("visits")], unchanged

    flashed = bootloader()
    board.power_on()
    with board.machine:
        shoal_command("image", "bundle", image, "--output", tmp_path / "1.raucb")
        board.expect("READY")
        patiently(lambda: board.status().store_ready)
        runs, _, unchanged = visit()
        old = "0, Python 3.13"
        assert runs == old
        assert unchanged.startswith("+0530")
        assert "/data/keys/key.pem" in unchanged

        (tmp_path / "program").mkdir()
        (tmp_path / "program/main.py").write_text("import signal\nsignal.pause()\n")
        board.shoal("app", "push", tmp_path / "program", "--watch", 3)

        started_s = time.monotonic()
        board.shoal("ota", "push", tmp_path / "1.raucb")
        figure(f"update from release {commit}, until it is confirmed: {time.monotonic() - started_s:.0f} s")
        new = "1, Python 3.13"
        assert visit() == (new, [old, new], unchanged)
        assert all(board.status().services[name].pid for name in ("app", "broker"))

        board.shoal("ota", "rollback")
        assert visit() == (old, [old, new, old], unchanged)
    assert bootloader() == flashed
