"""Tests the example program for the DS18B20 thermometer, using plain files to fake the kernel's driver."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

EXAMPLE = runpy.run_path(str(Path(__file__).parents[3] / "device/examples/ds18b20/main.py"))


def read(sensor: Path, scratchpad: str, verdict: str, millidegrees: int) -> float:
    lines = f"{scratchpad} : crc={scratchpad[-2:]} {verdict}\n{scratchpad} t={millidegrees}\n"
    (sensor / "w1_slave").write_text(lines)
    return EXAMPLE["read_celsius"](sensor)


@pytest.mark.parametrize(
    ("scratchpad", "millidegrees"),
    [
        ("58 01 4b 46 7f ff 08 10 aa", 21500),
        ("f8 ff 4b 46 7f ff 08 10 aa", -500),
        ("00 00 4b 46 7f ff 10 10 aa", 0),
        ("50 05 4b 46 7f ff 10 10 aa", 85000),
    ],
)
def test_a_true_temperature_is_returned(tmp_path: Path, scratchpad: str, millidegrees: int) -> None:
    assert read(tmp_path, scratchpad, "YES", millidegrees) == millidegrees / 1000


@pytest.mark.parametrize(
    ("scratchpad", "verdict", "millidegrees"),
    [
        ("58 01 4b 46 7f ff 08 10 aa", "NO", 21500),
        ("00 00 00 00 00 00 00 00 00", "YES", 0),
        ("50 05 4b 46 7f ff 0c 10 aa", "YES", 85000),
        ("ff 07 4b 46 7f ff 0c 10 aa", "YES", 127937),
    ],
    ids=["checksum", "stuck low", "after a reset", "too little power"],
)
def test_the_values_of_a_loose_wire_are_refused(
    tmp_path: Path, scratchpad: str, verdict: str, millidegrees: int
) -> None:
    with pytest.raises(ValueError, match=r"check .* wire"):
        read(tmp_path, scratchpad, verdict, millidegrees)
