"""The backup file format: damaged, unrelated or misordered files are refused with an error that names the fault."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import InvalidRequest, ShoalError, StorageError
from shoal.storage.transfer.backup_file import (
    SINCE_CHARACTERS,
    BackupFile,
    BackupHead,
    BackupWriter,
    Foot,
    Since,
    decode_since,
    encode_since,
    require_chain,
)
from shoal.storage.transfer.chunk_format import StoreAt

STORES = (StoreAt("main", 2, 40, b"m" * 16), StoreAt("other", 3))


def written(path: Path, since: BackupFile | None = None, *, chunks: int = 3, made_us: int = 1) -> BackupFile:
    """Write a backup file whose chunks are placeholders."""
    writer = BackupWriter()
    base = (b"", "") if since is None else (since.digest, since.path.name)
    parts = [writer.head(BackupHead("1.0", made_us, "history", *base))]
    parts += [writer.chunk(b"chunk %d" % number) for number in range(chunks)]
    path.write_bytes(b"".join([*parts, writer.foot(Foot(7, STORES))]))
    return BackupFile(path)


def test_what_was_written_is_read(tmp_path):
    progress = []
    made = written(tmp_path / "monday")
    again = BackupFile(made.path, progress.append)
    assert list(again.chunks()) == [b"chunk 0", b"chunk 1", b"chunk 2"]
    assert again.head == BackupHead("1.0", 1, "history")
    assert again.foot == Foot(7, STORES)
    assert again.since == Since("history", made.digest, "monday", 7, STORES)
    assert sum(progress) == made.path.stat().st_size


def test_a_file_that_was_cut_anywhere_is_refused(tmp_path):
    whole = written(tmp_path / "whole").path.read_bytes()
    for length in range(len(whole)):
        (tmp_path / "cut").write_bytes(whole[:length])
        with pytest.raises(ShoalError, match=r"cut is (damaged, or was not copied completely|not a backup)"):
            BackupFile(tmp_path / "cut")


def test_a_changed_byte_anywhere_is_found(tmp_path):
    whole = written(tmp_path / "whole").path.read_bytes()
    for at in range(len(whole)):
        changed = bytearray(whole)
        changed[at] ^= 0x40
        (tmp_path / "changed").write_bytes(changed)
        with pytest.raises(ShoalError, match=r"changed is (damaged|not a backup|a backup of format)"):
            BackupFile(tmp_path / "changed")


def test_bytes_after_the_end_are_refused(tmp_path):
    path = written(tmp_path / "more").path
    path.write_bytes(path.read_bytes() + b"\0")
    with pytest.raises(StorageError, match="damaged"):
        BackupFile(path)


def test_a_file_of_a_later_format_names_the_remedy(tmp_path):
    (tmp_path / "later").write_bytes(b"SHOALBAK" + (2).to_bytes(4, "little") + b"whatever comes then")
    with pytest.raises(StorageError, match="of format 2, and this release of shoal reads format 1: install"):
        BackupFile(tmp_path / "later")


class TestChain:
    @pytest.fixture
    def files(self, tmp_path):
        whole = written(tmp_path / "0")
        first = written(tmp_path / "1", whole)
        return [whole, first, written(tmp_path / "2", first)]

    def test_a_full_backup_with_its_increments_is_accepted(self, files):
        require_chain(files)
        require_chain(files[:1])

    def test_a_missing_file_is_named(self, files, tmp_path):
        with pytest.raises(
            InvalidRequest, match=f"{tmp_path}/2 .* continues the backup '1' .* which is missing"
        ):
            require_chain([files[0], files[2]])
        with pytest.raises(
            InvalidRequest, match=f"{tmp_path}/1 .* continues the backup '0' .* which is missing"
        ):
            require_chain(files[1:])

    def test_the_error_names_the_correct_order(self, files, tmp_path):
        with pytest.raises(
            InvalidRequest, match=f"{tmp_path}/2 continues {tmp_path}/1: pass it directly after"
        ):
            require_chain([files[0], files[2], files[1]])
        with pytest.raises(
            InvalidRequest, match=f"{tmp_path}/1 continues {tmp_path}/0: pass it directly after"
        ):
            require_chain([files[1], files[0]])

    def test_a_second_full_backup_is_refused(self, files, tmp_path):
        other = written(tmp_path / "other", made_us=2)
        with pytest.raises(InvalidRequest, match=f"{tmp_path}/other is a whole backup, and only the first"):
            require_chain([files[0], other])

    def test_an_increment_of_another_chain_is_refused(self, files, tmp_path):
        other = written(tmp_path / "other", made_us=2)
        foreign = written(tmp_path / "foreign", other)
        with pytest.raises(InvalidRequest, match=r"foreign .* continues the backup 'other'"):
            require_chain([*files, foreign])


class TestSince:
    def test_since_survives_encoding_and_decoding(self):
        since = Since("history", b"d" * 32, "monday é.shoal", 9, STORES)
        assert decode_since(encode_since(since)) == since

    def test_64_stores_fit_a_request(self):
        stores = tuple(StoreAt("s" * 30 + str(n), n, 2**40 + n, b"m" * 16) for n in range(64))
        text = encode_since(Since("history", b"d" * 32, "n" * 255, 9, stores))
        assert len(text) <= SINCE_CHARACTERS
        assert set(decode_since(text).stores) == set(stores)

    def test_only_the_largest_stores_are_kept_if_there_are_too_many(self):
        stores = tuple(StoreAt("s" * 60 + str(n), n, n, b"m" * 16) for n in range(1000))
        text = encode_since(Since("history", b"d" * 32, "name", 9, stores))
        kept = decode_since(text).stores
        assert len(text) <= SINCE_CHARACTERS
        assert kept == tuple(reversed(stores))[: len(kept)]
        assert len(kept) > 30

    @pytest.mark.parametrize("text", ["", "monday.shoal", "AAAA", "é", "A" * 5])
    def test_invalid_text_is_refused(self, text):
        with pytest.raises(InvalidRequest, match="leave it out for a whole backup"):
            decode_since(text)
