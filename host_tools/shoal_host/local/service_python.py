"""Checks that a systemd service can run the Python environment in which shoal is installed."""

from __future__ import annotations

import os
import re
import stat
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

import shoal
from shoal_host.terminal.exits import USAGE, Failure

HOMES: Final = ("/home", "/root", "/run/user")
TEMPORARY: Final = ("/tmp", "/var/tmp")  # noqa: S108 - only compared
_HIDDEN: Final = HOMES + TEMPORARY
"""The directories that ProtectHome= and PrivateTmp= hide from a service."""


class Installation(NamedTuple):
    """A Python environment in which shoal is installed.

    `libraries` lists a few sample module files, to check that the systemd services have permission to read them.
    """

    python: Path
    shoald: Path
    libraries: tuple[Path, ...] = ()


def this_installation() -> Installation:
    """Return the paths of the Python installation that runs this process."""
    # Locate each library separately, because `pip install --editable` or `--user` may put it outside the virtual
    # environment.
    libraries = tuple(Path(str(module.__file__)) for module in (os, shoal, msgspec))
    return Installation(Path(sys.executable), Path(sysconfig.get_path("scripts"), "shoald"), libraries)


def require_usable(installation: Installation) -> None:
    """Raise Failure if the systemd services could not run `installation`.

    The error message gives the commands that install shoal in a usable place.
    """
    if problem := next(_problems(installation), None):
        # If the unusable virtual environment is /opt/shoal itself, recreate it with --clear. Otherwise it would keep
        # its link to the old Python.
        clear = " --clear" if installation.python.is_relative_to("/opt/shoal") else ""
        raise Failure(
            f"the service could not run this installation of shoal: {problem}. Install shoal into /opt/shoal. "
            f"In a clone of its repository, run: sudo /usr/bin/python3 -m venv{clear} /opt/shoal "
            "&& sudo /opt/shoal/bin/pip install --constraint constraints.txt '.[host]' "
            "&& sudo chmod -R a+rX /opt/shoal && sudo /opt/shoal/bin/shoal service install",
            USAGE,
        )


def _problems(installation: Installation) -> Iterator[str]:
    for program in (installation.python, installation.shoald):
        # Even in quotes, systemd refuses these characters in a program's path, or takes them for a variable.
        if re.search(r"""["'\\$*?\[]""", str(program)) or not str(program).isprintable():
            yield f"the path {str(program)!r} has a special character that systemd does not accept"
    for file in (installation.python, installation.shoald, *installation.libraries):
        if not file.exists():
            yield f"{file} is missing"
        for path in _link_chain(file):
            if hidden := next(filter(path.is_relative_to, _HIDDEN), None):
                yield f"{path} is below {hidden}, which systemd hides from the service"
            for part in (*reversed(path.parents), path):
                if not part.stat().st_mode & (stat.S_IXOTH if part.is_dir() else stat.S_IROTH):
                    yield f"other users may not read {part}"


def _link_chain(path: Path) -> Iterator[Path]:
    """Yield `path` and each path that its symbolic links lead through."""
    yield path
    yield (real := path.parent.resolve() / path.name)
    if real.is_symlink():
        yield from _link_chain(Path(os.path.normpath(real.parent / real.readlink())))
