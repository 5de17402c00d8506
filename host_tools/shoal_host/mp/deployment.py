"""Installs shoal's client, its settings and an application on a device, leaving the event log untouched."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

import shoal_mp
from shoal_host.mp.device_files import DeviceFiles
from shoal_host.mp.releases import application_files, compile_module
from shoal_host.mp.settings import SETTINGS_FILE, Identity, Settings
from shoal_host.terminal.exits import CONFLICT, USAGE, Failure
from shoal_mp import slots

OLDEST_MICROPYTHON: Final = (1, 22)
"""The first version whose `asyncio.open_connection` has the argument `ssl`, which the client always passes."""

_PACKAGE: Final = Path(shoal_mp.__file__).parent
_LIBRARY: Final = "lib/shoal_mp"
MAIN: Final = b"""\
import sys
import time

sys.path.insert(0, "lib")  # the unix port does not search lib by default
try:
    import shoal_mp.boot

    shoal_mp.boot.run()
except (Exception, SystemExit) as error:  # only Ctrl-C may leave a board at the prompt
    if sys.platform not in ("esp32", "rp2"):
        raise
    import machine

    sys.print_exception(error)
    time.sleep(5)
    machine.reset()
"""


class Program(NamedTuple):
    """The files of the client library and of the application, each as a map from file name to contents."""

    library: dict[str, bytes]
    application: dict[str, bytes]


def check_micropython(version: tuple[int, ...]) -> None:
    """Raise Failure if the client cannot run on this version of MicroPython."""
    if version < OLDEST_MICROPYTHON:
        found, oldest = (".".join(map(str, each)) for each in (version, OLDEST_MICROPYTHON))
        raise Failure(
            f"the device has MicroPython {found}, but the client needs {oldest} or later: "
            "install a newer one with `shoal mp flash`",
            USAGE,
        )


def compiler_bytecode_version() -> int:
    """Return the bytecode version of the local mpy-cross, read from the second byte of a compiled file."""
    return compile_module(_PACKAGE / "__init__.py")[1]


def library_files(*, compiled: bool) -> dict[str, bytes]:
    """Map each file name of the client library to its contents. Compiled files omit debug data to save space."""
    sources = sorted(_PACKAGE.glob("*.py"))
    if compiled:
        return {f"{path.stem}.mpy": compile_module(path, "-O3", "-s", "") for path in sources}
    return {path.name: path.read_bytes() for path in sources}


def read_program(app_dir: Path, *, compiled: bool) -> Program:
    """Read the files of the client library and the application. Raises Failure if the application is invalid."""
    return Program(library_files(compiled=compiled), application_files(app_dir, compiled=compiled))


def initial_files(settings: Settings, program: Program) -> dict[str, bytes]:
    """Map the path of each file that a new device needs to its contents."""
    return {
        SETTINGS_FILE: settings.for_device(None),
        "main.py": MAIN,
        **{f"{_LIBRARY}/{name}": content for name, content in program.library.items()},
        **{f"{slots.decode()['slot']}/{name}": content for name, content in program.application.items()},
    }


def deploy_to(
    files: DeviceFiles, settings: Settings, program: Program, step: Callable[[str], None], *, rename: bool
) -> str:
    """Install the application in the device's inactive slot, and activate that slot.

    Returns the slot's name. Raises Failure, OSError.
    """
    present = _identity(files)
    if present and present.name != settings.name and not rename:
        raise Failure(
            f"this device is {present.name}: add --rename to change its name to {settings.name}", CONFLICT
        )
    active, version = _confirmed(files)
    idle = slots.other(active)
    files.write(SETTINGS_FILE, settings.for_device(present))
    # The idle slot is about to be overwritten. Reactivate the confirmed slot first, to cancel any unconfirmed update in
    # the idle slot.
    _activate(files, active, version)
    _sync_directory(files, idle, program.application, step)
    # The client has no second slot. It is replaced file by file, so an interruption can leave a mix of versions.
    _sync_directory(files, _LIBRARY, program.library, step)
    if (main := files.read("main.py")) and _without_comments(main) != _without_comments(MAIN):
        step("keeping the previous main.py as main.old")
        files.write("main.old", main)
    files.write("main.py", MAIN)
    _activate(files, idle, version)
    return idle


def _without_comments(source: bytes) -> bytes:
    """Remove end-of-line comments, which are the only difference between older versions of main.py and this one."""
    return re.sub(rb"  # .*", b"", source)


def _activate(files: DeviceFiles, slot: str, version: int) -> None:
    files.write(slots.STATE_FILE, msgspec.json.encode({"slot": slot, "version": version}))


def _identity(files: DeviceFiles) -> Identity | None:
    try:
        return msgspec.json.decode(files.read(SETTINGS_FILE) or b"null", type=Identity | None)
    except (msgspec.DecodeError, UnicodeError):
        return None  # the file is damaged; deploying rewrites it


def _confirmed(files: DeviceFiles) -> tuple[str, int]:
    try:
        state = slots.decode(files.read(slots.STATE_FILE) or "")
    except (ValueError, TypeError):
        state = slots.decode()  # fall back to the default state, as the device itself does
    return state["slot"], state["version"]


def _sync_directory(
    files: DeviceFiles, directory: str, wanted: Mapping[str, bytes], step: Callable[[str], None]
) -> None:
    for number, (name, content) in enumerate(wanted.items(), 1):
        step(f"copying {directory}/{name} ({number} of {len(wanted)})")
        files.write(f"{directory}/{name}", content)
    for name in files.names(directory):
        if name not in wanted:  # remove stale files: MicroPython would prefer an old .py to a new .mpy
            files.remove(f"{directory}/{name}")
