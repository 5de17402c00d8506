"""Stores files in the cluster's bucket, in the standard format of the NATS object store.

This module replaces nats-py's object store client for two reasons. That client writes one chunk at a time, whereas this
module sends several at once. That client also hangs if an object is deleted during a read, so this module reads with
JetStream's direct get.
"""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import msgspec
import nats.errors

from shoal.errors import DiskFull, TransferRefused, Unavailable
from shoal.jetstream.client import keeping_cancellation
from shoal.jetstream.connection import Connection
from shoal.jetstream.streams import get_message, last_message
from shoal.storage.disk.workers import Submits, run_job

CHUNK_BYTES: Final = 128 * 1024
WINDOW_CHUNKS: Final = 16
"""The number of chunks in flight. It is small, because heartbeats and appends wait behind them on the connection."""
PUBLISH_TIMEOUT_S: Final = 15.0
DIRECT_GET_TIMEOUT_S: Final = 1.0
_FULL: Final = (10002, 10023, 10047, 10077)  # NATS error codes for exceeded storage limits


class Stored(msgspec.Struct, frozen=True):
    """An object in the NATS object store.

    `nuid` is the id in the NATS subject that holds the object's chunks. `digest` is the object's SHA-256.
    """

    name: str
    nuid: str
    size: int
    digest: bytes


class _Description(msgspec.Struct):
    chunks: int


