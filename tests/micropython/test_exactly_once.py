"""Tests that a real node stores each event from MicroPython (with a 64 KB heap) once and in order."""

from __future__ import annotations

import json
import secrets
import shutil
import struct
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from random import Random
from urllib.request import Request, urlopen

import pytest

from tests.support.fixtures import micropython
from tests.support.processes.shoald import running
from tests.support.simulation.seeds import FIRST_SEED
from tests.support.waiting import eventually_sync

pytestmark = micropython.needs_micropython


class Sensor:
    """A registered device. Its flash is a directory."""

    def __init__(self, flash: Path, library: Path, nodes) -> None:
        self.flash, self.library, self.node = flash, library, nodes[0]
        self.name, self.key = secrets.token_hex(4), secrets.token_hex(32)
        self._urls = [node.url for node in nodes]
        self.node.call("PUT", f"/v1/mp/devices/{self.name}", {"key": self.key})
        flash.mkdir()
        self.configure()

    def configure(self, **changes) -> None:
        settings = {"name": self.name, "key": self.key, "urls": self._urls, "discovery": False}
        (self.flash / "dev.json").write_text(json.dumps(settings | changes))

    def count(self, run: int, events: int, attempts: int = 1) -> dict:
        return micropython.call(
            "counting", "count", run, events, attempts, cwd=self.flash, library=self.library
        )

    @contextmanager
    def counting(self, run: int, durable: dict[int, int]):
        """Run the device during the `with` block, then kill it.

        Yields a function that waits until the node has acknowledged a given number of further events.
        """
        command = micropython.command("-c", f"import counting; counting.count_until_killed({run})")
        environ = micropython.environment(self.library)
        with subprocess.Popen(command, cwd=self.flash, env=environ, stdout=subprocess.PIPE) as process:
            counts = (line for line in process.stdout if not line.startswith(b"shoal:"))  # not its errors

            def wait(events: int) -> None:
                wanted = durable.setdefault(run, 0) + events
                pending = 0
                while durable[run] - pending < wanted:
                    durable[run], pending = map(int, next(counts).split())

            try:
                yield wait
            finally:
                process.kill()
            durable[run] += 5 * sum(line.endswith(b"\n") for line in counts)

    def stored(self, event_type: str = "counted") -> list:
        found, first = [], 0
        while first is not None:
            page = self.node.call("GET", f"/v1/streams/device-{self.name}?limit=10000&from={first}")
            found += [event["data"] for event in page["events"] if event["event_type"] == event_type]
            first = page["next"]
        return found


def numbered(*counts: int) -> list:
    """Return the expected `[run, number]` of every event, given how many events each run of the device emits."""
    return [[run, number] for run, count in enumerate(counts) for number in range(count)]


@pytest.fixture(scope="module")
def libraries(tmp_path_factory):
    return {
        "py": micropython.PACKAGE.parent,
        "mpy": micropython.compile_package(tmp_path_factory.mktemp("mpy")),
    }


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("board"), "barn") as (started,):
        yield started


@pytest.fixture(params=["py", "mpy"])
def sensor(request, tmp_path, libraries, node):
    return Sensor(tmp_path / "flash", libraries[request.param], [node])


@pytest.mark.parametrize(
    ("names", "form", "rounds"),
    [
        ("a", "mpy", 1),
        pytest.param("abc", "mpy", 1, marks=pytest.mark.soak),
        pytest.param("a", "mpy", 8, marks=pytest.mark.soak),
        pytest.param("abc", "py", 8, marks=pytest.mark.soak),
    ],
)
def test_killing_the_device_and_the_leader_loses_and_repeats_nothing(
    tmp_path, libraries, names, form, rounds
):
    random, durable = Random(FIRST_SEED), {}
    with running(tmp_path, *names) as nodes:
        eventually_sync(lambda: all(each.call("GET", "/v1/info")["stores"] for each in nodes))
        sensor = Sensor(tmp_path / "flash", libraries[form], nodes)
        for run in range(4 * rounds):
            with sensor.counting(run, durable) as wait:
                wait(random.randrange(1, 100))
                if run % 4 == 1:
                    leader = nodes[
                        names.index(eventually_sync(lambda: nodes[0].call("GET", "/v1/cluster")["leader"]))
                    ]
                    leader.kill()
                    leader.start()
                    wait(100)
        assert sensor.count(0, 0, attempts=500)["pending"] == 0
        stored = sensor.stored()
        counts = {run: number + 1 for run, number in stored}
        assert stored == numbered(*counts.values())
        assert all(counts[run] >= promised for run, promised in durable.items())
        assert sensor.stored("device.diverged") == []


