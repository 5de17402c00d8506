"""End-to-end tests of updating a microcontroller's application with `shoal mp release`.

They use a real node, and run the device as a MicroPython process with a heap of 64 KB.
"""

import asyncio
import json
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from functools import partial

import aiohttp
import pytest
import pytest_asyncio

from shoal_host.mp.releases import release_key
from tests.support.fakes.scripted_device_node import KEY, configure
from tests.support.fixtures.cli import run
from tests.support.fixtures.micropython import (
    PACKAGE,
    command,
    compile_package,
    environment,
    needs_micropython,
)
from tests.support.processes.shoald import Shoald, all_events
from tests.support.waiting import eventually

pytestmark = [needs_micropython, pytest.mark.asyncio(loop_scope="module")]
slow = partial(pytest.param, marks=pytest.mark.soak)

MAIN = "import shoal_mp.boot; shoal_mp.boot.run()"
AWAKE = """
import asyncio
async def main(device):
    while True:
        device.emit("%s", 0, urgent=True)
        await asyncio.sleep(0.2)
"""
SLEEPING = """
async def main(device):
    device.emit("%s", 0)
    return 0.05
"""
CRASHING = """
async def main(device):
    raise ValueError("no sensor")
"""
CRASHING_IN_A_TASK = """
import asyncio
async def fail():
    raise ValueError('"' * 600)
async def main(device):
    asyncio.create_task(fail())
"""
CUT_OFF = """
async def main(device):
    device.config["key"] = "00" * 32
"""
GREEDY = """
import asyncio, gc
held = []  # global, so that a crash of main frees nothing
async def main(device):
    await device.flush()
    while gc.mem_free() > 5500:
        held.append(bytes(200))
        gc.collect()
    while True:
        device.emit("old", 0, urgent=True)
        await asyncio.sleep(0.2)
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    node = Shoald(tmp_path_factory.mktemp("node") / "data", environ={"SHOAL_DISCOVERY_DEVICE_PORT": "0"})
    try:
        await node.start()
        yield node
    finally:
        await node.close()


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    return compile_package(tmp_path_factory.mktemp("lib"))


class Site:
    """One registered device. It has its own release channel (`target`), so it gets no other device's releases."""

    def __init__(self, directory, url, session, library):
        self.directory, self.url, self.session, self.library = directory, url, session, library
        self.name = directory.name
        self.interpreter = command()

    def write(self, folder, source):
        (self.directory / folder).mkdir(exist_ok=True)
        (self.directory / folder / "app.py").write_text(source)
        return str(self.directory / folder)

    def add_tables(self, count):
        self.write("next", "")
        for number in range(count):
            (self.directory / "next" / f"table{number}.bin").write_bytes(bytes([number]) * (260_000 // count))

    async def release(self, source, *options, code=0):
        common = "--url", self.url, "--mp-dir", str(self.directory / "keys"), "--target", self.name, "--json"
        result = await asyncio.to_thread(run, "mp", "release", self.write("next", source), *common, *options)
        assert result.exit_code == code, result.output
        return json.loads(result.output)

    @asynccontextmanager
    async def running(self, source, **times):
        self.write("a", source)
        key = await asyncio.to_thread(release_key, self.directory / "keys")
        configure(
            self.directory,
            name=self.name,
            target=self.name,
            urls=[self.url],
            ota_keys=[key.public_key().public_bytes_raw().hex()],
            boot={"confirm_after_s": 0.2, **times},
        )
        powered = asyncio.create_task(self.keep_restarting())
        try:
            yield
        finally:
            powered.cancel()
            with suppress(asyncio.CancelledError):
                await powered

    async def keep_restarting(self):
        while True:
            with subprocess.Popen(  # noqa: ASYNC220
                [*self.interpreter, "-c", MAIN], cwd=self.directory, env=environment(self.library)
            ) as process:
                try:
                    await asyncio.to_thread(process.wait)
                finally:
                    process.kill()

    async def events(self, event_type, at_least=1):
        """Waits until the device has stored `at_least` events of this type, and returns their data."""

        async def own():
            stored = await all_events(self.session, self.url)
            return [(e["event_type"], e["data"]) for e in stored if e["stream_id"] == f"device-{self.name}"]

        found = await eventually(own, lambda found: sum(kind == event_type for kind, _ in found) >= at_least)
        return [data for kind, data in found if kind == event_type]


@pytest_asyncio.fixture(loop_scope="module")
async def site(node, library, tmp_path):
    await asyncio.to_thread(release_key, tmp_path / "keys")
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        site = Site(tmp_path, node.url, session, library)
        body = {"key": KEY.hex(), "target": site.name, "streams": []}
        async with session.put(f"{node.url}/v1/mp/devices/{site.name}", json=body):
            yield site


@pytest.mark.slow
@pytest.mark.parametrize("application", [AWAKE, slow(SLEEPING)], ids=["awake", "sleeping"])
async def test_two_updates_in_a_row_are_confirmed(site, application):
    async with site.running(application % "v0", confirm_after_s=0.2 if application is AWAKE else 60):
        await site.events("v0")
        for version in (1, 2):
            await site.release(application % f"v{version}")
            assert (await site.events("device.updated", version))[-1] == {"version": version}
            await site.events(f"v{version}")


@pytest.mark.slow_sampled
@pytest.mark.parametrize(("form", "count"), [("mpy", 10), ("py", 42), ("cpython", 42)])
async def test_the_largest_release_is_installed(site, form, count):
    if form == "py":
        site.library, site.interpreter = PACKAGE.parent, command(heap="96k")
    if form == "cpython":
        site.interpreter = [sys.executable]
    site.add_tables(count)
    await site.release(AWAKE % "new", "--source")
    async with site.running(AWAKE % "old", retry_s=0.2):
        await site.events("device.updated")
        await site.events("new")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("application", "reason"),
    [(CRASHING, "crashed"), slow(CUT_OFF, "unconfirmed")],
    ids=["crashed", "cut off"],
)
async def test_a_bad_version_gets_three_tries_and_no_more(site, application, reason):
    await site.release(application)
    async with site.running(SLEEPING % "old", confirm_within_s=0.4 if application is CUT_OFF else 60):
        assert await site.events("device.update_failed") == [{"version": 1, "reason": reason}]
        await site.events("old", len(await site.events("old")) + 2)
        assert len(await site.events("device.update_trying")) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("application", "text"),
    [
        (CRASHING, "line 3, in main\nValueError: no sensor"),
        slow(CRASHING_IN_A_TASK, '"' * 300),
        slow("def", "SyntaxError"),
    ],
    ids=["main", "task", "import"],
)
async def test_a_crash_is_reported_and_can_be_repaired(site, application, text):
    async with site.running(application, retry_s=0.2):
        assert text in (await site.events("device.crashed"))[0]["reason"]
        await site.release(SLEEPING % "new")
        await site.events("device.updated")


