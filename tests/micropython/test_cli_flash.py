"""`shoal mp flash`, as far as it can be tested without a chip."""

import os
import sys
from hashlib import sha256
from pathlib import Path

import pytest

from shoal_host.mp import esp, uf2
from tests.support.fakes.serial_line import terminal
from tests.support.fixtures.mp_cli import mp, mp_json

PICO = uf2.encode(bytes(1000), 0x10000000, uf2.RP2040)
NO_ESPTOOL = "esptool is not installed: it comes with the extra `esp`"


def esp_firmware(chip_id, offset):
    return (b"\xe9" + bytes(11) + bytes([chip_id])).ljust(0x8000 - offset, b"\0") + b"\xaa\x50"


@pytest.fixture(autouse=True)
def drive(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("drive").mkdir()
    Path("drive/INFO_UF2.TXT").write_text("Model: Raspberry Pi RP2\nBoard-ID: RPI-RP2\n")
    Path("firmware").write_bytes(esp_firmware(0, 0x1000))


def test_a_uf2_file_is_copied_to_the_drive():
    Path("firmware").write_bytes(PICO)
    digest = sha256(PICO).hexdigest()
    done = mp_json("flash", "firmware", "--drive", "drive", "--sha256", digest.upper())
    assert done == {"board": "RPI-RP2", "bytes": 2048, "sha256": digest}
    assert Path("drive/firmware.uf2").read_bytes() == PICO


@pytest.mark.parametrize(
    ("content", "options", "code", "message"),
    [
        (b"<html>", "--drive drive", 2, "not firmware"),
        (PICO, "--drive drive --sha256 00", 7, "SHA-256"),
        (PICO, "--drive .", 2, "BOOTSEL"),
        (PICO, "--port p", 2, "needs --drive"),
        (PICO[:-1], "--drive drive", 2, "incomplete"),
        (PICO[:-512], "--drive drive", 2, "incomplete"),
        (PICO[:512] + bytes(512) + PICO[1024:], "--drive drive", 2, "damaged"),
        (uf2.encode(b"x", 0, uf2.RP2350_ABSOLUTE), "--drive drive", 2, "another chip"),
        (esp_firmware(0, 0x1000), "--drive drive", 2, "needs --port"),
        (esp_firmware(0, 0), "--port p", 2, "no partition table"),
        (esp_firmware(99, 0), "--port p", 2, "esptool itself"),
    ],
    ids=lambda value: len(value) if isinstance(value, bytes) else None,
)
def test_a_wrong_file_or_destination_is_refused(content, options, code, message):
    Path("firmware").write_bytes(content)
    assert message in mp("flash", "firmware", *options.split(), code=code)
    assert not list(Path().rglob("*.uf2"))


@pytest.mark.parametrize(
    ("chip_id", "name", "offset"), [(0, "esp32", 0x1000), (9, "esp32s3", 0), (23, "esp32c5", 0x2000)]
)
def test_each_chip_gets_its_offset_and_is_not_erased_by_default(chip_id, name, offset):
    arguments = esp.esptool_arguments(
        Path("f"), esp.chip_of(esp_firmware(chip_id, offset)), Path("p"), erase=False
    )
    assert arguments[:2] + arguments[-3:-1] == ["--chip", name, "write-flash", hex(offset)]


def test_a_missing_esptool_is_installed_from_the_clone(monkeypatch):
    monkeypatch.setitem(sys.modules, "esptool", None)
    assert 'pip install "esptool' in mp("flash", "firmware", "--port", "p", code=2)


@pytest.mark.slow
def test_esptool_has_the_same_offsets():
    chips = pytest.importorskip("esptool.targets", reason=NO_ESPTOOL).CHIP_DEFS
    for chip_id, (name, offset) in esp.CHIPS.items():
        assert (chip_id, offset) == (chips[name].IMAGE_CHIP_ID, chips[name].BOOTLOADER_FLASH_OFFSET)


@pytest.mark.slow
def test_esptool_accepts_the_arguments_and_its_failure_is_reported():
    pytest.importorskip("esptool", reason=NO_ESPTOOL)
    with terminal() as (_, port):
        error = mp_json("flash", "firmware", "--port", os.ttyname(port), "--erase", code=1)["error"]
    assert "Connecting" in error["output"]
