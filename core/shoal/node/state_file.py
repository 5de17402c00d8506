"""Reads and writes the small files in which background jobs keep their state.

They apply only to this board, and are neither replicated nor backed up. A node works without them.
"""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path
from typing import Final, Generic, NamedTuple, TypeVar

import msgspec

from shoal.base.jobs import Failures
from shoal.storage.disk.files import Files
from shoal.storage.disk.generation import write_atomically
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.tables.hash_chain import row_digest

T = TypeVar("T")

_log: Final = logging.getLogger("shoal.node")


class Workplace(NamedTuple):
    """What every job needs: where its files are, the thread for short file I/O, and where its errors go."""

    files: Files
    data_dir: Path
    helper: Worker
    failures: Failures


class StateFile(Generic[T]):
    """One file that `shoal.system.node_files` declares.

    It holds JSON if its name ends in `.json`, and otherwise MessagePack with a digest.
    """

    def __init__(self, workplace: Workplace, name: str, shape: type[T]) -> None:
        self._files, data_dir, self._helper, self._failures = workplace
        self._path = data_dir / name
        self._shape = shape

    async def load(self, *, if_lost: str) -> T | None:
        """Return the saved state, or None. `if_lost` tells the log what follows from a damaged file."""
        try:
            return self._decode(await run_job(self._helper, self._path.read_bytes))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            _log.warning("%s cannot be read, so %s: %s", self._path, if_lost, error)
            return None

    def save(self, state: T | None) -> None:
        """Replace the file in the background. A failure is a finding until a later save succeeds."""
        self._helper.submit(
            partial(write_atomically, self._files, self._path, self._encode(state)), self._saved
        )

    def _saved(self, outcome: object) -> None:
        job = f"saving {self._path.name}"
        if isinstance(outcome, BaseException):
            self._failures.report(job, outcome)
        else:
            self._failures.clear(job)

    def _encode(self, state: T | None) -> bytes:
        if self._path.suffix == ".json":
            return msgspec.json.encode(state) + b"\n"
        content = msgspec.msgpack.encode(state)
        return msgspec.msgpack.encode((content, row_digest([content])))

    def _decode(self, stored: bytes) -> T | None:
        if self._path.suffix == ".json":
            state: T | None = msgspec.json.decode(stored, type=self._shape | None)
            return state
        content, digest = msgspec.msgpack.decode(stored, type=tuple[bytes, bytes])
        if row_digest([content]) != digest:
            raise ValueError("it does not match its digest")
        return msgspec.msgpack.decode(content, type=self._shape)
