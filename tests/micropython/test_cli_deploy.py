"""`shoal mp deploy`, `image` and `logs`, with the real mpremote, MicroPython and littlefs.

A deployment keeps a microcontroller's log and rotated key, and switches only to verified files.
"""

import json
import os
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from shoal_host.mp.images import BOARDS
from shoal_host.mp.serial_device import serial_device
from shoal_host.mp.settings import Settings, save_settings
from shoal_mp.log import Log
from tests.support.fakes.device_sender import payload
from tests.support.fakes.serial_line import damaging, serial_port, terminal
from tests.support.fixtures import micropython
from tests.support.fixtures.micropython import needs_micropython
from tests.support.fixtures.mp_cli import KEYS, edit_json, mp, mp_json, read_json, write_app

SETTINGS = Settings("barn", "11" * 32, "id", (), "default", (), discovery=False)
DEPLOY = ("deploy", "barn", "app")
TO_FOLDER = (*DEPLOY, "--folder", "flash")


@pytest.fixture(autouse=True)
def flash(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_settings(KEYS, SETTINGS)
    write_app()
    return tmp_path / "flash"


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.slow
@needs_micropython
def test_a_damaged_byte_is_sent_again_and_the_log_and_the_running_slot_stay(flash):
    assert mp_json(*TO_FOLDER)["slot"] == "b"
    Log("flash/log").append([payload(1)])
    before = contents(flash / "log") | contents(flash / "b")
    write_app("QQQQQQ")
    with serial_port(flash, damaging(b"QQQ", b"QRQ")) as port:
        assert mp_json(*DEPLOY, "--port", port) == {
            "name": "barn",
            "slot": "a",
            "compiled": True,
            "retries": 1,
        }
    assert contents(flash / "log") | contents(flash / "b") == before
    assert read_json("flash/boot.st")["slot"] == "a"
    assert {path.suffix for path in contents(flash / "lib")} == {".mpy"}
    code = "import shoal_mp.boot, app; print(app.MARKER)"
    assert micropython.run(code, flash / "a", library=flash / "lib") == "QQQQQQ\n"


@pytest.mark.slow
@needs_micropython
def test_a_line_that_keeps_failing_leaves_the_confirmed_application(flash):
    mp(*TO_FOLDER)
    edit_json("flash/boot.st", version=4, trial=5)
    write_app("QQQQQQ")
    with serial_port(flash, damaging(b"QQQ", b"QRQ", times=99)) as port:
        assert "cannot write a/app.mpy" in mp(*DEPLOY, "--port", port, code=1)
    assert read_json("flash/boot.st") == {"slot": "b", "version": 4}
    assert not (flash / "a/app.mpy").exists()


@pytest.mark.slow
@needs_micropython
def test_a_device_that_loads_no_bytecode_gets_sources(flash):
    mp(*TO_FOLDER)
    with serial_port(flash, damaging(b"'_mpy'", b"'_xyz'", times=99)) as port:
        assert "as .py files" in mp(*DEPLOY, "--port", port)
    assert (flash / "a/app.py").read_text() == Path("app/app.py").read_text()


@needs_micropython
def test_a_micropython_that_is_too_old_is_refused_before_anything_is_written(flash):
    with serial_port(flash, damaging(b"version[:3]", b"x if 0 else(1,21,0)", times=99)) as port:
        assert "has MicroPython 1.21.0, but the client needs 1.22" in mp(*DEPLOY, "--port", port, code=2)
    assert not contents(flash)


@needs_micropython
@pytest.mark.parametrize(
    ("direction", "text", "damaged"),
    [
        ("to_host", b"Q", b"R"),
        ("to_host", b"'", b"("),
        ("to_device", b"secret", b"secres"),
        ("to_device", b"open", b"opem"),
    ],
)
def test_reading_survives_damage_in_both_directions(flash, direction, text, damaged):
    with (
        serial_port(flash, **{direction: damaging(text, damaged)}) as port,
        serial_device(Path(port)) as device,
    ):
        (flash / "secret").write_bytes(b"Q")
        assert (device.read("secret"), device.retries) == (b"Q", 1)


@pytest.mark.slow
@needs_micropython
def test_a_deployment_waits_for_a_chip_that_sleeps(flash):
    interrupts = 0

    def asleep(data):
        nonlocal interrupts
        interrupts += data.count(b"\x03")
        return data if interrupts > 4 else b""

    with serial_port(flash, asleep) as port:
        assert "its reset button is quicker" in mp(*DEPLOY, "--port", port)
    assert (flash / "b/app.mpy").exists()


@needs_micropython
def test_a_port_that_has_vanished_is_opened_again(flash, tmp_path):
    link = tmp_path / "usb"

    def plug_in(_text):
        link.unlink()
        link.symlink_to(port)

    with serial_port(flash) as port, ExitStack() as before_reset:
        link.symlink_to(os.ttyname(before_reset.enter_context(terminal())[1]))
        with serial_device(link) as device:
            before_reset.close()
            device.wait_until_awake(plug_in)
            assert device.micropython_version() >= (1, 22)


@pytest.mark.slow
def test_a_silent_port_times_out(monkeypatch):
    monkeypatch.setattr("shoal_host.mp.serial_device.WAKE_S", 1)
    with terminal() as (_, port):
        assert "does not respond" in mp_json(*DEPLOY, "--port", os.ttyname(port), code=5)["error"]["detail"]


def test_a_port_in_use_is_named():
    with terminal() as (_, port), serial_device(Path(os.ttyname(port))):
        assert "close other programs" in mp(*DEPLOY, "--port", os.ttyname(port), code=5)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("deploy barn app", 2, "either --port"),
        ("deploy barn app --port p --folder f", 2, "either --port"),
        ("deploy barn app --port missing", 2, "not a serial port"),
        ("deploy barn app --port app/app.py", 2, "not a serial port"),
        ("deploy barn app --folder .", 2, "has other files"),
        ("deploy barn app --folder shoal-mp/devices/barn", 2, "has other files"),
        ("deploy barn . --folder f", 2, "app.py"),
        ("deploy shed app --folder f", 4, "shoal mp provision shed"),
        ("deploy ../barn app --folder f", 2, "up to 32 letters"),
        ("image barn app app/app.py --board pico-w --source", 2, "already exists"),
        ("image barn app x.uf2 --board esp32-4mb --source", 2, "takes no UF2"),
        ("logs app", 4, "has not run"),
        ("logs app/app.py", 2, "no littlefs"),
    ],
)
def test_mistakes_are_explained_and_change_nothing(tmp_path, arguments, code, message):
    before = contents(tmp_path)
    assert message in mp(*arguments.split(), code=code)
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    "edit", [{"key": "11"}, {"log": {"full": "stop"}}, {"discovery": True}, {"name": "x"}, {"lg": 1}]
)
def test_settings_that_would_stop_the_device_are_refused(edit):
    edit_json(KEYS / "devices/barn/dev.json", **edit)
    assert "barn/dev.json" in mp(*TO_FOLDER, code=2)


