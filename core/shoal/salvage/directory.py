"""Finds out whose a damaged directory is and which stores it has, from its journal, catalogue and file names."""

# Each source may be damaged or outdated, so they complete each other. Suppose that the catalogue has applied entry 90
# (`catalog_index`) and lists only `main`, and that there is also a file `shop-95.db`. That name says that entry 95
# created the store `shop`. So `shop` exists even if this entry is lost, unless a later one drops the store.

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from shoal.config import Config
from shoal.errors import ConfigError, StorageError
from shoal.model.machine.commands import (
    ChangeTokens,
    CreateStore,
    DropStore,
)
from shoal.model.machine.feature_levels import require_supported
from shoal.model.machine.shared_tokens import change, decode_shared
from shoal.observe.incidents import Role
from shoal.raft.log import Configuration, Kind, feature_level_of
from shoal.salvage.digests import checked_meta
from shoal.salvage.journal_records import JournalRecords, read_journal
from shoal.salvage.sources import Opener, read_around_errors
from shoal.salvage.sqlite_pages import Found, open_database
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.generation import CURRENT, DataLayout, layout_of, require_restored
from shoal.storage.engine.engine import CATALOG, STORES_DIGEST, proposal_of, store_file
from shoal.storage.journal.segment import HEADER_BYTES, Identity, SegmentError, decode_head
from shoal.storage.journal.segment_files import SUFFIX
from shoal.storage.recovery import DIVERGED
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import CATALOG_MIGRATIONS, STORE_MIGRATIONS, TOKENS
from shoal.storage.transfer.install import AWAITING_COPY, pending_install
from shoal.system.node_files import CACHE

_STORE_FILE: Final = re.compile(r"(.+)-([0-9]+)\.db")
_SMALL_FILE_BYTES: Final = 16 * 1024 * 1024


class DamagedStore(NamedTuple):
    """A store that exists at the end of the log. `meta` is None if its meta table cannot be trusted."""

    name: str
    created_index: int
    path: Path
    meta: dict[str, Any] | None
    schema: int | None

    @property
    def applied_index(self) -> int:
        """The last entry that the file is known to have."""
        return int((self.meta or {}).get("applied_index", self.created_index - 1))


def read_small(path: Path, opener: Opener) -> bytes:
    """Return the content of a small file, with zeros in place of what cannot be read."""
    with opener(path) as source:
        return read_around_errors(source, 0, _SMALL_FILE_BYTES)[0]


