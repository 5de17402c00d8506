"""Installs a Raft snapshot while recording disk writes. A power cut must leave the old state or the new one."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from shoal.model.machine.commands import CreateStore
from shoal.raft.log import HardState
from shoal.storage.verify import verify
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import Image
from tests.support.disk.write_log import WriteLog
from tests.support.fixtures.transfers import RECEIVER, StorageNode, append, chunks, copy, feed, fill, proposal

SEGMENT_BYTES = 16 * 1024
FED, FINISHED = "everything has come", "finished"


class Installed(NamedTuple):
    """A recorded install of a Raft snapshot: its disk writes, and the node's state before and after."""

    log: WriteLog
    before: dict[str, Any]
    after: dict[str, Any]
    voted: HardState
    generation: str
    index: int
    kept: int
    """The number of journal entries after the last entry that the snapshot covers."""


def open_target(root: Path, disk: PowerCutDisk | None = None) -> StorageNode:
    """Opens the replica that receives the snapshot."""
    files, vfs = (None, None) if disk is None else (disk.files, disk.vfs_name)
    return StorageNode(
        root / "data", RECEIVER, files=files, vfs=vfs, own=root / "own" / "db", segment_bytes=SEGMENT_BYTES
    )


def record(path: Path, *, follows: bool, again: bool = False) -> Installed:
    """Records the disk writes that a node makes while it installs a Raft snapshot.

    With `follows`, the node's log already has entries beyond the snapshot. With `again`, a snapshot is installed twice.
    """
    source = StorageNode(path / "source", own=path / "source-own")
    fill(source)
    disk = PowerCutDisk(path / "live")
    for directory in ("data", "own/db"):
        disk.files.mkdir(disk.root / directory)
    for directory in ("", "own"):
        disk.files.sync_dir(disk.root / directory)
    target = open_target(disk.root, disk)
    if follows:
        for entry in source.journal.read(0):
            target.add(entry.payload, entry.kind)
    else:
        target.apply(CreateStore("mine"), CreateStore("own"))
        for n in range(30):
            target.apply(append("mine", f"s{n}", 2, size=300), append("own", "s"), term=2)  # not the leader's
    target.vote(5, "somebody")
    if follows:
        target.add(proposal(99, append("main", "kept")))
        target.catch_up()
    before = target.rows()
    if again:
        copy(source, target)
        target.close()
        target = open_target(disk.root, disk)
        before = target.rows()
        source.apply(append("main", "s0", 5))
    target.engine.make_durable()
    disk.log.start = len(disk.log.entries)
    importer = target.importer()
    feed(importer, chunks(source))
    disk.mark(FED)
    target.close_databases()
    index, _ = importer.finish(target.journal)
    disk.mark(FINISHED)
    target.journal.close()
    target = open_target(disk.root, disk)
    after, voted, generation = target.rows(), target.journal.hard_state, target.engine.directory.name
    kept = target.journal.last_index - index
    target.close()
    source.close()
    disk.close()
    return Installed(disk.log, before, after, voted, generation, index, kept)


def check_image(installed: Installed, image: Image) -> str:
    """Opens a disk image, and returns "old" or "new" for the state before or after the snapshot's install.

    Raises AssertionError, or any error from opening the image.
    """
    target = open_target(image.path)
    try:
        assert target.journal.hard_state == installed.voted, target.journal.hard_state
        assert not any("damaged" in note for note in target.notes), target.notes
        found = target.rows()
        new = target.engine.directory.name == installed.generation
        assert found == (installed.after if new else installed.before), "the state is neither old nor new"
        assert new or FINISHED not in image.marks, "a finished install was lost"
        if new:
            assert FED in image.marks, "the snapshot was installed before it was fully received"
            assert target.journal.last_index == installed.index + installed.kept
            assert sorted(path.name for path in (image.path / "data" / "db").iterdir()) == [
                "CURRENT",
                target.engine.directory.name,
            ]
            assert [path.name for path in (image.path / "own" / "db").iterdir()] == [installed.generation]
        target.apply(CreateStore("later"))
        target.apply(append("later", "s", 2))
        later = target.rows()["later"]["event"]
    finally:
        target.close()
    again = open_target(image.path)
    try:
        assert again.rows()["later"]["event"] == later
    finally:
        again.close()
    return "new" if new else "old"


def verified(image: Image) -> None:
    """Checks that a disk image passes `verify`, except for the store that is kept outside the data directory."""
    problems = [
        each for each in verify(image.path / "data").problems if "data_dir of its own" not in each.what
    ]
    assert problems == [], problems
