"""What an export remembers about each stream, packed so that a small board can export a store of many streams."""

from __future__ import annotations

import asyncio
import weakref
import zlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Sequence
from tempfile import SpooledTemporaryFile
from typing import Final

from msgspec import msgpack
from xxhash import xxh3_64_digest

from shoal.types import StreamInfo

STREAMS_REMEMBERED: Final = 1_000_000
LISTING_MEMORY_BYTES: Final = 16 * 1024 * 1024
"""A larger listing goes to a temporary file. A name with a random UUID takes about 25 bytes."""
_BUCKETS: Final = 4_096
_KEY_BYTES: Final = 8
_VERSION_BYTES: Final = 8


class LastVersions:
    """Maps streams to versions, in 16 bytes each. Streams beyond the first `STREAMS_REMEMBERED` stay unknown."""

    def __init__(self) -> None:
        self._buckets = defaultdict[int, bytearray](bytearray)
        """Each record in a bucket is a digest of the stream's id, followed by the version."""
        self._count = 0

    def get(self, stream_id: str) -> int | None:
        """Return the stream's version, if it is known."""
        bucket, _, place = self._find(stream_id)
        return None if place is None else int.from_bytes(bucket[place])

    def swap(self, stream_id: str, version: int) -> int | None:
        """Set the stream's version, and return the previous one, if it is known."""
        bucket, key, place = self._find(stream_id)
        if place is not None:
            previous = int.from_bytes(bucket[place])
            bucket[place] = version.to_bytes(_VERSION_BYTES)
            return previous
        if self._count < STREAMS_REMEMBERED:
            self._count += 1
            bucket += key + version.to_bytes(_VERSION_BYTES)
        return None

    def add(self, stream_id: str) -> bool:
        """Note a stream, and return whether it is certain to be a new one."""
        return self._count < STREAMS_REMEMBERED and self.swap(stream_id, 0) is None

    def _find(self, stream_id: str) -> tuple[bytearray, bytes, slice | None]:
        key = xxh3_64_digest(stream_id.encode())
        bucket = self._buckets[hash(stream_id) % _BUCKETS]
        at = bucket.find(key)
        return bucket, key, None if at < 0 else slice(at + _KEY_BYTES, at + _KEY_BYTES + _VERSION_BYTES)


class SavedListing:
    """Pages of streams that are all added, and then read in the same order. Both may raise OSError."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(LISTING_MEMORY_BYTES)  # noqa: SIM115 - it lives as long as the listing
        self._sizes: list[int] = []
        weakref.finalize(self, self._file.close)

    async def add(self, page: Sequence[StreamInfo]) -> None:
        """Save the next page."""
        self._sizes.append(
            await asyncio.to_thread(lambda: self._file.write(zlib.compress(msgpack.encode(page), 1)))
        )

    async def streams(self) -> AsyncGenerator[StreamInfo, None]:
        """Yield the streams of all pages."""
        await asyncio.to_thread(self._file.seek, 0)
        for size in self._sizes:
            packed = await asyncio.to_thread(self._file.read, size)
            for stream in msgpack.decode(zlib.decompress(packed), type=list[StreamInfo]):
                yield stream
