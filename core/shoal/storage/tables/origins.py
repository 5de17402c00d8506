"""The histories from which a store descends, oldest first, each with the last log entry that the store has of it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec import msgpack

from shoal.raft.history import history_id, mark_of
from shoal.raft.log import Configuration

ORIGINS: Final = "origins"
"""Their key in the catalogue's meta table."""
MOST_ORIGINS: Final = 32


def origins_in(meta: Mapping[str, Any]) -> dict[str, int]:
    """Return the origins that a catalogue has recorded."""
    return msgpack.decode(meta[ORIGINS], type=dict[str, int]) if ORIGINS in meta else {}


def with_origins(meta: Mapping[str, Any], added: Mapping[str, int]) -> dict[str, bytes]:
    """Return the meta value that records further origins."""
    return {ORIGINS: msgpack.encode(dict([*{**origins_in(meta), **added}.items()][-MOST_ORIGINS:]))}


def ended_by(later: Configuration, meta: Mapping[str, Any], cluster_id: str, index: int) -> dict[str, int]:
    """Return the catalogue's own history as an origin, if a configuration after entry `index` begins another."""
    own = msgpack.decode(meta.get("configuration", msgpack.encode(later)), type=Configuration)
    # A configuration from a backup has neither members nor a mark, and so names no history.
    has_ended = (own.members or mark_of(own)) and mark_of(own) != mark_of(later)
    return {history_id(own, cluster_id, 0): index} if has_ended else {}