def test_another_device_is_renamed_only_on_request():
    mp(*TO_FOLDER)
    edit_json("flash/dev.json", name="shed", key="22" * 32, key_id="other")
    assert "this device is shed" in mp(*TO_FOLDER, code=3)
    mp(*TO_FOLDER, "--rename")
    assert read_json("flash/dev.json")["key"] == SETTINGS.key


def test_damaged_files_are_repaired_and_a_foreign_main_is_kept(flash):
    mp(*TO_FOLDER)
    for name in ("dev.json", "boot.st", "main.py"):
        (flash / name).write_bytes(b"\xff{")
    mp(*TO_FOLDER)
    assert read_json("flash/dev.json")["key"] == SETTINGS.key
    assert (flash / "main.old").read_bytes() == b"\xff{"


@pytest.mark.parametrize(
    ("module", "arguments"),
    [
        ("littlefs", "logs app/app.py"),
        ("mpremote.transport", "deploy barn app --port p"),
        ("mpy_cross", "deploy barn app --folder f"),
    ],
)
def test_a_missing_extra_is_installed_from_the_clone(monkeypatch, module, arguments):
    monkeypatch.setitem(sys.modules, module, None)
    assert 'pip install "littlefs-python' in mp(*arguments.split(), code=2)


RUN_FROM_IMAGE = """
import sys
from faulty_flash import Flash
with open("barn.bin", "rb") as file:
    flash = Flash(progsize=%d, image=file.read(%d))
with flash:
    sys.path[:] = [".frozen", "lib", "a"]
    import app, shoal_mp.device
    shoal_mp.device.Device().emit("found", app.MARKER, urgent=True)
with open("dump.bin", "wb") as file:
    file.write(bytes(8192))
    file.write(flash.data)
"""


