"""Reads the board's own temperatures from sysfs.

psutil is not used, because it also reads the thermometers on the 1-Wire bus. Those measure something else, such as a
boiler, and each read takes 750 ms.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

_ONE_WIRE: Final = "w1_slave_temp"


class BoardTemperature(NamedTuple):
    """One sensor of a chip. `label` is a name such as `Core 0`, or empty if the driver gives none."""

    chip: str
    label: str
    celsius: float


def board_temperatures(classes: Path = Path("/sys/class")) -> list[BoardTemperature]:
    """Return the readings of the hardware monitors, or else those of the thermal zones. There may be none."""
    monitors = [*classes.glob("hwmon/hwmon*/temp*_input"), *classes.glob("hwmon/hwmon*/device/temp*_input")]
    return [*_readings(monitors, "name")] or [*_readings(classes.glob("thermal/thermal_zone*/temp"), "type")]


def _readings(files: Iterable[Path], name_file: str) -> Iterator[BoardTemperature]:
    for file in sorted(files):
        chip = _text(file.with_name(name_file))
        if chip and chip != _ONE_WIRE and (millidegrees := _text(file)).removeprefix("-").isdecimal():
            label = _text(file.with_name(file.name.removesuffix("input") + "label"))
            yield BoardTemperature(chip, label, int(millidegrees) / 1000)


def _text(file: Path) -> str:
    """Return a file's text. It is empty if the file is missing, or if its sensor is switched off."""
    try:
        return file.read_text(errors="replace").strip()
    except OSError:
        return ""
