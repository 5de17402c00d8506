"""Builds earlier releases from this repository's git history, to run in the current Python environment."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
import tarfile
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

from tests.support import ROOT
from tests.support.processes.shoald import clean_environ
from tests.support.released.data import extract

BUILDS = ROOT / "build" / "released"


class NoHistory(Exception):
    """The release cannot be built here; the message says why."""


def build(commit: str) -> Path:
    """Returns the folder with a release's packages, and builds it on first use. Raises NoHistory.

    The folder is kept below `build/`, so that later test runs can reuse it.
    """
    folder = BUILDS / commit
    BUILDS.mkdir(parents=True, exist_ok=True)
    with (BUILDS / f"{commit}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Several pytest workers may need the build at once.
        if not folder.exists():
            _build(commit, folder)
    return folder


def _build(commit: str, folder: Path) -> None:
    work = folder.with_suffix(".making")
    shutil.rmtree(work, ignore_errors=True)
    source, wheels, unpacked = work / "source", work / "wheels", work / "unpacked"
    with tarfile.open(fileobj=BytesIO(_archive(commit))) as archive:
        extract(archive, source)
    command = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", wheels]
    subprocess.run(command, cwd=source, check=True, capture_output=True)
    (wheel,) = wheels.glob("*.whl")
    with ZipFile(wheel) as packed:
        packed.extractall(unpacked)  # noqa: S202 - the wheel was just built
    unpacked.rename(folder)
    shutil.rmtree(work)


def _archive(commit: str) -> bytes:
    if not (ROOT / ".git").exists():
        raise NoHistory(f"release {commit} is built from git's history, and this is not a git repository")
    if shutil.which("git") is None:
        raise NoHistory(f"release {commit} is built from git's history, and git is not installed")
    done = subprocess.run(["git", "-C", ROOT, "archive", commit], capture_output=True, check=False)
    if done.returncode != 0:
        raise NoHistory(
            f"this clone has no commit {commit}, from which the release is built: "
            f"fetch the whole history with `git fetch --unshallow`. git said: {done.stderr.decode().strip()}"
        )
    return done.stdout


def environ_of(release: Path | None) -> dict[str, str]:
    """The environment in which Python imports a release. With None, Python imports the current code."""
    environ = clean_environ()
    environ.pop("PYTHONPATH", None)
    return environ if release is None else {**environ, "PYTHONPATH": str(release)}


def imported_from(release: Path | None) -> set[Path]:
    """Returns the folders from which the shoal packages are imported when Python runs in `release`'s environment."""
    script = "for name in 'shoal', 'shoal_device', 'shoal_host': print(__import__(name).__file__)"
    command = [sys.executable, "-c", script]
    output = subprocess.run(
        command, env=environ_of(release), check=True, capture_output=True, text=True
    ).stdout
    return {Path(path).parents[1] for path in output.splitlines()}
