"""The part of `shoal backup` that keeps a directory up to date over HTTP."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing, suppress
from pathlib import Path
from typing import Final

import msgspec

from shoal.base.text import counted
from shoal.client.problems import error_of
from shoal.errors import DatabaseCorrupt, NotFound, ShoalError, Timeout, Unavailable, Unreachable
from shoal.model.backup_rounds import Changes, Cursor
from shoal.observe.released_texts import in_health
from shoal.storage.backups.directory import LOCK, BackupDirectory
from shoal.storage.backups.keeper import Keeper
from shoal.storage.disk.files import NO_SPACE
from shoal.storage.disk.workers import ThreadWorker, run_job
from shoal.storage.transfer.archive_files import MARKER
from shoal.storage.transfer.pieces import joined_size
from shoal_host.admin.cluster_client import ClusterClient, decode_response, open_cluster
from shoal_host.arguments.options import Target
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note, print_result
from shoal_host.terminal.progress import ProgressBar

RETRY_S: Final = 60.0


async def reported_damage(client: ClusterClient) -> str:
    """Return the damage that a node reports, if any."""
    for url in client.urls:
        try:
            health = decode_response((await client.get(url, "/v1/health")).body, "level", url)
        except ShoalError:
            continue  # the caller reports the broken connection
        if damage := [str(each) for each in in_health(health) if each.data.get("salvage")]:
            return ". ".join(damage)
    return ""


async def download(client: ClusterClient, params: dict[str, str]) -> AsyncGenerator[bytes, None]:
    """Yield the pieces of a backup. Raises DatabaseCorrupt if the node has broken it off because of damage."""
    end = b""
    try:
        async with client.download("/v1/backup", params) as pieces:
            async for piece in pieces:
                end = (end + piece)[-4096:]
                yield piece
    except (Timeout, Unreachable) as error:
        # A node that stops in order to repair itself cannot be asked any more, but its last line has the error.
        _, has_error, problem = end.rpartition(b'\n{"error":')
        if damage := error_of(500, problem[:-2]).detail if has_error else await reported_damage(client):
            raise DatabaseCorrupt(f"the backup broke off, and nothing was kept: {damage}") from error
        raise


class HttpSource:
    """Implements `shoal.storage.backups.keeper.Source`. A node of an earlier release gives only increments."""

    def __init__(self, client: ClusterClient, params: dict[str, str]) -> None:
        self._client = client
        self._params = params

    async def changes(self, cursor: Cursor) -> Changes:
        """Return what follows `cursor`."""
        params = {key: str(value) for key, value in msgspec.structs.asdict(cursor).items() if value}
        try:
            async with self._client.download("/v1/backup/changes", self._params | params) as pieces:
                return msgspec.msgpack.decode(b"".join([each async for each in pieces]), type=Changes)
        except NotFound:
            return Changes("gone", damaged=bool(await reported_damage(self._client)))
        except msgspec.DecodeError as error:
            raise Unavailable("the answer is not that of a shoal node: check --url") from error

    async def parts(self, since: str | None) -> AsyncGenerator[bytes, None]:
        """Yield a full backup or an increment."""
        params = self._params | ({"since": since} if since else {})
        if (await self.changes(Cursor())).verdict != "gone":  # earlier releases refuse the parameter
            params["reports"] = "true"
        async with aclosing(download(self._client, params)) as pieces:
            async for piece in pieces:
                yield piece

    async def report(self, every_ms: int | None) -> None:
        """Tell every node that the backup is stored, so that none misses it when another has served it."""
        for url in self._client.urls:
            with suppress(NotFound, Unavailable):  # the backup is made, and a node that misses it says so
                await self._client.report_backup(url, every_ms)


async def keep(
    path: Path, target: Target, params: dict[str, str], every_ms: int | None, *, as_json: bool
) -> None:
    """Make one round, or with a positive `every_ms` continue until stopped."""
    worker = ThreadWorker("shoal-backup", asyncio.get_running_loop())
    has_worked, failure = False, ""

    def require_mounted() -> None:
        if has_worked and not any((path / name).exists() for name in (LOCK, MARKER)):
            raise OSError(
                f"{path} has lost its backups: mount its disk. For a new disk, start this command again"
            )

    directory = BackupDirectory(path, require_mounted, lambda size: work.advance(size))  # noqa: PLW0108 - each round has its bar
    async with open_cluster(target) as client, AsyncExitStack() as stack:
        stack.callback(worker.submit, worker.close)
        source = HttpSource(client, params)
        keeper = Keeper(
            directory,
            source,
            worker,
            now_us=lambda: time.time_ns() // 1_000,
            warn=lambda text: note(one_line(text)),
        )
        while True:
            began_s = time.monotonic()
            try:
                with ProgressBar("backing up", in_bytes=True) as work:
                    await keeper.add()
                    is_news, has_worked = bool(failure) or not has_worked, True
                    await source.report(every_ms)
                    await keeper.tidy()
                if keeper.added or is_news:
                    await asyncio.to_thread(
                        _print, path, [each.path for each in keeper.added], as_json=as_json
                    )
                failure = ""
            except (ShoalError, OSError) as error:
                if isinstance(error, OSError) and error.errno in NO_SPACE:
                    error.filename = str(path)  # a failed write does not say which disk is full
                # A wrong token or directory shows at the start, while somebody is still watching.
                if not every_ms or not (has_worked or isinstance(error, Unavailable)):
                    await run_job(worker, directory.release)
                    raise
                if failure != str(error):
                    note(one_line(f"the backup failed, and is tried again: {error}"))
                failure = str(error)
            if not every_ms:
                return
            pause_s = min(RETRY_S, every_ms / 1_000) if failure else every_ms / 1_000
            await asyncio.sleep(max(pause_s / 10, began_s + pause_s - time.monotonic()))


def _print(directory: Path, files: list[Path], *, as_json: bool) -> None:
    size = sum(map(joined_size, files))
    text = f"added {counted(len(files), 'file')}, {size:,} bytes" if files else "nothing has changed"
    document = {"directory": str(directory), "files": [*map(str, files)], "bytes": size}
    print_result(document, f"{directory}: {text}", as_json=as_json)
