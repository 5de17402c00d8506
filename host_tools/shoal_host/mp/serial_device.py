"""Accesses a device's files over a serial port. The line has no checksums, so files are verified by hash."""

from __future__ import annotations

import errno
import io
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, redirect_stdout, suppress
from hashlib import sha256
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final, TypeVar

from shoal.base.portable.files import group_of, is_com_port
from shoal_host.terminal.exits import UNAVAILABLE, USAGE, Failure

if TYPE_CHECKING:
    from mpremote.transport_serial import SerialTransport

TRIES: Final = 3
TIMEOUT_S: Final = 3.0
WAKE_S: Final = 90.0
"""How long to wait for a chip that sleeps. The guide's example sleeps for a minute."""
_INTERRUPT_S: Final = 0.5
"""A chip may be awake for only two seconds. Quicker interrupts could hit it while it saves its events."""
_PARTIAL: Final = "deploy.tmp"
_SOFT_RESET: Final = b"\x04"

T = TypeVar("T")


def serial_ports() -> list[dict[str, str]]:
    """List the USB serial ports of this machine, without opening them."""
    from serial.tools.list_ports import comports

    return [{"port": port.device, "description": port.description} for port in sorted(comports()) if port.vid]


def check_port(port: Path) -> None:
    """Raise Failure unless `port` is a serial port that this user may open."""
    if is_com_port(port):
        return
    if not port.is_char_device():
        raise Failure(
            f"{port} is not a serial port: `shoal mp list` shows the connected ones. "
            "If the chip sleeps, its port may return only when you reset it",
            USAGE,
        )
    if not os.access(port, os.R_OK | os.W_OK):
        raise Failure(
            f"you do not have permission to open {port}: join the group {group_of(port)}, and log in again"
        )


@contextmanager
def serial_device(port: Path) -> Iterator[SerialDevice]:
    """Interrupt the device's program, and restart it when the block ends. Raises Failure."""
    from mpremote.transport import TransportError
    from mpremote.transport_serial import SerialTransport

    check_port(port)
    try:
        transport = SerialTransport(str(port), timeout=TIMEOUT_S)
    except TransportError as error:
        raise Failure(f"{port} cannot be opened: close other programs that use it", UNAVAILABLE) from error
    with closing(transport.serial):
        transport.serial.write_timeout = TIMEOUT_S
        try:
            yield SerialDevice(transport)
        finally:
            with suppress(OSError):  # an unplugged device needs no reset: it restarts when powered again
                transport.exit_raw_repl()
                transport.serial.write(_SOFT_RESET)


