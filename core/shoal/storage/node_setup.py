"""Finds out how a node is set up, for the advice that its owner gets. Its files may be damaged."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import apsw
import msgspec

from shoal.base.installation import Installation
from shoal.config import Config
from shoal.observe.incidents import Role, Setup
from shoal.raft.log import Configuration, Kind
from shoal.storage.journal.segment import HEADER_BYTES, Identity, SegmentError, decode_head, valid_records
from shoal.storage.journal.segment_files import SUFFIX
from shoal.storage.tables.database import open_connection, read_meta
from shoal.system.node_files import CACHE, MEMBER_DIR


def role_in(configuration: Configuration, node_id: str) -> Role:
    """Return the role of a node in Raft. Beside nothing but witnesses it is single, as it has the only events."""
    own = configuration.find(node_id)
    if own is not None and own.witness:
        return "witness"
    return "single" if all(each is own or each.witness for each in configuration.members) else "member"


def setup_of(
    config: Config, installation: Installation, identity: Identity | None, configuration: Configuration
) -> Setup:
    """Return the setup of a node. Where its identity or its members are lost, the settings stand in. Blocks."""
    role: Role = "member" if config.mode == "cluster" or configuration.members[1:] else "single"
    if identity is not None and configuration.members:
        role = role_in(configuration, identity.node_id)
    identity = identity or Identity(config.cluster_id or "ID", config.node_id or "NAME", b"")
    return Setup(
        "cache" if (config.data_dir / CACHE).exists() else role,
        installation,
        _absolute(config.data_dir),
        _absolute(config.backup_dir) if config.backup_dir else None,
        _absolute(config.backup_key_file) if config.backup_key_file else None,
        identity.node_id,
        identity.cluster_id,
        (config.data_dir / MEMBER_DIR).is_dir(),
        any(store.data_dir for store in config.stores),
    )


def _absolute(path: Path) -> str:
    return os.path.abspath(path)  # noqa: PTH100 - `resolve` would wait for a share that hangs


def read_setup(config: Config, installation: Installation) -> Setup:
    """Return the setup of a node that does not run, from the latest list of members that can be read. Blocks."""
    found = [*_in_journal(config.data_dir)] or [*_in_catalogue(config.data_dir)]
    return setup_of(config, installation, *(found[-1] if found else (None, Configuration())))


def read_level(data_dir: Path) -> int | None:
    """Return the feature level of a node, whether it runs or not, or None if none can be read. Blocks."""
    found = [*_in_journal(data_dir)] or [*_in_catalogue(data_dir)]
    return found[-1][1].feature_level if found else None


def _in_journal(data_dir: Path) -> Iterator[tuple[Identity, Configuration]]:
    for path in sorted(data_dir.glob(f"journal/*{SUFFIX}"), reverse=True):
        with suppress(OSError, SegmentError):  # The caller reports the damage.
            content = path.read_bytes()
            head, salt = decode_head(content[:HEADER_BYTES])
            yield head.identity, head.configuration
            for record in valid_records(content, HEADER_BYTES, salt):
                if record.kind is Kind.CONFIGURATION:
                    yield head.identity, msgspec.msgpack.decode(record.payload, type=Configuration)
            return


def _in_catalogue(data_dir: Path) -> Iterator[tuple[Identity, Configuration]]:
    for path in data_dir.glob("db/g*/catalog.db"):
        with (
            suppress(apsw.Error, KeyError, TypeError, ValueError),  # The caller reports the damage.
            closing(open_connection(path, cache_bytes=0, read_only=True)) as connection,
        ):
            meta = read_meta(connection)
            configuration = msgspec.msgpack.decode(meta["configuration"], type=Configuration)
            for each in configuration.members:
                if each.incarnation.hex() == meta["incarnation"]:
                    yield Identity(meta["cluster_id"], each.node_id, each.incarnation), configuration
