"""`shoal ca rename`: give a copied SD card its own node name and key.

The card's journal and databases are moved to another directory. Otherwise two nodes would start from the same Raft
state, and the cluster could lose events. Other files, such as access tokens, stay in place.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from shoal.errors import ConfigError
from shoal.security import identity
from shoal.security.authority import Authorities, issue_node
from shoal.security.certificates import general_name, subject_of
from shoal.security.served_files import HTTPS_FILE
from shoal.storage.disk.files import RealFiles
from shoal.storage.journal.journal import open_journal
from shoal.storage.journal.segment import Identity
from shoal.storage.recovery import Lock
from shoal.system.node_files import BOOTSTRAP_FILE

_DATA: Final = ("journal", "db")
_KEYS: Final = (identity.CERTIFICATE_FILE, identity.KEY_FILE, identity.NEXT_KEY_FILE, HTTPS_FILE)


def rename_card(
    authorities: Authorities, node_id: str, tls_dir: Path, data_dir: Path, hosts: Sequence[str] = ()
) -> Path | None:
    """Give a stopped node a new identity, and move its data aside.

    Returns the directory that the data was moved to, or None if the node's log was empty. The call is safe to repeat
    after an interruption. Raises ConfigError, DataDirLocked, CertificateError, OSError.
    """
    certificate = tls_dir / identity.CERTIFICATE_FILE
    if certificate.exists() and subject_of(certificate.read_bytes()).node_id == node_id:
        raise ConfigError(
            "NODE_ID", f"{tls_dir} already belongs to {node_id}: give the copied card another name"
        )
    for host in hosts:
        general_name(host)  # refuse an invalid name before anything is moved
    if not data_dir.is_dir():
        raise ConfigError("--data-dir", f"{data_dir} is not a directory: specify the card's data directory")
    with closing(Lock(data_dir)):
        aside = _put_data_aside(data_dir)
        (data_dir / BOOTSTRAP_FILE).unlink(missing_ok=True)
    for name in _KEYS:
        (tls_dir / name).unlink(missing_ok=True)
    issue_node(authorities, node_id, tls_dir, hosts=hosts)
    return aside


def _put_data_aside(data_dir: Path) -> Path | None:
    there = [data_dir / name for name in _DATA if (data_dir / name).exists()]
    if not _has_entries(data_dir / "journal"):
        for path in there:
            shutil.rmtree(path)
        return None
    number = 1
    while (aside := data_dir / f"copied-{number}").exists():
        number += 1
    aside.mkdir(mode=0o700)
    for path in there:
        path.rename(aside / path.name)
    return aside


def _has_entries(journal_dir: Path) -> bool:
    """Return whether the journal has entries, which means that the node has joined or bootstrapped a cluster."""
    if not journal_dir.exists():
        # An interrupted earlier run may have moved the journal away, so check for the databases instead.
        return (journal_dir.parent / "db").exists()
    # Only a new journal would need an identity, and none is created here.
    nobody = Identity("", "", b"")
    journal = open_journal(
        RealFiles(), journal_dir, lambda: nobody, segment_bytes=0, floor_bytes=0, may_create=False
    )
    with closing(journal):
        return journal.last_index > 0
