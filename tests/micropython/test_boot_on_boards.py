"""Tests for the watchdog and deep sleep on simulated chips that cannot reach a node."""

import pytest

from shoal_host.mp.logs import records
from tests.support.fakes.fake_chip import install, start
from tests.support.fixtures.micropython import needs_micropython

pytestmark = needs_micropython


def program(statement):
    return f"import asyncio\nasync def main(device): device.emit('sample', 1); {statement}"


def logged(directory):
    return b"".join(payload for _, payload in records(f"{directory}/log"))


@pytest.mark.parametrize(
    ("chip", "sleep_s", "environment"),
    [
        ("RP2040", 600, {}),
        ("RP2040", 60, {"timer_never_stops": True}),
        ("RP2350", 20 * 86_400, {}),  # 20 days exceed one light sleep, and the tick counter wraps around
        ("ESP32", 86_400, {}),
    ],
)
def test_a_device_sleeps_as_long_as_it_asked_with_radio_and_watchdog_off(
    tmp_path, chip, sleep_s, environment
):
    install(tmp_path, program(f"await asyncio.sleep(3); return {sleep_s}"), boot={"send_within_s": 0})
    run = start(tmp_path, chip, limit_s=sleep_s + 100, **environment)
    assert (run.asleep_ms, run.armed, run.radio) == (sleep_s * 1000, False, False)
    assert run.awake_ms < 4000
    assert b"sample" in logged(tmp_path)
    assert b"device.crashed" not in logged(tmp_path)


@pytest.mark.parametrize("chip", ["ESP32", "RP2350"])
def test_ctrl_c_saves_the_events_and_stops_the_watchdog(tmp_path, chip):
    install(tmp_path, program("await asyncio.sleep(1); raise KeyboardInterrupt"))
    run = start(tmp_path, chip)
    assert (run.how, run.armed) == ("prompt", False)
    assert b"sample" in logged(tmp_path)


@pytest.mark.parametrize("chip", ["ESP32", "RP2040"])
def test_a_program_that_blocks_is_reset_and_reported(tmp_path, chip):
    install(tmp_path, program("__import__('time').sleep(100)"))
    run = start(tmp_path, chip)
    assert run.how == "watchdog"
    start(tmp_path, chip, limit_s=1, **run.state)
    assert b"device.crashed" in logged(tmp_path)


@pytest.mark.parametrize(("chip", "cause"), [("RP2040", "reset"), ("ESP32", "watchdog")])
def test_a_reset_that_only_looks_like_the_watchdog_is_not_a_crash(tmp_path, chip, cause):
    """The ESP32's first chip revision reports a watchdog reset after every power cut (ESP-IDF issue 168)."""
    install(tmp_path, program("pass"))
    start(tmp_path, chip, limit_s=6, cause=cause)
    assert b"sample" in logged(tmp_path)
    assert b"device.crashed" not in logged(tmp_path)


def test_an_error_before_the_application_starts_ends_in_a_reset(tmp_path):
    install(tmp_path, program("pass"), log={"segments": 0})
    assert start(tmp_path, "RP2040").how == "reset"
