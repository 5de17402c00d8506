"""Tests that the device's log survives power cuts and file system errors, and limits flash wear.

They use a real littlefs2 file system under MicroPython.
"""

# ruff: noqa: T201 - the figures are shown with -s

from functools import partial

import pytest

from tests.support.fixtures.micropython import call, needs_micropython
from tests.support.simulation.seeds import quick_first

pytestmark = needs_micropython

ESP32, RP2 = 32, 256  # bytes in the smallest write


@pytest.fixture
def check(tmp_path):
    return partial(call, "flash_checks", cwd=tmp_path, heap="4m")


@pytest.mark.parametrize(("syncs", "least"), quick_first([(22, 800), (50, 1500)]))
def test_no_power_cut_loses_a_synced_record(check, syncs, least):
    cuts = check("cut_log", ESP32, 300, 3, syncs) + check("cut_log", RP2, 1500, 16, 12)
    print(cuts, "power cuts")
    assert cuts >= least


@pytest.mark.slow_sampled
@pytest.mark.parametrize("progsize", [ESP32, RP2])
@pytest.mark.parametrize("segment_bytes", [1024, 4096])
@pytest.mark.parametrize(("per_sync", "syncs"), [(1, 120), (5, 80), (16, 50)])
def test_no_power_cut_in_a_long_workload_loses_a_synced_record(
    check, progsize, segment_bytes, per_sync, syncs
):
    cuts = check("cut_log", progsize, segment_bytes, per_sync, syncs)
    print(cuts, "power cuts")
    assert cuts >= 4 * syncs


def test_a_new_key_is_on_flash_before_it_is_used(check):
    assert check("cut_rotation") == [["aa", "aa"], ["aa", "bb"]]


@pytest.mark.slow
@pytest.mark.parametrize("full", ["drop_oldest", "refuse"])
@pytest.mark.parametrize("trouble", ["small flash", "other file", "errors"])
def test_every_event_is_delivered_or_counted(check, trouble, full):
    delivered, lost = check("emit_through", trouble, full)
    assert delivered == sorted(set(delivered))
    assert delivered[-50:] == list(range(1050, 1100))
    assert lost == 1100 - len(delivered) > 0
    if trouble == "small flash":
        assert len(delivered) > 400
        assert (0 in delivered) == (full == "refuse")


@pytest.mark.parametrize("progsize", [ESP32, RP2])
def test_small_events_are_delivered_while_other_files_fill_the_flash(check, progsize):
    assert check("emit_beside_full_flash", progsize) == list(range(60))


@pytest.mark.slow
@pytest.mark.parametrize("progsize", [ESP32, RP2])
def test_syncing_every_16_events_saves_most_erases(check, progsize):
    each, grouped = (check("erases_per_event", progsize, urgent) for urgent in (True, False))
    print(f"erases per event, writes of {progsize} bytes: {each} at sync every 1, {grouped} at sync every 16")
    assert each < 1.2
    assert grouped < 0.11
