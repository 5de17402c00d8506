"""Finds out which node of which cluster a data directory belongs to."""

from __future__ import annotations

from pathlib import Path

from shoal.errors import ConfigError
from shoal.storage.disk.files import RealFiles
from shoal.storage.journal.segment import HEADER_BYTES, Identity, SegmentError, decode_head
from shoal.storage.journal.segment_files import SegmentFiles


def owner_of(data_dir: Path) -> Identity:
    """Read the identity from the journal. Nothing is written, so the node may be running.

    Blocks. Raises ConfigError, OSError.
    """
    journal = data_dir / "journal"
    problem = "it has no journal"
    for path in SegmentFiles(RealFiles(), journal).paths() if journal.is_dir() else ():
        try:
            with path.open("rb") as file:
                return decode_head(file.read(HEADER_BYTES))[0].identity
        except (FileNotFoundError, SegmentError) as error:  # a running node removes and reuses old segments
            problem = f"{path}: {error}"
    raise ConfigError(
        "--data-dir",
        f"{data_dir} names no node ({problem}): pass the directory in which shoald keeps its data",
    )
