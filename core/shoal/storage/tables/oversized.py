"""Handles payloads that exceed SQLite's row limit of 1,000,000,000 bytes.

Such payloads are refused when appended, but a journal written by an older release may still contain one. The payload is
then moved to a file next to the databases, and the event stores the file's name instead. The event cannot be dropped,
because that would shift the positions of later events.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from shoal.model.machine.commands import Append, Command, Proposal, ProposedEvent, SaveSnapshot
from shoal.storage.disk.files import Files, make_directory
from shoal.storage.disk.generation import write_atomically
from shoal.types import Limits

MOST_BYTES: Final = 512 * 1024 * 1024
"""The maximum size of an append or a snapshot.

It is well below SQLite's limit on a row, to leave space for names and tags, which grow when escaped.
"""
ROW_BYTES: Final = 999_000_000
"""The maximum combined size of the data and metadata in one row. The other columns are small."""

Payload = TypeVar("Payload", ProposedEvent, SaveSnapshot)
Keep = Callable[[bytes], bytes]
"""A callback that saves an oversized payload outside the database, and returns a placeholder for it."""


def storable(limits: Limits) -> Limits:
    """Return `limits` with the maximum body and event sizes reduced to the largest size that can be stored."""
    return replace(
        limits,
        body_bytes=min(limits.body_bytes, MOST_BYTES),
        event_bytes=min(limits.event_bytes, MOST_BYTES),
    )


def notes_of(limits: Limits) -> list[str]:
    """Return messages for the operator about limits that are set too high."""
    if storable(limits) == limits:
        return []
    return [
        f"limits.body_bytes and limits.event_bytes are capped at {MOST_BYTES:,}: the database cannot hold larger values"
    ]


def without_oversized(
    proposal: Proposal, files: Files, directory: Path, index: int
) -> tuple[Proposal, list[str]]:
    """Return `proposal` with its oversized payloads moved to files in `directory`, and messages for the operator.

    The call is idempotent, because the file names are derived from the entry's `index`.
    """
    notes: list[str] = []

    def keep(payload: bytes) -> bytes:
        make_directory(files, directory)
        path = directory / f"{index}-{len(notes) + 1}"
        write_atomically(files, path, payload)
        notes.append(
            f"a payload of {len(payload):,} bytes is too large for the database and was saved in {path}"
        )
        return placeholder(path.name, len(payload))

    return replace(proposal, commands=[_command(command, keep) for command in proposal.commands]), notes


def placeholder(name: str, size: int) -> bytes:
    """Return what a row stores instead of the payload that is kept in the file `name`."""
    return msgspec.json.encode({"kept_in": name, "bytes": size})


def _command(command: Command, keep: Keep) -> Command:
    if isinstance(command, SaveSnapshot):
        return _smaller(command, keep)
    if isinstance(command, Append):
        shrink = partial(_smaller, keep=keep)
        writes = [replace(write, events=[*map(shrink, write.events)]) for write in command.writes]
        return replace(command, writes=writes)
    return command


def _smaller(holder: Payload, keep: Keep) -> Payload:
    metadata = holder.metadata or b""
    if len(holder.data) + len(metadata) <= ROW_BYTES:
        return holder
    if len(metadata) > len(holder.data):
        return replace(holder, metadata=keep(metadata), metadata_type=None)
    return replace(holder, data=keep(holder.data), content_type=None)
