"""Chooses the backup that a command takes, and opens a temporary copy of it for reading."""

from __future__ import annotations

import signal
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from shoal.errors import DiskFull, NotFound
from shoal.system.scratch import scratch_directory, scratch_error
from shoal.types import timestamp
from shoal_host.terminal.exits import DAMAGED, UNAVAILABLE, Failure
from shoal_host.terminal.output import note
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import asking
from shoal_host.terminal.risks import warn
from shoal_host.terminal.signals import ending_signals

if TYPE_CHECKING:
    from shoal.config import Config
    from shoal.store.local import LocalStore

_TIMEOUT_MS: Final = 86_400_000
"""Nobody else waits for a copy, so a slow disk or Ctrl-Z should not fail its reads."""


class Chosen(NamedTuple):
    """The files of a backup. For files that were taken as given, it is not known when the last one was made."""

    paths: list[Path]
    made_us: int | None
    later: Path | None
    """A folder of backups with changes that the files lack."""


class Copy(NamedTuple):
    """One store of a restored backup, and the names of all its `stores`."""

    made_us: int
    stores: list[str]
    config: Config

    @asynccontextmanager
    async def open(self) -> AsyncIterator[LocalStore]:
        """Open the store in this process, without a network and without retention."""
        from shoal.node.node import Node

        async with await Node.open(self.config) as node:
            for each in node.stores.values():
                each.retention.stop_timer()
            yield node.store(self.config.stores[0].name)


def chosen_files(files: Sequence[Path], until_us: int | None, option: str = "--until") -> Chosen:
    """Return the files to restore. For a directory, say which backup is taken. `option` has given `until_us`."""
    from shoal.storage.backups.layout import line_of
    from shoal.storage.backups.selection import Selection, select

    def find(source: Path) -> Selection:
        with ProgressBar("finding the files", in_bytes=True) as work:
            return select(source, until_us, work.advance, option)

    # Files are taken as given, unless a single one lies in a folder of backups (`line_of`), which supplies the rest.
    if not any(each.is_dir() for each in files) and (len(files) > 1 or not line_of(files[0])):
        if until_us is not None:
            raise click.UsageError(f"{option} chooses from a directory of backups: name the directory")
        return Chosen([*files], None, None)
    if len(files) > 1:
        raise click.UsageError("name either one directory or files")
    # `asking` calls `find`, and lets the user pick a folder if `find` cannot choose between several.
    chosen = asking(find, files)
    made = timestamp(chosen.made_us)
    warn(chosen.warnings)
    if not chosen.is_latest:
        how = f"name {chosen.paths[-1]} in place of the directory, or pass {option} {made}"
        raise Failure(f"the latest backup cannot be restored. For the last intact one, {how}", DAMAGED)
    note(f"taking the backup of {made}")
    return Chosen(chosen.paths, chosen.made_us, chosen.later)


@contextmanager
def temporary_copy(files: Sequence[Path], as_of_us: int | None, store: str) -> Iterator[Copy]:
    """Restore a backup to scratch space, which is removed afterwards. Raises Failure and ShoalError."""
    from shoal.config.settings import Config, StorageConfig, StoreConfig
    from shoal.node.backups.restore import changing, restore
    from shoal.storage.backups.selection import open_files
    from shoal.storage.dependencies import Dependencies
    from shoal.storage.disk.generation import layout_of

    with ExitStack() as stack:
        # Every signal that ends the command acts like Ctrl-C, so that the scratch space does not stay behind.
        stack.enter_context(_handling_signals(signal.default_int_handler))
        try:
            paths, made_us, _ = chosen_files(files, as_of_us, "--as-of")
            with ProgressBar("checking the files", in_bytes=True) as work:
                backups, rounds = open_files(paths, work.advance)
        except OSError as error:
            raise Failure(f"the backup cannot be read: {error}") from error
        if made_us is None:
            made_us = backups[-1].head.made_us
            note(f"taking the backup of {timestamp(made_us)}")
        try:
            scratch = TemporaryDirectory(prefix="shoal-export-", dir=scratch_directory())
            stack.callback(_remove, scratch)
            # Nobody appends to the copy, so it needs neither a reserve nor room for a journal.
            storage = StorageConfig(segment_bytes=64 * 1024, reserve_bytes=0)
            config = Config(
                data_dir=Path(scratch.name),
                stores=(StoreConfig(store),),
                storage=storage,
                timeout_ms=_TIMEOUT_MS,
            )
            with ProgressBar("unpacking the backup", in_bytes=True) as work:
                identity = restore(backups, config, Dependencies(), work.advance, rounds)
            with changing(layout_of(config), identity, Dependencies()) as engine:
                stores = sorted(engine.stores)
        except (DiskFull, OSError) as error:
            reason = error.strerror if isinstance(error, OSError) else "the backup does not fit"
            raise Failure(str(scratch_error(reason)), UNAVAILABLE) from error
        if store not in stores:
            names = ", ".join(stores) or "none"
            raise NotFound(
                f"the backup has no store {store!r}: take an earlier one, or choose from its stores ({names})"
            )
        yield Copy(made_us, stores, config)


def _remove(scratch: TemporaryDirectory[str]) -> None:
    with _handling_signals(signal.SIG_IGN):  # an impatient second Ctrl-C would leave a copy of all stores
        scratch.cleanup()


@contextmanager
def _handling_signals(handler: Any) -> Iterator[None]:
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():  # only the main thread can handle signals
            for number in ending_signals():
                stack.callback(signal.signal, number, signal.signal(number, handler))
        yield
