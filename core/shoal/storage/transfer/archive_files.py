"""The files in an archive directory: their names, and how they are written and erased. Every call blocks.

A file's path is `STORE-HISTORY/STREAM-HASH/MILLION/FIRST-LAST-LIFE-WRITER-NUMBER.jsonl.lz4`. Names are short and use
only lower-case letters, digits, `_` and `-`, so they are valid and distinct on FAT, exFAT and SMB shares too.
"""

# FIRST and LAST are versions, MILLION is FIRST divided by a million, and LIFE is `ArchiveFile.recreated_from`.
#
# An archive directory has a marker file, which tells it from the empty mount point of a missing disk. `marked_device`
# raises an error without that file, and otherwise returns the id of the device that holds it.

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import count
from pathlib import Path
from stat import S_ISDIR
from typing import Final, NamedTuple

from shoal.base.portable.files import drop_cached
from shoal.storage.disk.files import Files, sync_file
from shoal.storage.disk.marked import NotMounted, marked_device, mounted_device
from shoal.store.common.archives import Archived, ErasedStreams
from shoal.store.transfer.export_file import DamagedFile, Header, Reader, Writer
from shoal.system.ownership import if_supported
from shoal.types import Event

SMALL_BYTES: Final = 256 * 1024
SMALL_EVENTS: Final = 5_000
"""An archive file with fewer events than this, and smaller than `SMALL_BYTES`, is merged with later events.

This keeps streams that grow slowly from leaving many small files.
"""

_VERSIONS_PER_FOLDER: Final = 1_000_000
"""Archive files are split into folders by version, because a FAT directory holds only about 10,000 long names."""
_NAME: Final = re.compile(r"([0-9]+)-([0-9]+)-([0-9]+)-([0-9a-f]+)-[0-9]+\.jsonl\.lz4")
_UNFINISHED: Final = ".part"


class ArchiveFile(NamedTuple):
    """An archive file that holds versions `first` to `last` of a stream. `writer` identifies the process that wrote it.

    `recreated_from` is the first version after the stream's latest delete, or 0 if it was never deleted.
    """

    first: int
    last: int
    recreated_from: int
    writer: str
    path: Path


def readable_name(name: str) -> str:
    """Simplify a store or stream name for use in a folder name. Different names may give the same result."""
    return re.sub(r"[^a-z0-9_]+", "-", name.lower())[:40].strip("-") or "_"


def store_folder(store: str, history: str) -> str:
    """Return the name of the folder that holds what a store has archived during one history."""
    return f"{readable_name(store)}-{history}"


def stream_folder(stream_id: str) -> str:
    """Return the name of the folder that holds a stream's files."""
    return f"{readable_name(stream_id)}-{sha256(stream_id.encode()).hexdigest()[:32]}"


def files_in(folder: Path) -> list[ArchiveFile]:
    """Return the finished archive files in a folder, ordered by version."""
    named = ((_NAME.fullmatch(path.name), path) for path in folder.iterdir())
    return sorted(ArchiveFile(int(m[1]), int(m[2]), int(m[3]), m[4], path) for m, path in named if m)


def events_in(file: ArchiveFile, stream_id: str) -> Iterator[Event]:
    """Yield the events in an archive file.

    Raises DamagedFile if the file is damaged, or if its events do not match the stream or the versions in the file's
    name. Raises OSError.
    """
    expected = file.first
    with file.path.open("rb") as opened:
        reader = Reader(opened)
        for event in reader:
            if not isinstance(event, Event) or (event.stream_id, event.version) != (stream_id, expected):
                raise DamagedFile(
                    f"line {reader.line} is not an event of the stream and version that the file's name implies"
                )
            yield event
            expected += 1
    if expected != file.last + 1:
        raise DamagedFile(
            f"the file ends at line {reader.line}, but its events do not match the versions in its name"
        )


