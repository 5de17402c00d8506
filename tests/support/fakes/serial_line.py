"""Runs real MicroPython behind a simulated serial line that can corrupt the data."""

import os
import select
import signal
import subprocess
import threading
import time
import tty
from contextlib import contextmanager

import psutil

from tests.support.fixtures.micropython import command


@contextmanager
def terminal():
    """Both ends of a new pseudo-terminal."""
    master, slave = os.openpty()
    tty.setraw(slave)
    try:
        yield master, slave
    finally:
        os.close(master)
        os.close(slave)


def _read_until(descriptor, text):
    printed = b""
    while text not in printed:
        assert select.select([descriptor], [], [], 30)[0], printed
        printed += os.read(descriptor, 4096)


def damaging(text: bytes, damaged: bytes, times=1):
    """Return a filter for serial data that replaces the first `times` occurrences of `text` with `damaged`."""

    def carry(data: bytes) -> bytes:
        nonlocal times
        if times and text in data:
            times -= 1
            return data.replace(text, damaged, 1)
        return data

    return carry


@contextmanager
def serial_port(flash, to_device=bytes, to_host=bytes, *, running=False):
    """Yield the serial port of a MicroPython REPL whose files are in `flash`.

    Restarting the device ends the MicroPython process. With `running`, the process first runs main.py, whose
    application has to print "running".
    """
    flash.mkdir(exist_ok=True)
    with terminal() as (host, port), terminal() as (device, console):
        process = subprocess.Popen(
            command(*(["-i", "main.py"] if running else []), heap="256k"),
            cwd=flash,
            env={"HOME": str(flash.parent)},
            stdin=console,
            stdout=console,
            stderr=console,
        )
        routes = {host: (device, to_device), device: (host, to_host)}

        def relay():
            nonlocal running
            while process.poll() is None:
                for source in select.select(routes, [], [], 0.02)[0]:
                    destination, carry = routes[source]
                    data = carry(os.read(source, 4096))
                    if running and b"\x03" in data:  # turn Ctrl-C into an interrupt, as a real board does
                        running = False
                        # Wait until the process is idle: MicroPython's unix port crashes if SIGINT arrives during
                        # garbage collection.
                        while psutil.Process(process.pid).status() == psutil.STATUS_RUNNING:
                            time.sleep(0.001)
                        process.send_signal(signal.SIGINT)
                        _read_until(device, b">>> ")
                    os.write(destination, data)

        _read_until(device, b"running" if running else b">>> ")
        thread = threading.Thread(target=relay)
        thread.start()
        try:
            yield os.ttyname(port)
            # The command under test must restart the device, which ends this process. Otherwise this wait times out.
            process.wait(10)
        finally:
            process.kill()
            thread.join()
