"""A device says why it cannot deliver, on its console and to the node."""

import asyncio
import json

import pytest
import pytest_asyncio

from shoal_mp.device import Device
from tests.support.fakes.device_sender import Sender
from tests.support.fakes.scripted_device_node import configure
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import free_port

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    async with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest_asyncio.fixture(loop_scope="module")
async def sender(node, tmp_path):
    return await Sender(node, tmp_path.name).register()


async def last_error(sender):
    return (await sender.admin("GET")).json["last_error"]


async def start(sender, directory, program, **settings):
    """Run the device in a thread, because its file I/O blocks. The first call also writes the device's settings."""

    async def main():
        if not (directory / "dev.json").exists():
            configure(directory, name=sender.name, urls=[sender.http.url], **settings)
        device = Device(str(directory / "dev.json"))
        await program(device)
        device.close()

    await asyncio.to_thread(asyncio.run, main())


async def test_each_change_of_the_error_is_printed_once(sender, tmp_path, capsys):
    async def program(device):
        right, nowhere = dict(device.config), f"http://127.0.0.1:{free_port()}"
        for wrong in ({"urls": [nowhere]}, {"key": "00" * 32}, {}):
            device.config.update(right | wrong)
            assert [await device.flush(), await device.flush()] == [not wrong] * 2

    await start(sender, tmp_path, program)
    address, key, recovery = capsys.readouterr().out.splitlines()
    assert "ConnectionRefusedError" in address
    assert "Check Wi-Fi, address" in address
    assert "HTTP 401'). Check the key" in key
    assert recovery == "shoal: delivering again"


async def test_the_node_learns_the_reason_of_an_outage_after_a_restart(sender, tmp_path, caplog):
    async def cut_off(device):
        urls, device.config["urls"] = device.config["urls"], []
        await device.flush()
        device.config["urls"] = urls

    await start(sender, tmp_path, cut_off)
    await start(sender, tmp_path, Device.flush)
    assert "attempt to deliver failed: no node found" in await last_error(sender)
    assert "no node found" in caplog.text
    await start(sender, tmp_path, Device.flush)
    assert await last_error(sender) is None


async def test_losses_that_the_flash_cannot_record_reach_the_node(sender, tmp_path, capsys, monkeypatch):
    def full(*_):
        raise OSError(28)

    async def program(device):
        await device.flush()
        monkeypatch.setattr("shoal_mp.files.write", full)
        assert not any(device.emit("t", n, urgent=True) for n in range(3))
        await device.flush()

    await start(sender, tmp_path, program)
    assert "(OSError(28)), and 3 events were lost: remove files" in await last_error(sender)
    assert capsys.readouterr().out == "shoal: flash is full or failing: OSError(28)\n"


async def test_a_lack_of_memory_is_blamed_on_neither_the_flash_nor_the_network(
    sender, tmp_path, capsys, monkeypatch
):
    def exhausted(*_):
        raise MemoryError

    async def program(device):
        await device.flush()
        with monkeypatch.context() as patch:
            patch.setattr("shoal_mp.files.write", exhausted)
            assert not device.emit("t", 0, urgent=True)
            await device.flush()
            patch.setattr(device, "push", exhausted)
            device.emit("t", 1, urgent=True)
            await device.flush()

    await start(sender, tmp_path, program)
    assert "make its program use less memory" in await last_error(sender)
    logging, delivering = capsys.readouterr().out.splitlines()
    assert logging == "shoal: no memory to log: MemoryError()"
    assert delivering.endswith("Check the app's use of memory")


async def test_a_report_is_shortened_escaped_and_logged_once(sender, caplog):
    for _ in range(2):
        await sender.ask(rest=json.dumps({"flash_error": "\x1b\n" + "x" * 4000}).encode())
    [line] = [record.message for record in caplog.records if sender.name in record.message]
    assert line.endswith(await last_error(sender))
    assert line.isprintable()
    assert len(line) < 500


@pytest.mark.parametrize("report", [b"{", b'{"start_ms":-1}', b'{"error":"\xff"}'])
async def test_an_unreadable_report_does_not_stop_delivery(sender, report):
    assert (await sender.ask(rest=report)).status == 200
    assert "cannot be read" in await last_error(sender)
    assert await sender.send(1) == (200, 1)