class Objects:
    """The NATS object store bucket that holds the database copies. Methods raise Unavailable.

    Files are read and hashed on `worker`, which must have one thread.
    """

    def __init__(self, connection: Connection, worker: Submits) -> None:
        self._connection = connection
        self._worker = worker
        self._names = connection.names

    async def put(self, folder: str, path: Path, progress: Callable[[int], None]) -> Stored:
        """Upload a file as `folder/FILE`, which must be a new name, and read it back.

        Raises DiskFull if the bucket is full, and TransferRefused if the object differs from the file.
        """
        name = f"{folder}/{path.name}"
        nuid = f"{folder}_{sha256(name.encode()).hexdigest()[:16]}"
        chunk_bytes = min(CHUNK_BYTES, self._connection.client.max_payload)
        digest = sha256()
        size = 0
        # In the object store's format, the subjects with `.C.` hold chunks, and those with `.M.` hold descriptions.
        subject = f"{self._names.objects}.C.{nuid}"

        def read() -> bytes:
            with path.open("rb") as file:
                file.seek(size)
                data = file.read(chunk_bytes * WINDOW_CHUNKS)
            digest.update(data)
            return data

        while data := await run_job(self._worker, read):
            chunks = (data[at : at + chunk_bytes] for at in range(0, len(data), chunk_bytes))
            sending = (publish(self._connection, subject, chunk) for chunk in chunks)
            for outcome in await asyncio.gather(*sending, return_exceptions=True):
                if outcome is not None:
                    raise outcome
            size += len(data)
            progress(len(data))
        stored = Stored(name, nuid, size, digest.digest())
        description = {
            "name": name,
            "bucket": self._names.bucket,
            "nuid": nuid,
            "size": size,
            "chunks": -(-size // chunk_bytes),
            "digest": f"SHA-256={urlsafe_b64encode(stored.digest).decode()}",
            "options": {"max_chunk_size": chunk_bytes},
        }
        subject = self._description_subject(name)
        await publish(self._connection, subject, msgspec.json.encode(description), {"Nats-Rollup": "sub"})
        await self.get(stored, lambda _data, _offset: None)
        return stored

    async def has(self, stored: Stored) -> bool:
        """Return whether the object still has its description and all its chunks. Their content is not checked."""
        stream = self._names.bucket_stream
        subject = f"{self._names.objects}.C.{stored.nuid}"
        found = await last_message(self._connection, stream, self._description_subject(stored.name))
        info = await self._connection.api(f"STREAM.INFO.{stream}", {"subjects_filter": subject})
        try:
            described = msgspec.json.decode(b"" if found is None else found[1], type=_Description)
        except msgspec.MsgspecError:
            return False
        return 0 < described.chunks == (info["state"].get("subjects") or {}).get(subject)

    def _description_subject(self, name: str) -> str:
        return f"{self._names.objects}.M.{urlsafe_b64encode(name.encode()).decode()}"

    async def get(self, stored: Stored, write: Callable[[bytes, int], None]) -> None:
        """Download an object. `write` runs on the worker, and receives each piece with its offset.

        Raises TransferRefused if the object is missing or damaged. The written data is then worthless.
        """
        digest = sha256()
        size = 0
        sequence = 0

        def take(data: bytes, offset: int) -> None:
            digest.update(data)
            write(data, offset)

        # The disk write in progress, which runs while the next chunks download. An empty `gather` is already done.
        writing: asyncio.Future[Any] = asyncio.gather()
        try:
            while size < stored.size:
                chunks = await self._next_chunks(stored, sequence + 1)
                sequence, data = chunks[-1][0], b"".join(chunk for _, chunk in chunks)
                await writing
                writing = asyncio.ensure_future(run_job(self._worker, partial(take, data, size)))
                size += len(data)
        finally:
            await writing
        if digest.digest() != stored.digest:
            raise TransferRefused(f"the object {stored.name} does not match its digest")

    async def _next_chunks(self, stored: Stored, first: int) -> list[tuple[int, bytes]]:
        subject = f"{self._names.objects}.C.{stored.nuid}"
        if chunks := await self._from_a_replica(subject, first):
            return chunks
        # A NATS replica may lag or be down, so ask the NATS stream's leader before reporting the chunk as missing.
        if found := await get_message(self._connection, self._names.bucket_stream, first, subject):
            return [found]
        raise TransferRefused(f"the object {stored.name} is missing or incomplete")

    async def _from_a_replica(self, subject: str, first: int) -> list[tuple[int, bytes]]:
        """Fetch an object's next chunks from any NATS replica, as (sequence number, data) pairs.

        The list may be short or empty after a timeout or an error.
        """
        client = self._connection.client
        chunks: list[tuple[int, bytes]] = []
        request = msgspec.json.encode({"seq": first, "next_by_subj": subject, "batch": WINDOW_CHUNKS})
        # Errors are ignored here. The caller then asks the JetStream leader, and reports any error from that request.
        with keeping_cancellation(), suppress(nats.errors.Error):
            inbox = await client.subscribe(client.new_inbox())
            try:
                api = f"{self._names.api}.DIRECT.GET.{self._names.bucket_stream}"
                await client.publish(api, request, reply=inbox.subject)
                while len(chunks) < WINDOW_CHUNKS:
                    message = await inbox.next_msg(DIRECT_GET_TIMEOUT_S)
                    sequence = int((message.headers or {}).get("Nats-Sequence", 0))
                    if sequence < first:  # a NATS status message, which marks the end of the batch
                        break
                    chunks.append((sequence, message.data))
                    first = sequence + 1
            finally:
                await inbox.unsubscribe()
        return chunks

    async def delete(self, unwanted: Callable[[str], bool]) -> None:
        """Delete the objects in every folder for which `unwanted(folder)` is true, including partial uploads."""
        api = self._connection.api
        stream = self._names.bucket_stream
        info = await api(f"STREAM.INFO.{stream}", {"subjects_filter": f"{self._names.objects}.>"})
        # Sorting in reverse deletes an object's metadata before its chunks. An object that is still listed is therefore
        # always complete.
        for subject in sorted(info["state"].get("subjects") or (), reverse=True):
            if unwanted(_folder_of(subject)):
                await api(f"STREAM.PURGE.{stream}", {"filter": subject})


def _folder_of(subject: str) -> str:
    """Return the folder of the object that is stored under the NATS subject `subject`."""
    kind, token = subject.split(".")[-2:]
    if kind == "C":
        return token.partition("_")[0]
    try:
        return urlsafe_b64decode(token).decode().partition("/")[0]
    except ValueError:  # another program wrote this message
        return ""


async def publish(
    connection: Connection, subject: str, data: bytes, headers: dict[str, str] | None = None
) -> None:
    """Store one message, without a retry. Raises DiskFull, or Unavailable if the message may not be stored."""
    try:
        response = await connection.client.request(subject, data, PUBLISH_TIMEOUT_S, headers=headers)
    except nats.errors.Error as error:
        raise Unavailable(
            f"NATS did not acknowledge a message on {subject}: {connection.problem or error}"
        ) from error
    refusal = msgspec.json.decode(response.data).get("error")
    if refusal is not None:
        why = f"NATS refused a message on {subject}: {refusal.get('description')}"
        if refusal.get("err_code") in _FULL:
            raise DiskFull(f"{why}; give JetStream more storage")
        raise Unavailable(why)
