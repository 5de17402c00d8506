"""The startup code that runs only on hardware: watchdog, Wi-Fi and deep sleep. No node is reachable here."""

import json
import subprocess
import sys

import pytest

from shoal_host.mp.deployment import MAIN
from shoal_host.mp.logs import records
from tests.support.fakes import fake_microcontroller
from tests.support.fakes.scripted_device_node import configure


def start(directory, chip, cause, statement="return 60", **settings):
    """Boot a fake microcontroller, and return its final hardware state and all payloads in its log."""
    configure(directory, wifi={"ssid": "home", "password": "secret"}, boot={"send_within_s": 0}, **settings)
    (directory / "main.py").write_bytes(MAIN)
    (directory / "a").mkdir()
    (directory / "a" / "app.py").write_text(
        f"import asyncio, signal\nasync def main(device): device.emit('sample', 1); {statement}"
    )
    output = subprocess.check_output(
        [sys.executable, fake_microcontroller.__file__, chip, cause], cwd=directory
    )
    return json.loads(output.splitlines()[-1]), b"".join(
        payload for _, payload in records(f"{directory}/log")
    )


def test_without_wifi_a_board_samples_and_sleeps_with_radio_and_watchdog_off(tmp_path):
    board, log = start(tmp_path, "RP2040", "power", "await asyncio.sleep(0.15); return 86400")
    assert board == {
        "end": "Restart(4200000)",  # the longest sleep of an RP2
        "fed": True,
        "armed": False,
        "powered": False,
        "joining": "home",
    }
    assert b"sample" in log
    assert b"device.crashed" not in log


@pytest.mark.parametrize("chip", ["ESP32", "RP2350"])
def test_ctrl_c_saves_the_events_and_stops_the_watchdog(tmp_path, chip):
    board, log = start(tmp_path, chip, "power", "signal.raise_signal(signal.SIGINT)")
    assert (board["end"], board["armed"]) == ("KeyboardInterrupt()", False)
    assert b"sample" in log


@pytest.mark.parametrize(("chip", "cause"), [("RP2040", "watchdog"), ("RP2040", "reset")])
def test_only_a_real_watchdog_reset_is_reported_as_a_crash(tmp_path, chip, cause):
    _, log = start(tmp_path, chip, cause)
    assert (b"device.crashed" in log) == (cause == "watchdog")


def test_an_error_before_the_application_starts_ends_in_a_reset(tmp_path):
    board, _ = start(tmp_path, "RP2040", "power", log={"segments": 0})
    assert board["end"] == "Restart('reset')"
