"""Reading, compiling and signing an application for microcontrollers."""

import pytest

from shoal_host.mp.deep_sleep import deep_sleep_warnings
from shoal_host.mp.releases import application_files, release_key, signed_release
from shoal_host.terminal import risks
from shoal_host.terminal.exits import Failure
from tests.support.fixtures.cli import run


def application(directory, files):
    for name, data in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(data)
    return directory


def test_the_key_is_private_and_never_replaced(tmp_path):
    assert release_key(tmp_path).public_key() == release_key(tmp_path).public_key()
    assert (tmp_path / "release.key").stat().st_mode & 0o777 == 0o600
    (tmp_path / "release.key").write_bytes(b"")
    with pytest.raises(Failure, match="restore it"):
        release_key(tmp_path)


def test_sources_are_normalised_data_is_kept_and_hidden_files_are_left_out(tmp_path):
    application(
        tmp_path, {"app.py": b"\xef\xbb\xbfx = 1\r\n", "data": b"\r\n", ".env": b"", "__pycache__/a": b""}
    )
    assert application_files(tmp_path, compiled=False) == {"app.py": b"x = 1\n", "data": b"\r\n"}
    assert application_files(tmp_path, compiled=True)["app.mpy"].startswith(b"M\x06")


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"main.py": b""}, "needs a file app.py"),
        ({"app.py": b"\ndef f(:"}, "app.py: line 2: SyntaxError"),
        ({"app.py": b"# \xe4"}, "line 1 is not UTF-8"),
        ({"app.py": b"", "lib/x.py": b""}, "may not have subdirectories"),
        ({"app.py": b"", "my notes": b""}, "rename"),
        ({"app.py": b"", "app.mpy": b""}, "same module"),
        ({"app.py": b"", "release.key": b""}, "secret"),
    ],
)
def test_a_mistake_in_an_application_is_explained(tmp_path, files, message):
    with pytest.raises(Failure, match=message):
        application_files(application(tmp_path, files), compiled=False)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"app.py": bytes(256 * 1024 + 1)}, "262,145 bytes"),
        ({f"{number}.py": b"" for number in range(60)}, "too many"),
        ({"app.mpy": b"M\6", "driver.mpy": b"M\5"}, "different versions"),
    ],
)
def test_a_release_that_no_device_could_use_is_not_signed(tmp_path, files, message):
    with pytest.raises(Failure, match=message):
        signed_release(files, "default", 1, release_key(tmp_path))


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        (b"import machine\nmachine.deepsleep(1)", True),
        (b"import time, umachine as m\nsleep = m.deepsleep", True),
        (b"from machine import Pin, deepsleep as nap\nnap()", True),
        (b"from machine import *\ndeepsleep()", True),
        (b"import machine  # no machine.deepsleep()\nprint('machine.deepsleep(1) \\d')", False),
        (b"import machine\ndisplay.deepsleep()\nmachine.lightsleep(1)", False),
    ],
)
def test_deep_sleep_is_found_under_any_name(source, is_found):
    found = deep_sleep_warnings({"power.py": source, "notes.txt": b"machine.deepsleep()"})
    assert ["(power.py, line 2)" in each and "return 60" in each for each in found] == [True] * is_found


def test_deep_sleep_is_found_in_bytecode(tmp_path):
    application(tmp_path, {"app.py": b"import machine\nmachine.deepsleep(1)"})
    assert "probably in app.mpy" in deep_sleep_warnings(application_files(tmp_path, compiled=True))[0]


@pytest.mark.parametrize("on_terminal", [False, True])
@pytest.mark.parametrize(
    "command", ["release app", "deploy barn app --folder out", "image barn app out --board pico-w"]
)
def test_deep_sleep_needs_a_yes(command, on_terminal, tmp_path, monkeypatch):
    def go_on(*_arguments, **_options):
        raise Failure("went on")

    monkeypatch.chdir(tmp_path)
    application(tmp_path, {"app/app.py": b"import machine\nmachine.deepsleep(1)"})
    monkeypatch.setattr("shoal_host.commands.firmware.mp.deploy.load_settings", lambda *_: None)
    for module in ("deploy", "release"):
        monkeypatch.setattr(f"shoal_host.commands.firmware.mp.{module}.steps", go_on)
    monkeypatch.setattr(risks, "can_ask", lambda: on_terminal)
    monkeypatch.setattr(risks, "ask_yes_no", lambda _: False)
    printed = run("mp", *command.split()).stderr
    assert "machine.deepsleep (app.py, line 2)" in printed
    assert "nothing was changed" in printed
    agreed = run("mp", *command.split(), "--yes").stderr
    assert ("machine.deepsleep" in agreed, "went on" in agreed) == (True, True)
    assert on_terminal or run("mp", *command.split(), "--json").stderr.startswith('{"error"')
