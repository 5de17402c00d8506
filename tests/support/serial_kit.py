"""The real MicroPython at the end of a serial line that can damage what it carries."""

import os
import select
import subprocess
import threading
import tty
from contextlib import contextmanager

from micropython_kit import command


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


def damaging(text: bytes, damaged: bytes, times=1):
    """A line that changes `text` the first `times` times that it passes."""

    def carry(data: bytes) -> bytes:
        nonlocal times
        if times and text in data:
            times -= 1
            return data.replace(text, damaged, 1)
        return data

    return carry


@contextmanager
def serial_port(flash, to_device=bytes, to_host=bytes):
    """Yield the port of a REPL whose files are in `flash`. The unix port takes a restart for the end."""
    flash.mkdir(exist_ok=True)
    with terminal() as (host, port), terminal() as (device, console):
        process = subprocess.Popen(
            command(heap="128k"),
            cwd=flash,
            env={"HOME": str(flash.parent)},
            stdin=console,
            stdout=console,
            stderr=console,
        )
        routes = {host: (device, to_device), device: (host, to_host)}

        def relay():
            while process.poll() is None:
                for source in select.select(routes, [], [], 0.02)[0]:
                    destination, carry = routes[source]
                    os.write(destination, carry(os.read(source, 4096)))

        greeting = b""
        while not greeting.endswith(b">>> "):
            greeting += os.read(device, 4096)
        thread = threading.Thread(target=relay)
        thread.start()
        try:
            yield os.ttyname(port)
            process.wait(10)  # fails unless the command has restarted the device
        finally:
            process.kill()
            thread.join()
