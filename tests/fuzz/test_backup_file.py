"""A backup file with arbitrary content is either read correctly or refused with a helpful message."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import InvalidRequest, ShoalError
from shoal.storage.transfer.backup_file import MAGIC, BackupFile, BackupHead, BackupWriter, Foot, decode_since
from shoal.storage.transfer.chunk_format import StoreAt

LEAD = MAGIC + (1).to_bytes(4, "little")


@pytest.fixture(scope="module")
def path(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("fuzz") / "file"


def read(path: Path, content: bytes) -> None:
    """Checks that the file is either refused or completely readable."""
    path.write_bytes(content)
    try:
        found = BackupFile(path)
        for chunk in found.chunks():
            assert chunk in content
        assert isinstance(found.foot, Foot)
    except ShoalError as error:
        assert str(path) in str(error)


@given(st.binary(max_size=200))
def test_any_bytes(path, content):
    read(path, content)


lengths = st.integers(0, 40).map(lambda number: number.to_bytes(4, "little")) | st.binary(
    min_size=4, max_size=4
)


@given(st.lists(lengths | st.binary(max_size=30), max_size=8))
def test_any_bytes_with_the_right_digest(path, parts):
    content = LEAD + b"".join(parts)
    read(path, content + sha256(content).digest())


stores = st.builds(StoreAt, st.text(max_size=9), st.integers(0, 9), st.integers(0, 9))


@given(st.lists(st.binary(min_size=1, max_size=30)), st.lists(stores, max_size=3).map(tuple))
def test_a_valid_file_is_read_as_it_was_written(path, chunks, stores):
    writer = BackupWriter()
    head, foot = BackupHead("1", 2, "h"), Foot(3, stores)
    parts = [writer.head(head), *map(writer.chunk, chunks), writer.foot(foot)]
    path.write_bytes(b"".join(parts))
    found = BackupFile(path)
    assert (found.head, list(found.chunks()), found.foot) == (head, chunks, foot)


@given(st.text(max_size=60))
def test_arbitrary_text_is_refused_as_the_base_of_an_incremental_backup(text):
    with pytest.raises(InvalidRequest, match="since"):
        decode_since(text)
