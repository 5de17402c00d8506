"""Runs the microcontroller code on a simulated ESP32 or Pico W (tests/support/on_micropython/chip.py)."""

import json
import subprocess
from types import SimpleNamespace

from shoal_host.mp.deployment import MAIN
from tests.support.fakes.scripted_device_node import configure
from tests.support.fixtures.micropython import command, environment

WIFI = {"ssid": "Farm", "password": "the password"}


def install(directory, program, wifi=WIFI, **settings):
    """Give `directory` the files of a device whose app.py is `program`. `settings` go into dev.json."""
    configure(directory, **settings, **({"wifi": wifi} if wifi else {}))
    (directory / "main.py").write_bytes(MAIN)
    (directory / "a").mkdir(exist_ok=True)
    (directory / "a" / "app.py").write_text(program)


def start(directory, chip, limit_s=100, heap="256k", **given):
    """Simulate one boot of an "ESP32", "RP2040" or "RP2350", for at most `limit_s` of virtual time.

    The result has `printed` (the chip's output), and the fields that `chip.end` reports, such as `how` (why the chip
    stopped). To continue from that point, pass `**result.state` to the next call. Without it, the chip boots as after a
    power cut.
    """
    (directory / "chip.json").write_text(json.dumps({"chip": chip, "limit_s": limit_s, **given}))
    printed = ""
    with subprocess.Popen(
        command("-c", "import chip; chip.start()", heap=heap),
        cwd=directory,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            for line in process.stdout:
                if line.startswith("CHIP "):
                    return SimpleNamespace(**json.loads(line[5:]), printed=printed.strip())
                printed += line
        finally:
            process.kill()
    raise AssertionError(f"the stand-in ended by itself:\n{printed}")
