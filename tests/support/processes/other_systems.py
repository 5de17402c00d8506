"""Starts Python processes that lack what macOS or Windows lacks. Their children lack it too."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.processes.shoald import clean_environ

# These libraries decide by the system's name, so they are imported while it is still true.
_NOT_LINUX = """
import asyncio, concurrent.futures.thread, errno, fcntl, os, select, shutil, signal, socket, sys, tempfile, time
import psutil
def remove(module, names):
    for name in names.split():
        delattr(module, name)
vars(os).pop("memfd_create", None)  # Portable builds of Python lack it on Linux too.
remove(os, "O_DIRECT fdatasync posix_fadvise posix_fallocate sched_getaffinity")
os.process_cpu_count = os.cpu_count
del errno.EUCLEAN, socket.SOCK_NONBLOCK, time.CLOCK_BOOTTIME
"""
_WINDOWS = """
from filelock import lock_descriptor
for name in ("fcntl", "grp", "pwd", "resource"):
    sys.modules[name] = None
remove(os, "O_CLOEXEC O_DIRECTORY O_NOFOLLOW SEEK_DATA chown fchmod fchown fork geteuid getloadavg getuid major")
remove(os, "pread preadv pwrite register_at_fork statvfs tcgetpgrp uname")
remove(signal, "SIGCONT SIGHUP SIGKILL SIGSTOP SIGUSR1 SIGUSR2")
del select.poll, time.clock_gettime_ns
del asyncio.SelectorEventLoop.add_signal_handler, asyncio.SelectorEventLoop.remove_signal_handler
sys.stdin.reconfigure(encoding="cp1252")
sys.stdout.reconfigure(encoding="cp1252", newline="\\r\\n")
"""
SYSTEMS = {"macOS": _NOT_LINUX, "Windows": _NOT_LINUX + _WINDOWS}
SHOAL = ("-m", "shoal_host.cli")


class OtherSystem:
    """One of `SYSTEMS`. Its processes get `environ`."""

    def __init__(self, name: str, scratch: Path) -> None:
        (scratch / "sitecustomize.py").write_text(SYSTEMS[name])
        self.environ = clean_environ() | {"PYTHONPATH": str(scratch)}

    def python(self, *arguments: str, code: int = 0) -> str:
        """Run Python, check its exit code, and return its output."""
        done = subprocess.run(
            [sys.executable, *arguments], env=self.environ, input=b"", capture_output=True, check=False
        )
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == code, output
        assert "sitecustomize" not in output
        return output

    def shoal(self, line: str, code: int = 0) -> str:
        """Run `shoal` through its entry point."""
        return self.python(*SHOAL, *line.split(), code=code)
