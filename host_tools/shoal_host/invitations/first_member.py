"""Turns a single node into a cluster of one, and keeps the settings for further members. All calls block.

`ca_dir` holds the cluster's certificate authority. It is usually the folder `shoal-ca` in the first board's data
directory, or a copy of that on another machine. A node's own keys and settings as a member lie in the folder
`MEMBER_DIR` of its data directory. `become_cluster` prepares that folder as a draft, so one rename makes the change,
and another undoes it.
"""

from __future__ import annotations

import secrets
import shutil
from pathlib import Path
from typing import Any

import msgspec

from shoal.cluster.discovery.discovery import read_secret
from shoal.cluster.enrolment.signer import can_enrol
from shoal.config import Config
from shoal.errors import ConfigError, ShoalError
from shoal.peers.addresses import machine_hosts
from shoal.salvage.directory import DamagedDirectory
from shoal.salvage.sources import open_source
from shoal.security.authority import (
    IF_LOST,
    Authorities,
    add_https_authority,
    create_authority,
    issue_node,
    load_authority,
)
from shoal.security.own_authority import adopt_authority, read_authority
from shoal.server.member_settings import SECRET_FILE, SETTINGS_FILE
from shoal.system.durable import locked, move_durably
from shoal.system.node_files import MEMBER_DIR
from shoal_host.admin.data_owner import owner_of
from shoal_host.invitations.board import Board, write_settings
from shoal_host.local.service import DATA_DIR
from shoal_host.terminal.output import note


def is_single(board: Board) -> bool:
    """Return whether the node still has to become a cluster. Raises ConfigError if it has no data."""
    # `owner_of` reads the ids of the node and its cluster. Here it only raises the error for a directory without data.
    owner_of(board.data_dir)
    config = board.config()
    # A member that was set up by hand may have its mode only on its command line, so look at its files too.
    # `DamagedDirectory` reads the role from healthy files as well.
    return config.mode == "single" and DamagedDirectory(config, open_source).role == "single"


def authority_of(ca_dir: Path, cluster_id: str | None = None) -> Authorities:
    """Load an authority, which must be that of `cluster_id` if this is given. Raises ConfigError."""
    if not can_enrol(ca_dir):
        raise ConfigError(
            "--ca-dir",
            f"{ca_dir} does not have the key of the cluster's authority: run this command on the first board, "
            f"or pass your copy of its directory shoal-ca. {IF_LOST}",
        )
    found = load_authority(ca_dir)
    if cluster_id not in {None, found.cluster_id}:
        raise ConfigError(
            "--ca-dir",
            f"{ca_dir} is the authority of cluster {found.cluster_id!r}, but the node belongs to {cluster_id!r}: "
            f"pass another directory. {IF_LOST}",
        )
    return found


def become_cluster(board: Board, ca_dir: Path) -> None:
    """Give a single node keys and settings, and restart it. If it cannot start with them, it stays a single node."""
    owner = owner_of(board.data_dir)
    final = board.data_dir / MEMBER_DIR
    draft = final.with_suffix(".new")
    with locked(ca_dir):
        if not can_enrol(ca_dir):
            create_authority(ca_dir, owner.cluster_id)
        authority_of(ca_dir, owner.cluster_id)
        if draft.exists():
            shutil.rmtree(draft)
        issue_node(add_https_authority(ca_dir), owner.node_id, draft, hosts=machine_hosts())
        write_settings(draft, {}, secrets.token_hex(24).encode())
        move_durably(draft, final)
    try:
        board.config()
        board.restart()
    except ShoalError:
        note("the node cannot run as a cluster, so it stays a single node")
        move_durably(final, draft)
        # `system` is set if a systemd service runs the node.
        if board.system is not None:
            board.restart()
        raise


def common_settings(board: Board | None, ca_dir: Path) -> tuple[dict[str, Any], bytes]:
    """Return the settings and the secret for discovery that all members have in common.

    They and any authority for HTTPS are kept in `ca_dir`, so that a copy of it serves on a machine without a node.
    """
    # On a member, take those of its settings that differ from the defaults. Elsewhere, take what an earlier call has
    # saved in `ca_dir`.
    if board is not None and (config := board.config()).mode == "cluster":
        discovery = config.discovery
        # A service's relative paths start at `DATA_DIR`, its working directory.
        if board.system is not None and discovery.secret_file is not None:
            discovery = msgspec.structs.replace(discovery, secret_file=DATA_DIR / discovery.secret_file)
        usual = _common(Config())
        settings = {key: value for key, value in _common(config).items() if value != usual[key]}
        secret = read_secret(discovery)
        # Keep the board's own `ca_dir` up to date, but do not overwrite the settings in one that lies elsewhere.
        if ca_dir.is_relative_to(board.data_dir) or not (ca_dir / SETTINGS_FILE).exists():
            write_settings(ca_dir, settings, secret)
            if https_authority := read_authority(board.data_dir):
                adopt_authority(ca_dir, https_authority)
        return settings, secret
    if not (ca_dir / SETTINGS_FILE).exists():
        # Nothing was saved, so the new node uses only the members' addresses, which the inviter adds as seeds.
        return {"discovery.methods": ["static"]}, b""
    try:
        settings = msgspec.json.decode((ca_dir / SETTINGS_FILE).read_bytes(), type=dict[str, Any])
    except msgspec.MsgspecError as error:
        raise ConfigError("--ca-dir", f"{ca_dir / SETTINGS_FILE} is damaged: use another copy") from error
    file = ca_dir / SECRET_FILE
    return settings, file.read_bytes() if file.exists() else b""


def _common(config: Config) -> dict[str, Any]:
    discovery = ("methods", "port", "multicast_addr", "k8s_service")
    return (
        {"store": [store.name for store in config.stores], "http.max_stores": config.http.max_stores}
        | {"http.plain_line_protocol": config.http.plain_line_protocol}
        | {f"limits.{name}": value for name, value in msgspec.structs.asdict(config.limits).items()}
        | {f"discovery.{name}": getattr(config.discovery, name) for name in discovery}
    )