@contextmanager
def faulty_proxy(url: str, faults: list):
    """Forward requests to a node. Each request that uploads events suffers the next fault in `faults`."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            fault = faults.pop(0) if faults and self.path.endswith("/events") else None
            if fault == "spoofed":
                self.respond(200, forged_acknowledgement(body))
            elif fault in {429, 503}:
                self.respond(fault, b"")
            else:
                request = Request(url + self.path, body, {"Content-Type": self.headers["Content-Type"]})  # noqa: S310 - our own node
                for _ in range(2 if fault == "replayed" else 1):
                    with urlopen(request) as response:  # noqa: S310 - our own node
                        content = response.read()
                self.close_connection = fault == "dropped"
                if fault != "dropped":
                    self.respond(200, content)

        def respond(self, status: int, content: bytes) -> None:
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def forged_acknowledgement(request: bytes) -> bytes:
    """Return a forged acknowledgement for the batch of records in `request`. Only its MAC is wrong.

    The record number and checksum are correct, because anybody on the network can compute them.
    """
    first, count = struct.unpack_from("<IH", request, 32)
    offset = 42
    for _ in range(count):
        size, crc = struct.unpack_from("<HI", request, offset)
        offset += 6 + size
    return struct.pack("<IIQ", first + count - 1, crc, 0) + bytes(32)


@pytest.mark.slow
def test_lost_refused_replayed_and_spoofed_responses_only_cause_retries(sensor):
    faults = ["dropped", "spoofed", "replayed", 429, 503, "dropped"]
    with faulty_proxy(sensor.node.url, faults) as url:
        sensor.configure(urls=[url])
        status = sensor.count(0, 500, attempts=10)
    assert sensor.stored() == numbered(500)
    assert (faults, status["failed"], status["pending"]) == ([], 5, 0)


def test_events_wait_on_the_device_while_its_key_is_wrong(sensor):
    sensor.configure(key="00" * 32)
    assert "401" in sensor.count(0, 200)["error"]
    assert sensor.node.call("GET", f"/v1/streams?prefix=device-{sensor.name}")["streams"] == []
    sensor.configure()
    sensor.count(1, 1)
    assert sensor.stored() == numbered(200, 1)


@pytest.mark.slow
@pytest.mark.parametrize("afterwards", [50, 400], ids=["behind the mark", "past the mark"])
def test_a_restored_flash_image_loses_and_repeats_nothing(sensor, tmp_path, afterwards):
    sensor.count(0, 150)
    sensor.count(1, 30, attempts=0)
    shutil.copytree(sensor.flash, tmp_path / "image")
    for run, events in ((2, 200), (3, afterwards), (4, afterwards)):
        shutil.rmtree(sensor.flash)
        shutil.copytree(tmp_path / "image", sensor.flash)
        sensor.count(run, events)
    assert sensor.stored() == numbered(150, 30, 200, afterwards, afterwards)
    assert (len(sensor.stored("device.diverged")), sensor.stored("device.gap")) == (2, [])


@pytest.mark.slow
def test_two_boards_with_the_same_flash_both_deliver_and_are_reported(sensor, tmp_path):
    sensor.count(0, 10)
    twins = (sensor.flash, shutil.copytree(sensor.flash, tmp_path / "twin"))
    for run in range(1, 5):
        sensor.flash = twins[run % 2]
        sensor.count(run, 10)
    assert sensor.stored() == numbered(*[10] * 5)
    assert len(sensor.stored("device.conflict")) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("full", ["drop_oldest", "refuse"])
def test_a_full_flash_keeps_one_end_and_counts_the_rest(sensor, full):
    sensor.configure(log={"segments": 2, "full": full})
    sensor.count(0, 500, attempts=3)
    stored = sensor.stored()
    assert 100 < len(stored) < 500
    assert stored == (numbered(len(stored)) if full == "refuse" else numbered(500)[-len(stored) :])
    dropped = sum(each["count"] for each in sensor.stored("device.dropped"))
    dropped += sum(gap["last"] - gap["first"] + 1 for gap in sensor.stored("device.gap"))
    assert len(stored) + len(sensor.stored("device.booted")) + dropped == 501