@pytest.mark.slow
async def test_an_application_that_leaves_no_memory_can_be_replaced(site):
    async with site.running(GREEDY, retry_s=0.5):
        await site.events("old")
        await site.release(SLEEPING % "new")
        await site.events("device.updated")
        assert [boot["version"] for boot in await site.events("device.booted")][:3] == [0, 0, 1]


@pytest.mark.slow
async def test_a_manifest_that_never_fits_into_memory_is_refused(site):
    site.add_tables(42)
    await site.release("")
    async with site.running(SLEEPING % "old"):
        assert await site.events("device.update_refused") == [{"version": 1, "reason": "out of memory"}]


@pytest.mark.parametrize(
    ("example", "event_type"), [("temperature", "temperature.measured"), ("pulse_counter", "pulses.counted")]
)
async def test_an_example_sends_simulated_readings(site, example, event_type):
    async with site.running((PACKAGE.parent / "examples" / example / "app.py").read_text()):
        assert (await site.events(event_type))[0]["simulated"] is True


async def test_versions_rise_even_after_a_withdrawal(site):
    assert await site.release("", "--version", "7") == {
        "target": site.name,
        "version": 7,
        "devices": [site.name],
    }
    assert (await site.release("", "--withdraw"))["version"] == 7
    await site.release("", "--withdraw", code=4)
    await site.release("", "--version", "6", code=3)
    assert (await site.release(""))["version"] == 8


@pytest.mark.slow
async def test_no_new_key_is_made_for_provisioned_devices(site):
    (site.directory / "keys" / "release.key").unlink()
    assert "--mp-dir" in (await site.release("", code=2))["error"]["detail"]
