"""Standard input and output, and the shell behind them."""

from __future__ import annotations

import errno
import importlib
import io
import os
import select
import shlex
import stat
import sys
from collections.abc import Mapping
from typing import Any

from shoal.base.portable.machine import IS_POSIX, any_os, fcntl


def use_plain_streams() -> None:
    """Give pipes and redirected files UTF-8 and Unix line ends on Windows, whose default is a code page and CRLF."""
    if IS_POSIX:
        return
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(encoding="utf-8-sig", errors=sys.stdin.errors)  # PowerShell may send the mark
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors=stream.errors, newline="\n")


def is_broken_pipe(error: OSError) -> bool:
    """Return whether `error` means that the reader of stdout has gone. Windows reports that as EINVAL."""
    if not IS_POSIX and error.errno == errno.EINVAL:
        try:
            sys.stdout.flush()
        except OSError:
            return True
    return isinstance(error, BrokenPipeError)


def wait_until_writable(descriptor: int, timeout_ms: int) -> bool:
    """Return whether a descriptor becomes writable in time. Windows cannot tell, so there it always counts as such."""
    if not IS_POSIX:
        return True
    any_select: Any = select
    poll = any_select.poll()
    poll.register(descriptor, any_select.POLLOUT)
    return bool(poll.poll(timeout_ms))


def is_read(descriptor: int) -> bool:
    """Return whether the reader of a pipe or socket has taken all that was written. Raises BrokenPipeError.

    Any other file counts as read, and so does every file on Windows, which cannot tell.
    """
    status = os.fstat(descriptor)
    is_pipe = stat.S_ISFIFO(status.st_mode)
    if not IS_POSIX or not (is_pipe or (stat.S_ISSOCK(status.st_mode) and sys.platform == "linux")):
        return True
    termios: Any = importlib.import_module("termios")
    any_select: Any = select
    poll = any_select.poll()
    poll.register(descriptor, any_select.POLLOUT)

    def has(flags: int) -> bool:
        return any(events & flags for _, events in poll.poll(0))

    # This is asked first, because a reader may take the rest and exit between the two questions.
    is_gone = has(any_select.POLLERR | any_select.POLLHUP)
    unread = fcntl.ioctl(descriptor, termios.FIONREAD if is_pipe else termios.TIOCOUTQ, bytes(4))
    # macOS gives the content of a pipe as its size. A socket that is closed with unread data is emptied, with an error.
    if not (any(unread) or status.st_size or (not is_pipe and has(any_select.POLLERR))):
        return True
    if is_gone:
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
    return False


def append_always(descriptor: int) -> None:
    """Put an open file in append mode, except on Windows."""
    if IS_POSIX:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)


def is_in_background() -> bool:
    """Return whether reading from the terminal at stdin would stop this process."""
    try:
        return hasattr(os, "tcgetpgrp") and bool(os.tcgetpgrp(sys.stdin.fileno()) != any_os.getpgrp())
    except OSError:  # it is not the controlling terminal, so it may always be read
        return False


def export_line(variables: Mapping[str, str]) -> str:
    """Return the command that sets environment variables: for sh, or for PowerShell on Windows."""
    if IS_POSIX:
        return "export " + " ".join(f"{name}={shlex.quote(value)}" for name, value in variables.items())
    return "; ".join(
        "$env:{}='{}'".format(name, value.replace("'", "''")) for name, value in variables.items()
    )
