"""The file `tokens-shared.json`, which tracks the synchronisation of a node's `tokens.json` with the cluster.

After creating or revoking a token, `shoal tokens` reads this file to see which nodes have applied the change.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from shoal.errors import ConfigError
from shoal.system.durable import write_durably
from shoal.system.node_files import RECORD_FILE

SEEN_MAX: Final = 4_096
_FORMAT: Final = 1


class TokenRecord(msgspec.Struct, frozen=True):
    """Records how far this node's access tokens are in sync with the cluster's tokens.

    `index` is the index of the log entry that last changed the cluster's tokens, or 0 if there is none.
    """

    format: int = _FORMAT
    shared: bool = False
    """Whether the nodes of the cluster share their tokens, which they do from feature level 2 on."""
    index: int = 0
    seen: tuple[str, ...] = ()
    """The ids of the tokens seen in `tokens.json`.

    If a token is revoked on this node, its id stays here until the cluster has recorded the revocation.
    """
    unshared: tuple[str, ...] = ()
    """The ids of tokens whose creation or revocation on this node has not reached the cluster yet."""
    waits_for: tuple[str, ...] = ()
    """The nodes that this node is still waiting for, because their `tokens.json` may be out of date."""
    incarnation: str = ""
    """The random id of the data directory in which this record was written.

    The log index `index` is invalid if the record is loaded in a data directory with a different id.
    """


def load_record(data_dir: Path) -> TokenRecord | None:
    """Load the `TokenRecord` from `data_dir`, or return None if the node was never in a cluster.

    Does blocking I/O. Raises ConfigError if the file is damaged.
    """
    path = data_dir / RECORD_FILE
    try:
        record = msgspec.json.decode(path.read_bytes(), type=TokenRecord)
        if record.format != _FORMAT:
            raise ValueError(f"the file has format {record.format}, but this release reads format {_FORMAT}")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(
            RECORD_FILE, f"{path} cannot be used: {error}. Remove it, and the node writes it again"
        ) from error
    return record


def mark_standalone(data_dir: Path) -> None:
    """Record that this node no longer shares its access tokens with a cluster. Blocks. Raises ConfigError."""
    record = load_record(data_dir)
    if record is not None and record.shared:
        save_record(data_dir, msgspec.structs.replace(record, shared=False, waits_for=()))


def save_record(data_dir: Path, record: TokenRecord) -> None:
    """Write the record durably. Blocks. Raises ConfigError."""
    kept = msgspec.structs.replace(record, seen=record.seen[-SEEN_MAX:])
    try:
        write_durably(data_dir / RECORD_FILE, msgspec.json.format(msgspec.json.encode(kept)) + b"\n")
    except OSError as error:
        raise ConfigError(RECORD_FILE, f"the file cannot be written: {error.strerror or error}") from error
