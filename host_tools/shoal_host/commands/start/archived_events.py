"""Reads one stream from archive directories, without a node."""

# An archive's files lie in `STORE-HISTORY/STREAM/PART/`. The history id has 16 hexadecimal digits and changes in a
# restore, so one store can have several folders. A *part* holds a million versions. A file's name gives its `first` and
# `last` version, and its `writer`, the process that wrote it.

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from shoal.errors import NotFound
from shoal.storage.transfer.archive_files import (
    ArchiveFile,
    events_in,
    files_in,
    readable_name,
    stream_folder,
)
from shoal.store.transfer.export_file import DamagedFile
from shoal.types import Event
from shoal_host.terminal.exits import Failure


def find_files(directories: Sequence[Path], store: str, stream_id: str) -> list[ArchiveFile]:
    """Return the archive files of a stream. Raises NotFound and OSError.

    Each directory is either a whole archive, or one store's folder within an archive. Raises Failure if the search of a
    whole archive makes it ambiguous which store is meant. To read from several stores' folders, pass those folders
    directly.
    """
    name = stream_folder(stream_id)
    of_store = re.compile(rf"{readable_name(store)}-[0-9a-f]{{16}}")
    # `named` has the stores' folders that were passed directly, and `found` those within a whole archive.
    named = [each for each in directories if (each / name).exists()]
    found = [
        folder
        for each in directories
        for folder in sorted(each.iterdir())
        if of_store.fullmatch(folder.name) and (folder / name).exists()
    ]
    if found and len({folder.resolve().name for folder in (*named, *found)}) > 1:
        raise Failure(
            f"the archives of {stream_id!r} come from several stores, or from before and after a restore: "
            f"{', '.join(map(str, (*named, *found)))}. "
            "Pass --archive for each of these folders that you want to read"
        )
    parts = {part.resolve() for folder in (*named, *found) for part in (folder / name).iterdir()}
    files = sorted(file for part in parts if part.is_dir() for file in files_in(part))
    if not files:
        raise NotFound(
            f"no events of {stream_id!r} in store {store!r} are archived in {', '.join(map(str, directories))}: check "
            "the stream's name and --store, and that the disk is mounted",
            stream_id=stream_id,
        )
    return files


class ArchivedStream:
    """The versions `low` to `high` of a stream, merged from files that may overlap."""

    def __init__(self, stream_id: str, files: Sequence[ArchiveFile], low: int, high: int) -> None:
        self._stream_id = stream_id
        self._low = low
        self._high = high
        self._files = [file for file in files if file.first <= high and low <= file.last]
        self._readable = {file: file.last for file in self._files}
        """The last readable version of each file. `_load` lowers it when it meets damage."""
        self.damaged: list[str] = []
        """A message for each damaged archive file found so far."""

    def events(self, *, backward: bool) -> Iterator[Event]:
        """Yield each archived event once, in version order. Raises Failure if two files disagree about a version.

        Files are held in memory together only if their version ranges overlap.
        """
        # A backward read negates the versions, so that ascending keys serve both directions. The files are sorted by
        # their first key, so no later file has a key below `start`.
        sign = -1 if backward else 1
        pending: dict[int, Event] = {}
        for start, file in sorted((-each.last if backward else each.first, each) for each in self._files):
            yield from (pending.pop(key) for key in sorted(pending) if key < start)
            for event in self._load(file):
                known = pending.setdefault(sign * event.version, event)
                if (known.id_raw, known.data_raw) != (event.id_raw, event.data_raw):
                    raise Failure(
                        f"{file.path} and another file hold different events as version "
                        f"{event.version}, so they come from stores whose data has diverged. "
                        "Read one store's folder at a time"
                    )
        yield from (pending[key] for key in sorted(pending))

    def _load(self, file: ArchiveFile) -> Iterator[Event]:
        """Yield an archive file's events. If the file is damaged, record that and stop at the damage."""
        source = file
        last = file.first - 1
        try:
            if not file.path.exists():  # the node has since merged this archive file into a larger one
                larger = (each for each in files_in(file.path.parent) if each.writer == file.writer)
                source = next(
                    (each for each in larger if each.first <= file.first <= file.last <= each.last), file
                )
            for event in events_in(source, self._stream_id):
                if file.first <= event.version <= file.last:
                    last = event.version
                    if self._low <= last <= self._high:
                        yield event
        except (DamagedFile, OSError) as error:
            self.damaged.append(f"{source.path}: {getattr(error, 'strerror', error)}")
            self._readable[file] = last

    def missing(self) -> list[tuple[int, int]]:
        """Return the first and last version of each gap. Versions that were lost to damage in a file count as gaps."""
        gaps = []
        wanted = self._low
        for first, last in sorted((file.first, last) for file, last in self._readable.items()):
            if first <= last:
                if wanted < first:
                    gaps.append((wanted, first - 1))
                wanted = max(wanted, last + 1)
        return [*gaps, (wanted, self._high)] if wanted <= self._high else gaps
