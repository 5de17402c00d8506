"""Lets the node's systemd service write to the directories that its configuration names.

Two things stand in the way: the unit's sandbox, and the owner of each directory.
"""

from __future__ import annotations

import os
import re
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from shoal.config import Config
from shoal.storage.disk.marked import MARKER
from shoal_host.local.service_python import HOMES, TEMPORARY
from shoal_host.terminal.exits import USAGE, Failure

_AGAIN: Final = "run `sudo shoal service install` again"


class Directory(NamedTuple):
    """A directory that the node writes to.

    `path` is the configured path and `real` the one without symbolic links, both as the service sees them. `here` is
    where this process finds it.
    """

    path: Path
    real: Path
    here: Path
    holds_copies: bool
    """True for a directory of archives or of backups, and false for one that holds a store."""
    has_backups: bool = False


class Account(NamedTuple):
    """The ids of the service's user."""

    uid: int
    gid: int


def directories_of(config: Config, state_dir: Path, root: Path) -> list[Directory]:
    """Return the directories of `config` outside `state_dir`, for the system below `root`. Raises Failure.

    `state_dir` is the service's working directory, which its unit makes writable.
    """
    stores = [config.data_dir, *(config.store(store.name).data_dir for store in config.stores)]
    marked = [*config.archives.values(), *filter(None, [config.backup_dir])]
    found = []
    for given, holds_copies in (dict.fromkeys(marked, True) | dict.fromkeys(stores, False)).items():
        path = Path(os.path.normpath(state_dir / given))  # systemd ignores a path with ".."
        here = root / path.relative_to(path.anchor)
        resolved = Path(os.path.realpath(here))
        real = "/" / resolved.relative_to(root) if resolved.is_relative_to(root) else path
        if re.search(r"[\x00-\x1f\x7f\ud800-\udfff]", f"{path}{real}"):
            raise Failure(f"systemd cannot use the path {str(real)!r}: rename the directory", USAGE)
        # `state_dir` itself may be a link straight to another directory. Only root can make that link, so its target
        # counts as the configured path, and `is_unused` does not distrust it.
        if (
            path == state_dir
            and here.is_symlink()
            and os.path.normpath(here.parent / here.readlink()) == str(resolved)
        ):
            path = real
            here = resolved
        if not real.is_relative_to(state_dir):
            found.append(Directory(path, real, here, holds_copies, given == config.backup_dir))
    key = Path(os.path.normpath(state_dir / (config.backup_key_file or "")))
    if _is_below(key, HOMES + TEMPORARY) and not any(key.is_relative_to(each.path) for each in found):
        raise Failure(f"systemd hides the backup_key_file {key} from the node: keep it in /etc/shoal", USAGE)
    return found


def with_access(unit: str, directories: list[Directory]) -> str:
    """Return the node's `unit` with the directives that open its sandbox for `directories`."""
    # With the "-", the node starts although a directory is missing. A disk that is mounted later is writable anyway,
    # because ProtectSystem= covers only the mounts that exist at the start.
    paths = sorted({path for each in directories for path in (each.path, each.real)})
    granted = [f"ReadWritePaths={quoted(f'-{path}')}\n" for path in paths]
    granted += [f"BindPaths={quoted(f'-{path}')}\n" for path in paths if _is_below(path, HOMES + TEMPORARY)]
    # Nothing can be mounted below ProtectHome=yes. An empty tmpfs hides the rest of the homes just as well.
    protection = "tmpfs" if any(_is_below(path, HOMES) for path in paths) else "yes"
    # A store's disk is required, or the store would start empty on the bare mount point. An archive's disk may be
    # absent, because the node recognises it by a marker file.
    mounts = [
        f"RequiresMountsFor={quoted(str(each.real))}\n" for each in directories if not each.holds_copies
    ]
    # A node makes a last backup while it stops, so systemd must not unmount that disk before the node has ended.
    for real in (each.real for each in directories if each.has_backups):
        mounts += [f"After={_mount_unit(path)}\n" for path in (real, *real.parents[:-1])]
    return unit.replace("\nProtectHome=yes\n", f"\nProtectHome={protection}\n{''.join(granted)}").replace(
        "\n[Unit]\n", f"\n[Unit]\n{''.join(mounts)}"
    )


def _mount_unit(path: Path) -> str:
    """Return systemd's name for the mount at `path`, such as `mnt-usb.mount` for /mnt/usb."""
    name = re.sub(rb"^\.|[^\w/:.]", lambda found: b"\\x%02x" % found[0][0], bytes(path)[1:])
    return f"{name.decode().replace('/', '-')}.mount"


def is_unused(directory: Directory) -> bool:
    """Return whether the directory exists and holds nobody's files, so that it may be given to the service's user."""
    # Whoever can change a link could otherwise choose which directory root gives away.
    if directory.path != directory.real or directory.here.is_symlink():
        return False
    try:
        # The sticky bit marks a directory for many users, such as /tmp.
        is_shared = directory.here.stat().st_mode & stat.S_ISVTX
        return not is_shared and all(each.name in {MARKER, "lost+found"} for each in directory.here.iterdir())
    except OSError:  # `obstacles` reports it
        return False


def obstacles(directory: Directory, account: Account) -> Iterator[str]:
    """Yield what seems to keep `account` from writing to `directory`, each with its remedy."""
    path = directory.real
    try:
        if not _permits(directory.here, account, stat.S_IWOTH | stat.S_IXOTH):
            yield (
                f"the user shoal may not write to {path}: run `sudo chown shoal: {shlex.quote(str(path))}`, or mount "
                f"a FAT disk or a share with the option uid={account.uid}"
            )
        # The parents of a bound directory are empty stand-ins, which everybody may enter.
        parents = () if _is_below(path, HOMES + TEMPORARY) else path.parents[:-1]
        for parent, here in zip(parents, directory.here.resolve().parents, strict=False):
            if not _permits(here, account, stat.S_IXOTH):
                yield f"the user shoal may not enter {parent}: run `sudo chmod o+x {shlex.quote(str(parent))}`"
    except FileNotFoundError:
        yield f"{path} is missing: mount its disk or create it, and {_AGAIN}"
    except OSError as error:
        yield f"{path} cannot be examined ({error.strerror}): check its disk, and {_AGAIN}"


def _permits(path: Path, account: Account, bits_of_others: int) -> bool:
    found = path.stat()
    # Move the bits that apply to `account`, the owner's or the group's, to the place of the bits for others.
    shift = 6 if found.st_uid == account.uid else 3 if found.st_gid == account.gid else 0
    return (found.st_mode >> shift) & bits_of_others == bits_of_others


def _is_below(path: Path, parents: tuple[str, ...]) -> bool:
    return any(map(path.is_relative_to, parents))


def quoted(word: str) -> str:
    """Return `word` as one word of a directive in a systemd unit."""
    return '"' + re.sub(r'(["\\])', r"\\\1", word).replace("%", "%%") + '"'
