"""Tests for packaging MicroPython applications that contain native, viper or assembler code."""

import pytest

from shoal_host.mp.releases import application_files
from shoal_host.terminal.exits import Failure

DRIVERS = {
    "native": "def f(x):\n    return x",
    "viper": "def f(x: ptr8) -> int:\n    return x[0]",
    "asm_thumb": "def f(r0):\n    add(r0, r0, r0)",
    "asm_xtensa": "def f(a2):\n    add(a2, a2, a2)",
    "asm_rv32": "def f(a0):\n    add(a0, a0, a0)",
}


def files_with(directory, driver):
    (directory / "app.py").write_text("import driver\n")
    (directory / "driver.py").write_text(driver)
    return application_files(directory, compiled=True)


@pytest.mark.parametrize("kind", DRIVERS)
def test_only_the_file_with_machine_code_stays_source(tmp_path, kind):
    driver = f"@micropython.{kind}\n{DRIVERS[kind]}\n"
    files = files_with(tmp_path, driver)
    assert (sorted(files), files["driver.py"]) == (["app.mpy", "driver.py"], driver.encode())


@pytest.mark.parametrize(
    ("driver", "message"),
    [
        ("@micropython.viper\ndef f(x: ptr8) -> int:\n    return x\n", "ViperTypeError"),
        ("@micropython.asm_rv32\ndef f(a0):\n    nonsense(a0)\n", "nonsense"),
        ("@micropython.fast\ndef f():\n    pass\n", "invalid micropython decorator"),
    ],
)
def test_a_mistake_in_such_a_file_is_named(tmp_path, driver, message):
    with pytest.raises(Failure, match=message):
        files_with(tmp_path, driver)
