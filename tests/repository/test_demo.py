"""`make demo`, as a visitor sees it: what it serves, and that it leaves nothing behind."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest

from tests.support import ROOT
from tests.support.processes.shoald import PATIENCE_S, clean_environ
from tests.support.waiting import equal_to, eventually_sync
from tools.simulated_home.house import Home, stream_of
from tools.simulated_home.signals import DAY, HOUR, WEEK, sunshine

pytestmark = pytest.mark.slow


class Demo:
    """`make demo` in its own process group, with the variables of somebody who also has a real node."""

    def __init__(self, directory: Path) -> None:
        variables = {
            "TMPDIR": str(directory),
            "SHOAL_DATA_DIR": str(directory / "real"),
            "SHOAL_STORE": "real",
        }
        self.directory, self.url, self.processes = directory, "", []
        self.make = subprocess.Popen(
            ["env", "--default-signal=HUP", "make", "--no-print-directory", "demo"],  # also under nohup
            cwd=ROOT,
            env=clean_environ() | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            start_new_session=True,
        )

    def wait_for_line(self, beginning: str) -> str:
        line = next((each for each in self.make.stdout if each.startswith(beginning)), None)
        assert line, self.make.stderr.read()
        self.processes = psutil.Process(self.make.pid).children(recursive=True)
        return line

    def wait_for_address(self) -> None:
        """Wait for the line that the README promises."""
        line = self.wait_for_line("Open")
        promised = re.search(r"^make demo\n#> (.*)", (ROOT / "README.md").read_text("utf-8"), re.MULTILINE)[1]
        assert re.sub(r":\d+", ":...", line).startswith(promised)
        self.url = re.search(r"http://\S+", line)[0]

    def get(self, path: str) -> dict:
        with urlopen(self.url + path, timeout=PATIENCE_S) as response:  # noqa: S310 - the demo's own address
            return json.load(response)

    def assert_ends_without_a_trace(self) -> None:
        _, errors = self.make.communicate(timeout=PATIENCE_S)
        assert [line for line in errors.splitlines() if not line.startswith("make")] == []
        assert psutil.wait_procs(self.processes, PATIENCE_S)[1] == []
        assert list(self.directory.iterdir()) == []


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Demo]:
    started = Demo(tmp_path)
    with started.make:
        yield started
        with suppress(ProcessLookupError):
            os.killpg(started.make.pid, signal.SIGKILL)


def test_the_home_has_a_past_live_readings_and_an_alarm_that_ends(demo: Demo) -> None:
    demo.wait_for_address()
    (process,) = demo.processes
    listening = [each.laddr for each in process.net_connections() if not each.raddr]
    assert [f"http://{host}:{port}" for host, port in listening] == [demo.url]
    assert not demo.url.endswith(":4589")

    def streams() -> dict[str, dict]:
        return {each["stream_id"]: each for each in demo.get("/v1/latest")["streams"]}

    before, now = streams(), time.time()
    for sensor in Home(now).sensors:
        stream = before[stream_of(sensor)]
        assert stream["first_epoch_us"] / 1e6 == pytest.approx(now - WEEK, abs=HOUR)
        if sensor.first:
            assert stream["fields"][0]["field"] == sensor.first
            assert stream["fields"][0]["unit"] == sensor.unit or stream["title"] == "Attic temperature"
            assert not re.search("shelly|tasmota|/", stream["title"] + stream["group"])

    def firing() -> list[str]:
        return [each["message"] for alarm in demo.get("/v1/alarms")["alarms"] for each in alarm["firing"]]

    assert firing() == []
    eventually_sync(firing, equal_to(["Water leak in Cellar floor is wet"]))
    eventually_sync(lambda: not firing())
    after, television = streams(), "home/zigbee2mqtt/Television"
    assert after[television]["version"] > before[television]["version"] + 3
    silent_at_us = [each["fields"][0].get("silent_at_us") for each in after.values()]
    assert min(filter(None, silent_at_us)) > time.time() * 1e6
    demo.make.terminate()
    demo.assert_ends_without_a_trace()


@pytest.mark.parametrize(
    ("line", "number"),
    [
        ("Loading", signal.SIGINT),
        ("Recording", signal.SIGINT),
        ("Open", signal.SIGINT),
        ("Open", signal.SIGHUP),
    ],
)
def test_repeated_signals_from_the_terminal_leave_nothing(demo: Demo, line: str, number: int) -> None:
    demo.wait_for_line(line)
    while demo.make.poll() is None:
        os.killpg(demo.make.pid, number)
        with suppress(subprocess.TimeoutExpired):
            demo.make.wait(0.02)
    demo.assert_ends_without_a_trace()


def test_a_closed_terminal_ends_the_demo_although_no_signal_reaches_it(tmp_path: Path) -> None:
    """Under `ssh -t HOST make demo`, only make gets SIGHUP, and it waits for the demo without passing that on."""
    window, terminal = pty.openpty()
    with subprocess.Popen(
        ["make", "demo"],
        cwd=ROOT,
        env=clean_environ() | {"TMPDIR": str(tmp_path)},
        stdout=terminal,
        stderr=terminal,
    ) as make:
        try:
            os.close(terminal)
            with os.fdopen(window, encoding="utf-8") as screen:
                assert any("gets wet" in line for line in screen)
            make.wait(PATIENCE_S)
        finally:
            make.terminate()
    assert list(tmp_path.iterdir()) == []


def test_the_sun_shines_at_the_local_noon(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "NZST-12")
            time.tzset()
            assert [sunshine(100)(20_000 * DAY + hours * HOUR) > 0 for hours in (0, 12)] == [True, False]
    finally:
        time.tzset()
