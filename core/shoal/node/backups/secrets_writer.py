"""Keeps a node's secrets encrypted in its own folder of backups. No failure here stops the backups of events."""

# A `Line` is the folder with the backups of one history. Its files of secrets are called `versions`, oldest first. Each
# new one replaces the others, so there are several only after an interrupted write.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import apsw
from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.base.installation import fitting
from shoal.base.polling import sleep_in_step
from shoal.errors import DatabaseCorrupt, InvalidRequest, ShoalError
from shoal.node.backups.sealed import NONCE_BYTES, next_version, seal, unseal
from shoal.node.backups.secret_rows import read_documents
from shoal.node.backups.secrets import Secrets, StoreSecrets, secrets_in
from shoal.node.backups.token_histories import note_histories
from shoal.security.backup_key import ensure_key, read_key
from shoal.security.own_authority import read_authority
from shoal.security.tokens import TokenFile
from shoal.storage.backups.directory import BackupDirectory
from shoal.storage.backups.layout import Line, versions_in
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.engine.engine import Engine

POLL_S: Final = 2.0
_FAILURES: Final = (ShoalError, OSError, apsw.Error)

_log: Final = logging.getLogger("shoal.node")


class SecretsWriter:
    """Writes the secrets. `writer` is the thread of `engine`, and `flush` passes all acknowledged entries to it.

    A missing key is generated only if the node's folder has no file of secrets, because the owner may still have the
    key that opens one. So `write` must first have listed the folder, unless the node begins a history that `is_new`.
    """

    def __init__(
        self,
        key_file: Path,
        data_dir: Path,
        engine: Engine,
        writer: Worker,
        *,
        flush: Callable[[], None],
        entropy: Callable[[int], bytes],
        is_new: bool = False,
        plain_line_protocol: bool = False,
    ) -> None:
        self._key_file = key_file
        self._data_dir = data_dir
        self._tokens = TokenFile(data_dir)
        self._engine = engine
        self._writer = writer
        self._flush = flush
        self._entropy = entropy
        self._may_generate = is_new
        self._plain_line_protocol = plain_line_protocol
        self._seen: tuple[str | None, Secrets] | None = None
        """The key, unless it is missing, and the secrets, as `read` last found them. It is None after a failed read."""
        self.failure: Finding | None = None

    async def pause(self, seconds: float) -> None:
        """Wait for the next round, but only until a secret changes, because a revocation must reach the disk soon."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                before = self._seen
                while self._seen == before:
                    await sleep_in_step(POLL_S)
                    await self.read()

    async def read(self) -> None:
        """Read the key and the secrets, without committing anything."""
        try:
            key, tokens, authority = await asyncio.to_thread(
                lambda: (self._key(), self._tokens.tokens(), read_authority(self._data_dir))
            )
            self._flush()
            stores = await run_job(self._writer, self._of_stores)
            by_id = tuple(sorted(tokens, key=lambda each: each.id))
            self._seen = key, Secrets((), by_id, stores, authority, self._plain_line_protocol)
        except _FAILURES as error:
            self._seen = None
            self._fail(error)

    def _key(self) -> str | None:
        may_generate, self._may_generate = self._may_generate, False
        if may_generate:
            return ensure_key(self._key_file)
        with suppress(FileNotFoundError):  # `write` decides what follows
            return read_key(self._key_file)
        return None

    def _of_stores(self) -> dict[str, StoreSecrets]:
        return {
            name: secrets_in(read_documents(store.db.connection))
            for name, store in self._engine.stores.items()
        }

    async def write(
        self, directory: BackupDirectory, worker: Worker, warn: Callable[[str], None], line: Line
    ) -> None:
        """Bring the secrets in `line` up to date. The caller holds `directory`, and gets the errors of its disk."""
        versions = await run_job(worker, partial(versions_in, line.path))
        self._may_generate = not versions
        await self.read()
        if self._seen is None:
            return
        key, secrets = self._seen
        if key is None:
            self._fail(f"the backup key {self._key_file} is missing", _without_key(versions))
            return
        try:
            # The file lists the histories whose tokens this node has had. Its tokens supersede theirs, so that a
            # restore of an older backup brings back none that was revoked since.
            histories = await asyncio.to_thread(note_histories, self._data_dir, line.history)
        except OSError as error:
            self._fail(error)
            return
        secrets = replace(secrets, histories=histories)
        self.failure = None
        if warning := await run_job(worker, partial(self._replace, directory, line.path, secrets, key)):
            warn(warning)

    def _replace(self, directory: BackupDirectory, folder: Path, secrets: Secrets, key: str) -> str:
        """Write a new file of secrets unless the folder is up to date. Return a warning for the owner, or ""."""
        versions = versions_in(folder)
        warning = ""
        try:
            found = unseal(versions[-1], key) if versions else None
            # Members that share a folder have had different histories, which is no reason to write.
            if found and len(versions) == 1 and replace(found, histories=secrets.histories) == secrets:
                return ""
        except InvalidRequest:
            # `unseal` raises this if the key does not fit.
            warning = (
                f"the backup key has changed, and the former one no longer opens {folder}: save {self._key_file} on "
                "another machine. Members that share a directory need the same key"
            )
        except (DatabaseCorrupt, OSError):
            warning = (
                f"{versions[-1]} could not be read, and was replaced. If this happens again, replace the disk"
            )
        directory.replace(
            versions, next_version(folder, versions), seal(secrets, key, self._entropy(NONCE_BYTES))
        )
        return warning

    def _fail(self, error: Exception | str, remedy: str = "") -> None:
        if isinstance(error, OSError):
            remedy = "Check the disk, and that the node's user may use the file"
        finding = Finding(
            "backup-secrets", "warning", f"tokens and secrets are not backed up: {error}", remedy
        )
        if finding != self.failure:
            _log.warning("%s", finding)
        self.failure = finding


def _without_key(versions: list[Path]) -> str:
    how = fitting(f"delete {' and '.join(map(str, versions))}", service="run `sudo shoal service install`")
    return f"Put the saved key back, or that of a member that shares the directory. For a new key, {how}"