class DamagedDirectory:
    """What a damaged data directory says about itself. Nothing in it is changed.

    `catalog` is the catalogue's meta table, or None if that cannot be trusted. `identity` is None if neither the
    journal nor the catalogue has it.
    """

    def __init__(self, config: Config, opener: Opener) -> None:
        self.path = config.data_dir
        self.opener = opener
        self._layout = layout_of(config)
        if not self.path.is_dir():
            raise ConfigError("data_dir", f"{self.path} holds no store; pass the node's data directory")
        self.journal = read_journal(self.path / "journal", opener=opener)
        self._generation = _generation_in_use(self._layout, opener)
        self._directory = _databases_of(self._layout, self._generation)
        with open_database(self._directory / CATALOG, CATALOG_MIGRATIONS, opener=opener) as file:
            self.catalog = checked_meta(each.values for each in file.walk("meta") if isinstance(each, Found))
            listed = sorted(each.values for each in file.walk("store") if isinstance(each, Found))
        known = self.catalog is not None and self.catalog.get(STORES_DIGEST, row_digest([])) == row_digest(
            listed
        )
        self._listed: dict[str, int] | None = dict(listed) if known else None
        """The catalogue's stores with the entries that created them, or None if that list cannot be trusted."""
        self.catalog_index = int((self.catalog or {}).get("applied_index", 0))
        self.configuration = self._configuration()
        require_supported(self.configuration.feature_level)
        self.identity = self._identity()
        self.shared_tokens = decode_shared((self.catalog or {}).get(TOKENS))
        self._levels: dict[int, int] = {}
        """The feature level of each known configuration entry, by its index."""
        self.vanished: list[str] = []
        """After `stores`, the stores that an outdated catalogue lists, but whose files are gone."""
        self.is_outdated = False
        """After `stores`, whether the catalogue must once have had entries that the journal cannot supply."""
        self.is_replaced = False
        """Whether a backup has taken the place of the directory, through `replace_by_backup`."""
        # A node that was stopped has no write-ahead log, and its catalogue has the last entry.
        self._was_stopped = not (self._directory / f"{CATALOG}-wal").exists()

    def replace_by_backup(self, index: int, level: int, stores: dict[str, int]) -> None:
        """Take the state of a backup in place of that of the directory, in which no store can be read."""
        self.is_replaced = True
        self.identity = None
        self.catalog_index = index
        self._listed = stores
        self.configuration = Configuration(feature_level=level)
        self.journal = JournalRecords([], self.opener)
        self.journal.first_index = index + 1
        self.journal.last_index = index
        self.journal.problems = []

    def _configuration(self) -> Configuration:
        stored = (self.catalog or {}).get("configuration")
        behind = self.journal.head is None or self.journal.last_index < self.catalog_index
        # The catalogue's configuration wins if the journal is behind it, or has gaps and shows a lower feature level.
        if stored is not None and (behind or not self.covers(self.catalog_index)):
            found = msgspec.msgpack.decode(stored, type=Configuration)
            if behind or found.feature_level > self.journal.configuration.feature_level:
                return found
        return self.journal.configuration

    def _identity(self) -> Identity | None:
        if self.journal.head is not None:
            return self.journal.head.identity
        meta = self.catalog or {}
        for member in self.configuration.members:
            if member.incarnation.hex() == meta.get("incarnation"):
                return Identity(meta["cluster_id"], member.node_id, member.incarnation)
        return None

    @property
    def role(self) -> Role:
        """The kind of node. One whose members cannot be read counts as single, but has no `identity`."""
        # This file marks a node whose log is in JetStream, so that its directory is only a cache.
        if (self.path / CACHE).exists():
            return "cache"
        if self.identity is None:
            return "single" if len(self.configuration.members) <= 1 else "member"
        own = self.configuration.find(self.identity.node_id)
        if own is not None and own.witness:
            return "witness"
        return "single" if all(member is own for member in self.configuration.members) else "member"

    @property
    def knows_stores(self) -> bool:
        """Whether it is certain that `stores` misses no store whose file is gone."""
        return self.covers(0 if self._listed is None else self.catalog_index)

    @property
    def end_may_be_lost(self) -> bool:
        """Whether the journal may have had entries after the last one that can be read."""
        journal = self.journal
        # An intact journal that ends exactly at a block looks like one whose next block was wiped.
        stopped = self._was_stopped and self.catalog_index == journal.last_index
        return journal.end_may_be_lost and (bool(journal.problems) or not stopped)

    def covers(self, after: int, through: int = 0) -> bool:
        """Whether the journal has every entry from `after` + 1 to its end, and does not end before `through`."""
        journal = self.journal
        whole = all(gap.stop <= after + 1 for gap in journal.missing)
        return whole and journal.first_index <= after + 1 and journal.last_index >= through

    def precedes_journal(self, index: int) -> bool:
        """Whether the journal has dropped entries after `index`, so that the files must have been newer than that."""
        return index < self.journal.first_index - 1

    def level_after(self, index: int) -> int:
        """Return the feature level that was in force after entry `index`. Call `stores` first."""
        earlier = [level for at, level in self._levels.items() if at <= index]
        return max(earlier, default=self.configuration.feature_level)

    def stores(self) -> list[DamagedStore]:
        """Return the stores that exist at the end of the log, and bring `shared_tokens` up to date."""
        files = sorted(self._store_files(), key=lambda each: each[1])
        after = 0 if self._listed is None else self.catalog_index
        # A file that the catalogue does not list was either dropped before its last commit, or created after that.
        later = [(name, index) for name, index in files if index > after]
        # `created` maps each store to the entry that created it. It begins as of entry `after`, and follows the
        # journal.
        created = dict(self._listed or {})
        self._levels = (
            {0: self.configuration.feature_level} if self.is_replaced else dict(self._levels_in_headers())
        )
        self.shared_tokens = decode_shared((self.catalog or {}).get(TOKENS))
        self.vanished = []
        dropped = set()
        # This is the first unreadable entry that the catalogue's list does not reflect.
        lost = next((max(gap.start, after + 1) for gap in self.journal.missing if gap.stop > after + 1), None)
        for record in self.journal.entries():
            # Each file counts as a creation at its own place in the log, so that only a later drop removes the store.
            while later and later[0][1] <= record.index:
                created.update([later.pop(0)])
            if record.kind is Kind.CONFIGURATION:
                self._levels[record.index] = feature_level_of(record.payload)
            for command in proposal_of(record).commands if record.kind is Kind.NORMAL else ():
                if isinstance(command, ChangeTokens) and record.index > self.catalog_index:
                    self.shared_tokens = change(self.shared_tokens, command, record.index)
                elif isinstance(command, CreateStore) and record.index > after:
                    created.setdefault(command.store, record.index)
                elif isinstance(command, DropStore) and record.index > after:
                    created.pop(command.store, None)
                    dropped.add(command.store)
                elif lost and record.index > lost and command.store not in dropped:
                    created.setdefault(command.store, lost)  # it was created in the entries that are lost
        created.update(later)
        stores = [self._store(name, index) for name, index in sorted(created.items())]
        self.is_outdated = self._lacks_entries(stores)
        if self.is_outdated:
            # A listed store without a file may have been dropped by an entry that is lost, so it is left out.
            self.vanished = sorted(
                name for name, index in created.items() if index <= after and (name, index) not in files
            )
        return [each for each in stores if each.name not in self.vanished]

    def _lacks_entries(self, stores: Sequence[DamagedStore]) -> bool:
        # The journal drops only entries that the catalogue has. After an orderly stop, no store is ahead of it either.
        reached = self.journal.first_index - 1
        if self._was_stopped:
            reached = max([reached, *(each.applied_index for each in stores if each.meta)])
        return self.catalog_index < reached and not self.covers(self.catalog_index, reached)

    def _levels_in_headers(self) -> Iterator[tuple[int, int]]:
        for path in (self.path / "journal").glob("*" + SUFFIX):
            with self.opener(path) as source, suppress(SegmentError):
                head, _ = decode_head(read_around_errors(source, 0, HEADER_BYTES)[0])
                yield head.configuration_index, head.configuration.feature_level

    def _store_files(self) -> Iterator[tuple[str, int]]:
        for directory in (self._directory, *self._layout.others(self._generation)):
            for path in directory.glob("*-*.db"):
                # A store can be configured to have its own directory. A file counts only where its store belongs.
                if (match := _STORE_FILE.fullmatch(path.name)) and self._path_of(
                    match[1], int(match[2])
                ) == path:
                    yield match[1], int(match[2])

    def _path_of(self, name: str, created_index: int) -> Path:
        own = self._layout.store_directory(name)
        directory = self._directory if own is None else self._layout.of_store(self._generation, name)
        return directory / store_file(name, created_index)

    def _store(self, name: str, created_index: int) -> DamagedStore:
        path = self._path_of(name, created_index)
        with open_database(path, STORE_MIGRATIONS, opener=self.opener) as file:
            meta = checked_meta(each.values for each in file.walk("meta") if isinstance(each, Found))
        own = None if self.identity is None else self.identity.incarnation.hex()
        if meta is not None and own is not None and meta.get("incarnation", own) != own:
            raise StorageError(
                f"{path} belongs to another journal: move that file away, or salvage the directory that it came from"
            )
        return DamagedStore(name, created_index, path, meta, file.schema)


