"""Boots the card of each Raspberry Pi in an emulator, from its U-Boot until the node is ready."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack

import pytest

from shoal import ANY_VERSION, NewEvent
from tests.support.processes.emulated_board import EmulatedBoard, shoal_command
from tests.support.processes.emulated_pi import MODELS, power_on_pi, recent_qemu

pytestmark = pytest.mark.boots


@pytest.fixture
def boot(tmp_path, monkeypatch, figure):
    """Return a function that builds a card and boots it, optionally with a USB Ethernet adapter."""
    monkeypatch.setenv("PATH", str(recent_qemu()), prepend=os.pathsep)
    with ExitStack() as stack:

        def until_ready(name, *options, has_adapter=False):
            shoal_command("image", "build", "--board", name, *options, cwd=tmp_path)
            board = EmulatedBoard(tmp_path / f"build/{name}.img", tmp_path)
            network = f"user,id=lan,restrict=on,ipv6=off,hostfwd=tcp:127.0.0.1:{board.ports[4589]}-:4589"
            adapter = ("-netdev", network, "-device", "usb-net,netdev=lan") if has_adapter else ()
            started_s = time.monotonic()
            power_on_pi(board, MODELS[name], *adapter)
            stack.enter_context(board.machine)
            for message in (f"for {name} in slot A", "formatted the data partition", "READY"):
                board.expect(message)
            figure(f"power on to ready, {name}: {time.monotonic() - started_s:.0f} s")
            problems = [each for each in board.messages if "cannot" in each]
            assert [each for each in problems if "watchdog" not in each and "bcm2835_wdt" not in each] == []
            assert b"Hit any key" not in board.machine.console.read_bytes()
            return board

        yield until_ready


def test_a_pi_4_becomes_ready(boot):
    boot("rpi4")


def test_a_zero_2_w_stores_an_event_through_a_usb_adapter(boot):
    with boot("zero2w", has_adapter=True).connect() as store:
        store.streams.append("first", ANY_VERSION, [NewEvent("booted", {})])
        assert [event.event_type for event in store.streams.read("first")] == ["booted"]


@pytest.mark.soak(reason="it builds an image and boots it")
def test_a_pi_3_with_its_pins_in_use_becomes_ready_without_network_or_clock(boot):
    boot("rpi3", "--enable=spi", "--enable=1-wire", "--enable=pwm")
