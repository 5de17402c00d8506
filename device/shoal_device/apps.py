"""Installs the user's program atomically: a power cut leaves either the old version or the new one.

All functions do blocking I/O and may raise OSError. The caller must not make concurrent changes.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import tempfile
import zlib
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from shoal.errors import BodyTooLarge, InvalidRequest
from shoal.system.durable import move_durably, sync_directory
from shoal_device.paths import BoardPaths
from shoal_device.uploads import require_space

if TYPE_CHECKING:
    from zipfile import ZipFile, ZipInfo

ARCHIVE_BYTES: Final = 256 * 2**20
UNPACKED_BYTES: Final = 1024 * 2**20
MAX_ENTRIES: Final = 20_000
_MAX_DEPTH: Final = 32
_BLOCK_BYTES: Final = 4096
_EXTENSION: Final = re.compile(r".+\.cpython-3([0-9]+)-.+\.so")
"""Matches a compiled module such as `x.cpython-311-aarch64-linux-gnu.so`, and captures Python's minor version."""


def installed(paths: BoardPaths) -> str | None:
    """Return the SHA-256 of the installed program's archive, or None if no program is installed."""
    try:
        # The link points to a directory that `install` has named `<SHA-256>-<random suffix>`.
        return paths.current_app.readlink().name.partition("-")[0]
    except FileNotFoundError:
        return None


def compiled_packages(paths: BoardPaths) -> dict[str, str]:
    """Find the user program's compiled packages, and map each to the Python version that it requires."""
    return _compiled_packages(paths.current_app.resolve()) if paths.current_app.exists() else {}


@lru_cache(maxsize=1)  # safe to cache: each installation gets its own directory, which never changes
def _compiled_packages(directory: Path) -> dict[str, str]:
    found = {}
    for folder, _, names in os.walk(directory):
        for extension in filter(None, map(_EXTENSION.fullmatch, names)):
            path = Path(folder, extension[0]).relative_to(directory).as_posix().removeprefix(".packages/")
            # The package is the top folder, or the module itself if it lies at the top.
            found[path.partition("/")[0].partition(".cpython-")[0]] = f"3.{extension[1]}"
    return found


def install(paths: BoardPaths, archive: Path, sha256: str) -> None:
    """Unpack a ZIP archive, and make it the user program that the board runs. Raises InvalidRequest, DiskFull."""
    remove_old_versions(paths)
    # Use a new directory even for identical files, because the init process restarts the program only when the
    # directory changes.
    directory = Path(tempfile.mkdtemp(prefix=f"{sha256}-", dir=paths.apps))
    link = paths.apps / "next"
    try:
        _unpack(archive, directory)
        _require_program(directory)
        for folder, _, _ in os.walk(directory):
            Path(folder).chmod(0o755)
            sync_directory(Path(folder))
        link.symlink_to(directory.name)
        sync_directory(paths.apps)
    except BaseException:
        shutil.rmtree(directory)
        raise
    move_durably(link, paths.current_app)


def uninstall(paths: BoardPaths) -> None:
    """Uninstall the user's program by removing the link to its current version."""
    paths.current_app.unlink(missing_ok=True)
    sync_directory(paths.apps)


def remove_old_versions(paths: BoardPaths) -> None:
    """Delete all versions of the user's program except the current one, including partly installed versions."""
    empty_directory(paths.apps, kept=(paths.current_app.name, paths.current_app.resolve().name))


def empty_directory(directory: Path, kept: tuple[str, ...] = ()) -> None:
    """Delete what is in a directory, except for the names in `kept`. Links are not followed."""
    for entry in directory.iterdir():
        if entry.name in kept:
            continue
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def _require_program(directory: Path) -> None:
    run = directory / "run"
    if not (run.stat().st_mode & stat.S_IXUSR if run.is_file() else (directory / "main.py").is_file()):
        raise InvalidRequest("a program needs an executable file `run`, or else a file main.py")


def _unpack(file: Path, directory: Path) -> None:
    from zipfile import BadZipFile, ZipFile

    try:
        with ZipFile(file) as archive:
            # The index of a ZIP archive lets all names and sizes be checked before anything is written.
            require_space(directory, _checked_size(archive.infolist()))
            for entry in archive.infolist():
                _extract(archive, entry, directory / entry.filename)
    except (
        BadZipFile,
        zlib.error,
        EOFError,
        ValueError,
        RuntimeError,
        FileExistsError,
        NotADirectoryError,
    ) as error:
        raise InvalidRequest(f"the program is not a usable ZIP archive: {error}") from error


def _checked_size(entries: list[ZipInfo]) -> int:
    """Return the disk space that the entries need. Refuses links and paths that could leave the target directory."""
    from zipfile import ZIP_DEFLATED, ZIP_STORED

    size = 0
    created: set[str] = set()
    for entry in entries:
        name = entry.filename[:200]
        parts = entry.filename.removesuffix("/").split("/")
        if {"", ".", ".."} & set(parts) or len(parts) > _MAX_DEPTH:
            raise InvalidRequest(
                f"{name!r} must be a path inside the program, at most {_MAX_DEPTH} levels deep"
            )
        # The upper 16 bits hold the Unix mode. The file type is 0 if the archive does not record it.
        if stat.S_IFMT(entry.external_attr >> 16) not in {0, stat.S_IFREG, stat.S_IFDIR}:
            raise InvalidRequest(f"{name!r} is a link or a special file: send only files and directories")
        if entry.compress_type not in {ZIP_STORED, ZIP_DEFLATED} or entry.header_offset < 0:
            raise InvalidRequest(f"{name!r} is damaged, or uses a compression other than Deflate")
        size += entry.file_size
        created.update("/".join(parts[: depth + 1]) for depth in range(len(parts)))
        if size > UNPACKED_BYTES or len(created) > MAX_ENTRIES:
            raise BodyTooLarge(
                f"a program may have at most {MAX_ENTRIES} files, "
                f"with a total size of {UNPACKED_BYTES // 2**20} MiB"
            )
    return size + len(created) * _BLOCK_BYTES


def _extract(archive: ZipFile, entry: ZipInfo, target: Path) -> None:
    (target if entry.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
    if not entry.is_dir():
        with archive.open(entry) as source, target.open("xb") as file:
            shutil.copyfileobj(source, file)
            file.flush()
            # Only the executable bit is taken from the archive, so no file becomes setuid or writable by others.
            os.fchmod(file.fileno(), 0o755 if entry.external_attr >> 16 & stat.S_IXUSR else 0o644)
            os.fsync(file.fileno())