def _generation_in_use(layout: DataLayout, opener: Opener) -> str:
    # The file CURRENT names the generation in use, unless the file INSTALL records an unfinished switch to a new one.
    # If INSTALL is damaged, CURRENT will do: it names either the old generation, still complete, or the new one.
    with suppress(StorageError):
        if (install := pending_install(RealFiles(), layout)) is not None:
            return install.generation
    name = read_small(layout.root / CURRENT, opener).decode("ascii", "replace").strip()
    require_restored(name, layout.data_dir)
    # If CURRENT is damaged, take the oldest generation with databases, because a later one is an unfinished copy.
    filled = [each for each in _numbered(layout.root, "g") if any(each.glob("*.db"))]
    names = [each.name for each in filled]
    return name if name in names else next(iter(names), "g1")


def _databases_of(layout: DataLayout, generation: str) -> Path:
    """Return the directory of the databases. A member that awaits a copy has set its damaged ones aside."""
    aside = _numbered(layout.root, "quarantine-")
    # Databases that are marked DIVERGED differ from the leader's, and must not be used.
    if (layout.root / AWAITING_COPY).exists() and aside and not (aside[-1] / DIVERGED).exists():
        return aside[-1]
    return layout.directory(generation)


def _numbered(root: Path, prefix: str) -> list[Path]:
    found = [each for each in root.glob(prefix + "*") if each.name.removeprefix(prefix).isdecimal()]
    return sorted(found, key=lambda each: int(each.name.removeprefix(prefix)))
