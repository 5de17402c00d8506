"""The agent and the node read the board's temperatures from sysfs."""

from __future__ import annotations

from pathlib import Path

from shoal.http import board_health
from shoal.system.temperatures import board_temperatures
from shoal_device.readings import read_temperatures


def chip(folder: Path, **files: object) -> None:
    folder.mkdir(parents=True)
    for name, value in files.items():
        (folder / name).write_text(f"{value}\n")


def test_each_chip_reports_its_highest_readable_temperature(tmp_path: Path) -> None:
    chip(tmp_path / "hwmon/hwmon0", name="nvme", temp1_input=41850, temp2_input=39000, temp1_crit=90000)
    chip(tmp_path / "hwmon/hwmon1", name="outside", temp1_input=-2500, temp2_input="")
    chip(tmp_path / "hwmon/hwmon2/device", name="old_driver", temp1_input=30000)
    chip(tmp_path / "hwmon/hwmon3", name="rpi_volt", in0_lcrit_alarm=0)
    chip(tmp_path / "thermal/thermal_zone0", type="cpu-thermal", temp=50000)
    assert read_temperatures(tmp_path) == {"nvme": 41.85, "outside": -2.5, "old_driver": 30}


def test_a_thermometer_on_the_1_wire_bus_is_not_a_temperature_of_the_board(tmp_path: Path) -> None:
    chip(tmp_path / "hwmon/hwmon0", name="w1_slave_temp", temp1_input=85000)
    assert read_temperatures(tmp_path) == {}
    chip(tmp_path / "thermal/thermal_zone0", type="cpu-thermal", temp=50000)
    assert read_temperatures(tmp_path) == {"cpu-thermal": 50}


def test_the_health_of_a_node_names_each_of_its_own_sensors(tmp_path, monkeypatch):
    chip(
        tmp_path / "hwmon/hwmon0", name="coretemp", temp1_input=41000, temp1_label="Core 0", temp2_input=39000
    )
    chip(tmp_path / "hwmon/hwmon1", name="w1_slave_temp", temp1_input=86000)
    monkeypatch.setattr(board_health, "board_temperatures", lambda: board_temperatures(tmp_path))
    found = board_health.read_health(tmp_path, 0).temperatures
    assert [(each.sensor, each.celsius) for each in found] == [("Core 0", 41), ("coretemp", 39)]