class ArchiveDirectory:
    """Writes to one archive directory. `writer` is a random hexadecimal id of this process.

    Every file gets a new name, and only this writer's own files are ever replaced. So nodes can share a directory.
    """

    def __init__(self, files: Files, path: Path, writer: str) -> None:
        self.path = path
        self._files = files
        self._writer = writer
        self._numbers = count()

    def check(self) -> None:
        """Raise OSError if the archive cannot be written."""
        marked_device(self.path)
        # Some network shares report a total size of 0. Their 0 free bytes do not mean that they are full.
        if self._files.free_bytes(self.path) == 0 and shutil.disk_usage(self.path).total:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def write(self, archived: Archived) -> None:
        """Store the events durably, and read them back. Raises OSError, DamagedFile and InvalidRequest."""
        device = marked_device(self.path)
        store, history, recreated_from, events = archived
        stream_id = events[0].stream_id
        first = events[0].version
        last = events[-1].version
        stream = self.path / store_folder(store, history) / stream_folder(stream_id)
        folder = stream / f"{first // _VERSIONS_PER_FOLDER:04d}"
        self._files.mkdir(folder)
        # Remove what interrupted writes have left. If another node is writing such a file right now, its write fails
        # before it counts as archived, so no event is lost.
        for name in self._files.names(folder):
            if name.endswith(_UNFINISHED):
                self._remove(folder / name)
        own = [
            each
            for each in files_in(folder)
            if (each.writer, each.recreated_from) == (self._writer, recreated_from)
        ]
        events = [*self._small_predecessor(own, stream_id, first), *events]
        first = events[0].version
        name = f"{first:012d}-{last:012d}-{recreated_from}-{self._writer}-{next(self._numbers)}.jsonl.lz4"
        file = ArchiveFile(first, last, recreated_from, self._writer, folder / name)
        origin = {
            "store": store,
            "history": history,
            "stream_id": stream_id,
            "recreated_from": recreated_from,
        }
        writer = Writer(Header("archive", origin), "lz4")
        self._store(file, stream_id, writer.encode(events) + writer.end())
        for directory in (folder, stream, stream.parent, self.path):
            with if_supported():  # some network file systems cannot sync a directory
                self._files.sync_dir(directory)
        # If the disk was unmounted or exchanged meanwhile, the file may have been written elsewhere.
        if marked_device(self.path) != device:
            raise NotMounted
        for each in own:
            # The new file has all events of this one.
            if first <= each.first and each.last <= last:
                self._remove(each.path)

    def erase(self, stores: Iterable[ErasedStreams]) -> None:
        """Durably remove the folders of erased streams. Raises OSError.

        This needs no free space, and succeeds on a read-only disk that has none of the folders.
        """
        device = mounted_device(self.path)
        for store, histories, stream_ids in stores:
            erased = set(map(stream_folder, stream_ids))
            for history in histories:
                self._erase_in(self.path / store_folder(store, history), erased)
        # If the disk was unmounted or exchanged meanwhile, its folders only seemed to be gone.
        if mounted_device(self.path) != device:
            raise NotMounted

    def _erase_in(self, folder: Path, erased: set[str]) -> None:
        try:
            names = self._files.names(folder)
        except FileNotFoundError:
            return
        for name in sorted(erased.intersection(names)):
            self._remove_tree(folder / name)
        # Sync even if nothing was found, because an interrupted attempt may have removed it without a sync.
        with if_supported():
            self._files.sync_dir(folder)

    def _remove_tree(self, path: Path) -> None:
        """Remove a folder, which another node may be removing too. Symbolic links are not followed."""
        with suppress(FileNotFoundError):
            if not S_ISDIR(path.lstat().st_mode):
                self._files.unlink(path)
                return
            for name in self._files.names(path):
                self._remove_tree(path / name)
            self._files.rmdir(path)

    def _small_predecessor(self, own: Sequence[ArchiveFile], stream_id: str, first: int) -> list[Event]:
        """Return earlier archived events that can be merged into a new archive file that starts at `first`.

        They come from a small existing file that contains version `first - 1`. Returns [] if there is no such file.
        """
        for each in own:
            adjoins = each.first < first <= each.last + 1
            if adjoins and first - each.first < SMALL_EVENTS and self._files.size(each.path) < SMALL_BYTES:
                # If the file is damaged, do not merge with it, and carry on archiving. The damage is reported when
                # someone reads the archive.
                with suppress(DamagedFile):
                    return [event for event in events_in(each, stream_id) if event.version < first]
        return []

    def _store(self, file: ArchiveFile, stream_id: str, content: bytes) -> None:
        """Write `content` to a temporary file, sync and verify it, and then rename it to its final name."""
        unfinished = file.path.with_suffix(_UNFINISHED)
        descriptor = self._files.create(unfinished)
        try:
            try:
                self._files.write(descriptor, content, 0)
                self._files.sync_data(descriptor)
                # Evict the file from the page cache, so that the check below reads the disk.
                drop_cached(descriptor)
            finally:
                self._files.close(descriptor)
            for _ in events_in(file._replace(path=unfinished), stream_id):
                pass
            self._files.replace(unfinished, file.path)
        except BaseException:
            with suppress(OSError):  # a failed cleanup must not hide the original error
                self._files.unlink(unfinished)
            raise
        # Sync again after the rename. FAT keeps a file's size in the directory entry, which the rename has changed.
        sync_file(self._files, file.path)

    def _remove(self, path: Path) -> None:
        with suppress(FileNotFoundError):
            self._files.unlink(path)
