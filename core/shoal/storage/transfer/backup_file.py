"""The format of a backup file. This module uses neither the network nor a database.

    "SHOALBAK", format            8 bytes, u32
    length, Head                  u32, msgpack
    length, chunk ...             u32, a chunk of a transfer (shoal.storage.transfer.chunk_format)
    0, length, Foot               u32, u32, msgpack
    digest                        32 bytes: SHA-256 of everything before

Numbers are little-endian. An incremental backup has the same format, and begins where the previous file ended.
The header contains the digest of the previous file, so a chain of backups can only be restored in its original order.
"""

from __future__ import annotations

import base64
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

import msgspec

from shoal.accel.crypto import base64_decode_urlsafe
from shoal.errors import InvalidRequest, StorageError
from shoal.storage.transfer.chunk_format import StoreAt
from shoal.storage.transfer.pieces import joined_size, open_joined

MAGIC: Final = b"SHOALBAK"
FORMAT: Final = 1
DIGEST_BYTES: Final = 32
NAME_CHARACTERS: Final = 255
SINCE_CHARACTERS: Final = 7_500
"""The length limit for the URL parameter that says where an incremental backup starts (`Since`).

Many proxies refuse a request line of more than 8 KB.
"""
_LEAD: Final = struct.Struct("<8sI")
_LENGTH: Final = struct.Struct("<I")
_LAST_FORMAT: Final = 255
"""A higher format number can only be the result of damage."""
_PIECE_BYTES: Final = 1024 * 1024

T = TypeVar("T")


class LaterFormat(StorageError):
    """A backup that only a later release can read."""


class BackupHead(msgspec.Struct, frozen=True, array_like=True):
    """The header of a backup file.

    `history` is an id that changes whenever the store may have lost events, for example in a restore. Positions are
    comparable only under the same id. In an incremental backup, `base` and `base_name` are the digest and name of the
    preceding file. In a full backup they are empty.
    """

    release: str
    made_us: int
    history: str
    base: bytes = b""
    base_name: str = ""
    # These are the histories from which this one descends, as after a restore. Each maps to the last log entry that was
    # taken over from it, or to 0 if a fork has ended it.
    origins: dict[str, int] = {}


class Foot(msgspec.Struct, frozen=True, array_like=True):
    """The footer of a backup file.

    `index` is the last log entry that the backup includes. `stores` says where the next incremental backup starts in
    each store. `members` is the size of the Raft group at `index`, or 0 from an earlier release and from JetStream.
    `histories` maps the log entry that created a store to that store's history id. Release 0.9 does not write it.
    `needs_token` says whether the node asked for a token. It is None in the backups of releases up to 0.10.
    """

    index: int
    stores: tuple[StoreAt, ...]
    members: int = 0
    histories: dict[int, str] = {}
    needs_token: bool | None = None


class Since(msgspec.Struct, frozen=True, array_like=True):
    """The starting point of an incremental backup, which the client sends to the node."""

    history: str
    base: bytes
    base_name: str
    index: int
    stores: tuple[StoreAt, ...]


_since_decoder = msgspec.msgpack.Decoder(Since)