@needs_micropython
@pytest.mark.parametrize(
    ("board", "size"),
    [("pico-w", 848 * 1024), pytest.param("esp32-4mb", 2048 * 1024, marks=pytest.mark.soak)],
)
def test_micropython_runs_from_an_image_and_its_log_is_read_back(tmp_path, board, size):
    assert mp_json("image", "barn", "app", "barn.bin", "--board", board)["bytes"] == size
    assert Path("barn.bin").stat().st_mode & 0o777 == 0o600
    micropython.run(RUN_FROM_IMAGE % (BOARDS[board].program_bytes, size), tmp_path, heap="8m")
    assert mp("logs", "dump.bin").endswith('found  "first"\n')
    for length in (size, 20_000, 8300):
        os.truncate("dump.bin", length)
        assert "read the flash" in mp("logs", "dump.bin", code=7)


def test_an_esp32_image_is_to_be_written_only_after_a_check_of_the_partition():
    output = mp("image", "barn", "app", "barn.bin", "--board", "esp32-8mb", "--source")
    assert "== (0x200000, 0x600000)' && esptool" in output


def test_a_uf2_image_covers_the_end_of_the_flash():
    mp("image", "barn", "app", "barn.uf2", "--board", "pico-w", "--source")
    content = Path("barn.uf2").read_bytes()
    assert [int.from_bytes(content[at + 12 : at + 16], "little") for at in (0, -512)] == [
        0x1012C000,
        0x101FFF00,
    ]
    assert content[40:48] == b"littlefs"


def test_an_application_that_does_not_fit_gives_no_image():
    Path("app/table").write_bytes(bytes(900_000))
    assert "do not fit" in mp("image", "barn", "app", "barn.bin", "--board", "pico-w", "--source", code=2)
    assert not Path("barn.bin").exists()


def test_logs_show_bad_records_and_escape_control_characters():
    hostile = payload('"\x9b2J"'.encode(), "s\n", b"\x1b[2J", time=(2, 0, 2**62))
    Log("log").append([hostile, payload(b"\x1b"), payload(77777), payload(b"\xa1\x61a\x01", form=1), b"x"])
    (segment,) = Path("log").glob("[0-9]*")
    segment.write_bytes(segment.read_bytes().replace(b"77777", b"77787"))
    text, documents = mp("logs", ".").splitlines(), mp("logs", ".", "--json").splitlines()
    assert all(line.isprintable() for line in text + documents)
    assert text[2] == "3  the records 3 to 3 are damaged or missing"
    assert [json.loads(line).get("data") for line in documents] == ["\x9b2J", None, None, {"a": 1}, None]


@needs_micropython
def test_the_log_of_a_running_device_includes_what_was_still_in_memory(flash):
    Path("app/app.py").write_text("async def main(device):\n    device.emit('t', 7)\n    print('running')\n")
    mp(*TO_FOLDER)
    with serial_port(flash, running=True) as port:
        lines = mp("logs", port, "--json").splitlines()
    assert [json.loads(line)["event_type"] for line in lines] == ["device.booted", "t"]