class SerialDevice:
    """Implements `DeviceFiles` over MicroPython's raw REPL. `retries` counts the failed attempts."""

    def __init__(self, transport: SerialTransport) -> None:
        self._transport = transport
        self.retries = 0

    def wait_until_awake(self, say: Callable[[str], None]) -> None:
        """Interrupt the device until it responds, and `say` why if that takes long. Raises Failure."""
        if self._interrupts(TIMEOUT_S):
            return
        say(f"waiting up to {WAKE_S:.0f} s for the chip to wake; its reset button is quicker")
        deadline = time.monotonic() + WAKE_S
        while not self._interrupts(_INTERRUPT_S):
            if time.monotonic() >= deadline:
                raise self._no_response()

    def _interrupts(self, timeout_s: float) -> bool:
        """Interrupt the device once, and return whether it has responded in time."""
        from mpremote.transport import TransportError

        line = self._transport.serial
        try:
            if not line.is_open:
                line.open()
            line.timeout = timeout_s
            with redirect_stdout(io.StringIO()):
                self._transport.enter_raw_repl(soft_reset=False, timeout_overall=timeout_s)
            line.timeout = TIMEOUT_S
        except TransportError:
            return False
        except OSError:
            # A chip that is its own USB device takes the port away while it sleeps or resets.
            line.close()
            time.sleep(_INTERRUPT_S)
            return False
        return True

    def bytecode_version(self) -> int:
        """Return the .mpy version that the device can load, or 0 if it cannot load .mpy files."""
        expression = "getattr(__import__('sys').implementation, '_mpy', 0) & 255"
        return self._retrying("ask for the version", lambda: int(self._transport.eval(expression)))

    def micropython_version(self) -> tuple[int, ...]:
        """Return the major, minor and patch number of the device's MicroPython."""
        expression = "__import__('sys').implementation.version[:3]"
        return self._retrying(
            "ask for the version", lambda: _query_twice(lambda: tuple(self._transport.eval(expression)))
        )

    def names(self, directory: str) -> list[str]:
        def attempt() -> list[str]:
            entries = self._transport.fs_listdir(directory) if self._transport.fs_isdir(directory) else []
            return sorted(entry.name for entry in entries if not stat.S_ISDIR(entry.st_mode))

        return self._retrying(f"list {directory}", lambda: _query_twice(attempt))

    def read(self, path: str) -> bytes | None:
        def attempt() -> bytes | None:
            if not _query_twice(lambda: self._transport.fs_exists(path)):
                return None
            content = bytes(self._transport.fs_readfile(path))
            self._verify(path, content)
            return content

        return self._retrying(f"read {path}", attempt)

    def write(self, path: str, content: bytes) -> None:
        def attempt() -> None:
            if self._transport.fs_exists(path) and self._has_content(path, content):
                return
            for directory in map(str, reversed(PurePosixPath(path).parents[:-1])):
                if not self._transport.fs_isdir(directory):
                    self._transport.fs_mkdir(directory)
            self._transport.fs_writefile(_PARTIAL, content)
            self._verify(_PARTIAL, content)
            self._transport.exec(f"import os\nos.rename({_PARTIAL!r}, {path!r})")
            # Verify again, as the serial link may have corrupted the rename command.
            self._verify(path, content)

        self._retrying(f"write {path}", attempt)

    def remove(self, path: str) -> None:
        def attempt() -> None:
            if _query_twice(lambda: self._transport.fs_exists(path)):
                self._transport.fs_rmfile(path)

        self._retrying(f"remove {path}", attempt)

    def _has_content(self, path: str, content: bytes) -> bool:
        return bool(self._transport.fs_hashfile(path, "sha256") == sha256(content).digest())

    def _verify(self, path: str, content: bytes) -> None:
        if not self._has_content(path, content):
            raise ValueError("the copy differs from the original")

    def _retrying(self, what: str, attempt: Callable[[], T]) -> T:
        from mpremote.transport import TransportError

        for _ in range(TRIES):
            try:
                with redirect_stdout(io.StringIO()):  # silence mpremote, which prints unexpected responses
                    if not self._transport.in_raw_repl:
                        self._transport.enter_raw_repl(soft_reset=False, timeout_overall=TIMEOUT_S)
                    return attempt()
            # mpremote raises ValueError, SyntaxError or struct.error when it parses a corrupted response.
            except (TransportError, OSError, ValueError, SyntaxError, struct.error) as error:
                failure = self._explain(what, error)
            self._transport.in_raw_repl = False
            self.retries += 1
        raise failure

    def _no_response(self) -> Failure:
        return Failure(
            f"MicroPython does not respond on {self._transport.device_name}. If the chip sleeps, try again and press "
            "its reset button meanwhile. Otherwise check the cable. A new device needs `shoal mp flash` first",
            UNAVAILABLE,
        )

    def _explain(self, what: str, error: Exception) -> Failure:
        port = self._transport.device_name
        if not self._transport.in_raw_repl:
            return self._no_response()
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            return Failure(f"cannot {what}, because the device's flash is full: remove files with mpremote")
        return Failure(f"cannot {what} on {port} in {TRIES} tries ({error}): try again with another cable")


def _query_twice(ask: Callable[[], T]) -> T:
    """Call `ask` twice and return the result. Raises ValueError if the two results differ.

    A difference means that data was corrupted on the serial line.
    """
    result = ask()
    if ask() != result:
        raise ValueError("the device gave different responses to the same request")
    return result