def encode_since(since: Since) -> str:
    """Encode the starting point of an incremental backup as a URL parameter.

    If the parameter would be too long, the smallest stores are left out of it. Those stores are then backed up in full.
    """
    # `after` is a store's last backed-up position, and so a measure of its size. Each attempt drops a tenth of the
    # stores.
    stores = sorted(since.stores, key=lambda store: store.after, reverse=True)
    while True:
        content = msgspec.msgpack.encode(msgspec.structs.replace(since, stores=tuple(stores)))
        text = base64.urlsafe_b64encode(content).rstrip(b"=").decode()
        if len(text) <= SINCE_CHARACTERS:
            return text
        del stores[len(stores) * 9 // 10 :]


def decode_since(text: str) -> Since:
    """Decode a URL parameter that `encode_since` produced. Raises InvalidRequest."""
    try:
        return _since_decoder.decode(base64_decode_urlsafe(text))
    except ValueError as error:
        raise InvalidRequest(
            "`since` must come from `shoal backup --after FILE`: leave it out for a whole backup",
            pointer="since",
        ) from error


class BackupWriter:
    """Encodes the parts of one backup file. Call `head`, then `chunk` any number of times, then `foot`."""

    def __init__(self) -> None:
        self._sum = sha256()

    def head(self, head: BackupHead) -> bytes:
        """Encode the start of the file."""
        return self._counted(_LEAD.pack(MAGIC, FORMAT) + _framed(msgspec.msgpack.encode(head)))

    def chunk(self, chunk: bytes) -> bytes:
        """Frame one chunk of the database transfer for writing to the backup file."""
        return self._counted(_framed(chunk))

    def foot(self, foot: Foot) -> bytes:
        """Encode the end of the file, including its digest."""
        end = self._counted(_LENGTH.pack(0) + _framed(msgspec.msgpack.encode(foot)))
        return end + self._sum.digest()

    def _counted(self, part: bytes) -> bytes:
        self._sum.update(part)
        return part


class TrailingDigest:
    """Checks the digest at the end of a file while the file arrives in pieces."""

    def __init__(self) -> None:
        self._sum = sha256()
        self.value = b""
        """The last bytes received so far. Once the whole backup file has been received, these bytes are its digest."""

    def update(self, piece: bytes) -> None:
        """Add the next piece of the file."""
        held = self.value + piece
        self._sum.update(held[:-DIGEST_BYTES])
        self.value = held[-DIGEST_BYTES:]

    @property
    def matches(self) -> bool:
        """Whether the data received so far ends with a correct digest of the preceding bytes."""
        return self.value == self._sum.digest()


def _framed(content: bytes) -> bytes:
    return _LENGTH.pack(len(content)) + content


def begins_like_backup(start: bytes) -> bool:
    """Whether a file that begins with `start` is a backup, even one that is damaged or cut off in its first bytes."""
    known = _LEAD.pack(MAGIC, FORMAT)
    wrong = sum(one != other for one, other in zip(start, known, strict=False))
    return bool(start) and (start.startswith(MAGIC) or wrong <= (2 if len(start) >= len(known) else 0))


class BackupFile:
    """A backup file that the constructor has read in full and verified.

    `progress` is called with the size in bytes of each piece read. Raises InvalidRequest if the file is not a backup,
    StorageError if it is damaged or from a later release, and OSError.
    """

    def __init__(self, path: Path, progress: Callable[[int], None] = lambda _: None) -> None:
        self.path = path
        # FAT holds no large files, so a backup may continue in `NAME.piece1` and so on. These are read *joined*, as one
        # file.
        self._size = joined_size(path)
        if not path.is_file():
            raise InvalidRequest(
                f"{path} is a pipe or a device, but a backup is read more than once: save the backup to a file, "
                "and pass that file"
            )
        with open_joined(path) as file:
            self.digest = self._verified(file, progress)
            file.seek(_LEAD.size)
            self.head = self._decoded(file, BackupHead)
            self._first_chunk_at = file.tell()
            while length := self._length(file):
                file.seek(length, os.SEEK_CUR)
            self.foot = self._decoded(file, Foot)
            if file.tell() != self._size - DIGEST_BYTES:
                raise self._damaged()

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks that the file contains, in order."""
        with open_joined(self.path) as file:
            file.seek(self._first_chunk_at)
            while chunk := self._content(file):
                yield chunk

    @property
    def since(self) -> Since:
        """Describe where this backup ends, so that a node can make an incremental backup that continues it."""
        name = self.path.name[:NAME_CHARACTERS]
        return Since(self.head.history, self.digest, name, self.foot.index, self.foot.stores)

    def _verified(self, file: BinaryIO, progress: Callable[[int], None]) -> bytes:
        """Check the file's format, and that the digest at its end matches the preceding bytes. Return the digest."""
        lead = file.read(_LEAD.size)
        known = _LEAD.pack(MAGIC, FORMAT)
        if not begins_like_backup(lead):
            raise InvalidRequest(f"{self.path} is not a backup made by `shoal backup`", pointer="FILE")
        # The digest is computed over the expected lead. That tells a damaged format number from a later format.
        digest = TrailingDigest()
        digest.update(known)
        progress(len(lead))
        while piece := file.read(_PIECE_BYTES):
            digest.update(piece)
            progress(len(piece))
        if digest.matches and lead == known:
            return digest.value
        if not digest.matches and len(lead) == _LEAD.size and lead.startswith(MAGIC):
            _, version = _LEAD.unpack(lead)
            if FORMAT < version <= _LAST_FORMAT:
                raise LaterFormat(
                    f"{self.path} is a backup of format {version}, and this release of shoal reads format {FORMAT}: "
                    "install the release that made it, or a later one"
                )
        raise self._damaged()

    def _decoded(self, file: BinaryIO, kind: type[T]) -> T:
        try:
            return msgspec.msgpack.decode(self._content(file), type=kind)
        except msgspec.MsgspecError as error:
            raise self._damaged() from error

    def _content(self, file: BinaryIO) -> bytes:
        return file.read(self._length(file))

    def _length(self, file: BinaryIO) -> int:
        """Read the length prefix of the next header, chunk or footer."""
        prefix = file.read(_LENGTH.size)
        length = _LENGTH.unpack(prefix)[0] if len(prefix) == _LENGTH.size else self._size
        if file.tell() + length > self._size - DIGEST_BYTES:
            raise self._damaged()
        return int(length)

    def _damaged(self) -> StorageError:
        return StorageError(
            f"{self.path} is damaged, or was not copied completely: its content does not match its digest. "
            "Use another copy of it"
        )


def read_start(path: Path) -> tuple[BackupHead, bytes]:
    """Return the header and the first chunk, without checking the digest. Raises OSError and ValueError."""
    with path.open("rb") as file:
        file.seek(_LEAD.size)
        lengths = (int.from_bytes(file.read(_LENGTH.size), "little") for _ in range(2))
        head, chunk = (file.read(min(length, _PIECE_BYTES)) for length in lengths)
    return msgspec.msgpack.decode(head, type=BackupHead), chunk


def members_in_foot(end: bytes) -> int:
    """Return the number of members that the last bytes of a backup state, or 0. The digest is not checked."""
    return foot.members if (foot := foot_in(end)) else 0


def foot_in(end: bytes) -> Foot | None:
    """Return the footer in the last bytes of a backup, or None if they have none. The digest is not checked."""
    content = end[:-DIGEST_BYTES]
    at = len(content)
    # The footer follows a length of 0 and its own length. Zeros can also occur within it, so each run of four is tried,
    # from the end.
    while (at := content.rfind(_LENGTH.pack(0), 0, at + _LENGTH.size - 1)) >= 0:
        foot = content[at + 2 * _LENGTH.size :]
        if content[at + _LENGTH.size :] == _framed(foot):
            with suppress(ValueError):
                return msgspec.msgpack.decode(foot, type=Foot)
    return None


def require_chain(files: Sequence[BackupFile]) -> None:
    """Raise InvalidRequest unless the first file is a full backup and each later file continues the previous one."""
    given = {file.digest: file for file in files}
    before = b""
    for file in files:
        base = file.head.base
        if base == before:
            before = file.digest
            continue
        if not base:
            why = "is a whole backup, and only the first file may be a whole backup"
        elif base in given:
            why = f"continues {given[base].path}: pass it directly after that file"
        else:
            why = (
                f"is an increment that continues the backup {file.head.base_name!r} (SHA-256 {base.hex()}), which is "
                "missing: pass that backup directly before the increment"
            )
        raise InvalidRequest(f"{file.path} {why}", pointer="FILE")
