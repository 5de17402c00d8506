"""Replaces the data of the systemd service with a backup.

The data directory may be a mount point, and may hold keys and settings, so it stays and its entries are replaced. The
new data is built in `restoring` while the node runs. One atomic exchange then brings in databases that are marked as
incomplete, so that no node starts until their journal has followed. The next restore finishes an interrupted one.

These are the steps, with paths relative to the data directory:

1. `Replacement` restores the backup to `restoring/db` and `restoring/journal`.
2. The node is stopped. `Replacement.complete` adds its secrets, and the `sealed` ones from beside the backups.
3. `_exchange` puts the new databases in `db`, and the former ones in `restoring/former/db`.
4. `_finish` does the same for the journal and any new backup key, renames `restoring/former` to `before-restore-N`, and
   removes the mark.

The mark is the text `_INCOMPLETE` in `db/CURRENT`, a file that normally names the generation of databases in use. From
step 3 until the mark is gone, `restoring` may hold the only copy of the former data, and must not be deleted.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from shoal.base.installation import SERVICE_CA_FILE
from shoal.errors import ConfigError
from shoal.firmware.device import Restored
from shoal.node.backups.replacement import Replacement, copy_kept_files, exchange
from shoal.node.backups.restore import new_admin_token
from shoal.node.backups.sealed import Sealed
from shoal.salvage.backups.left_out import former_node
from shoal.salvage.run import replaceable_node
from shoal.security.backup_key import read_key, save_key
from shoal.security.own_authority import read_authority
from shoal.security.tokens import Shared, TokenFile
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.generation import CURRENT, FIRST_GENERATION, RESTORING
from shoal.storage.recovery import Lock
from shoal.system.durable import locked, move_durably, sync_directory, write_durably
from shoal.system.node_files import entries_of, set_aside
from shoal.system.ownership import make_directories
from shoal_host.local.service import (
    AGENT,
    NODE,
    SETTINGS,
    System,
    adopt_backup_key,
    installed_config,
    set_variable,
)
from shoal_host.local.service_https import publish_authority
from shoal_host.terminal.output import note

_BACKUPS: Final = f"regular backups, unless another machine makes them: set SHOAL_BACKUP_DIR in {SETTINGS}"
_INCOMPLETE: Final = f"{RESTORING} with --service".encode()


class ServiceRestore:
    """The restore of an installed service. All methods may raise Failure, ShoalError or OSError."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._config = installed_config(system)
        self.data_dir = self._config.data_dir
        self._new = self.data_dir / "restoring"
        self._former = self._new / "former"
        self._new_key = self._new / "backup-key"
        self._current = self.data_dir / "db" / CURRENT

    def check(self) -> None:
        """Raise InvalidRequest if the node's data must not be replaced."""
        if not self._is_exchanged():
            replaceable_node(self._config)

    def run(self, files: Sequence[Path], sealed: Sealed | None, progress: Callable[[int], None]) -> Restored:
        """Restore `files`, and start the node on them. A second restore waits for the first."""
        with locked(self._system.path(SETTINGS.parent)):
            try:
                if self._is_exchanged():
                    with self._stopped():
                        self._finish()
                self._discard_new()
                # `replaceable_node` returns the ids of the node and its cluster, which the new data keeps.
                replacement = Replacement(
                    files, self._config, replaceable_node(self._config), self._new, progress
                )
                with self._stopped():
                    self.check()  # a member may have joined meanwhile
                    # A node that is started on the former data must still demand its tokens, and have its authority.
                    make_directories(self._former)
                    copy_kept_files(self.data_dir, self._former)
                    self._admit_plain_senders(sealed)
                    restored = replacement.complete(former_node(self._config), sealed, self.data_dir)
                    if self._config.http.tls == "auto":
                        publish_authority(self._config, self.data_dir, self._system.path(SERVICE_CA_FILE))
                    if sealed:
                        save_key(self._new_key, sealed.key)
                    lacks_token = replacement.needs_token and self._close_if_without_tokens()
                    self._exchange()
                    set_again = [
                        *(restored.set_again or ()),
                        *(() if self._config.backup_dir else [_BACKUPS]),
                    ]
                    restored = replace(restored, former_data=str(self._finish()), set_again=set_again)
                    # The token comes last, so that an interrupted restore leaves none that was never shown.
                    return replace(restored, admin_token=self._add_admin()) if lacks_token else restored
            finally:
                self._discard_new()

    def _admit_plain_senders(self, sealed: Sealed | None) -> None:
        """Accept line protocol without encryption if the node whose place this one is about to take did so."""
        if sealed and sealed.current and sealed.current[0].plain_line_protocol:
            is_other_node = sealed.current[0].https_authority != read_authority(self.data_dir)
            if is_other_node and not self._config.http.plain_line_protocol:
                set_variable(self._system, "SHOAL_HTTP_PLAIN_LINE_PROTOCOL", "true")
                note(
                    f"the backup's node accepted line protocol over plain HTTP, so {SETTINGS} now allows that too"
                )

    def _close_if_without_tokens(self) -> bool:
        """Return whether the node has no tokens. If so, give it an empty file of tokens, which admits nobody."""
        file = TokenFile(self.data_dir)
        try:
            if file.tokens():
                return False
        except ConfigError:  # A damaged file admits nobody either, and the node says how to repair it.
            return False
        file.share(lambda held, record: Shared(held or [], record))
        return True

    def _add_admin(self) -> str:
        text, token = new_admin_token(Dependencies())
        TokenFile(self.data_dir).keep(token)
        return text

    @contextmanager
    def _stopped(self) -> Iterator[None]:
        try:
            self._systemctl("stop")
            with closing(Lock(self.data_dir)):
                yield
        finally:
            if not self._is_exchanged():
                self._systemctl("start")

    def _systemctl(self, action: str) -> None:
        if self._system.running:
            self._system.command("systemctl", action, NODE, AGENT).apply()

    def _is_exchanged(self) -> bool:
        """Return whether the new databases are in place, but `_finish` has not completed."""
        return self._new.exists() and self._current.exists() and self._current.read_bytes() == _INCOMPLETE

    def _discard_new(self) -> None:
        if self._new.exists() and not self._is_exchanged():
            shutil.rmtree(self._new)

    def _exchange(self) -> None:
        make_directories(self.data_dir / "db")
        write_durably(self._new / "db" / CURRENT, _INCOMPLETE)
        # Put the new databases where the former ones are to be kept, so that one exchange brings both into place.
        move_durably(self._new / "db", self._former / "db")
        sync_directory(self._new)
        exchange(self._former / "db", self.data_dir / "db")
        sync_directory(self.data_dir)

    def _finish(self) -> Path:
        """Do what is left after the exchange, and return the directory of the former data."""
        # An interrupted run may have made some of these moves already, so each is made only if its source still exists.
        if (self._new / "journal").exists():
            # The part "history" is all that belongs to the former events, such as their journal, but no tokens or keys.
            history = entries_of(self.data_dir, "history")
            set_aside((entry for entry in history if entry.name != "db"), self._former)
            move_durably(self._new / "journal", self.data_dir / "journal")
        names = (self.data_dir / f"before-restore-{number}" for number in count(1))
        aside = next(each for each in names if not each.exists())
        if self._former.exists():
            # No node starts now, so the former data never meets the new key, nor the new data the former one.
            if self._new_key.exists():
                adopt_backup_key(self._system, self._config, read_key(self._new_key), self._former)
            move_durably(self._former, aside)
        # This comes last, because it removes the mark that keeps the node from starting.
        write_durably(self._current, FIRST_GENERATION.encode())
        return aside
