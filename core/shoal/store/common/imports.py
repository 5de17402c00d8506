"""What an import sends to a store at once, and what the store answers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from shoal.types import MAX_VERSION, Event

MOST_NAMES: Final = 1_000
"""How many types, and how many tags, of removed events one batch may have."""

_Names = Annotated[list[str], Meta(max_length=MOST_NAMES)]


class OriginalVersion(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The version that a stream's first event in the batch has in the original store.

    It applies only if the stream has no events. `shortened` then records that earlier events are missing.
    """

    version: Annotated[int, Meta(ge=0, le=MAX_VERSION)]
    shortened: bool = False


class Removals(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the original store has removed: where that makes streams begin, and the types and tags that it had."""

    beginnings: dict[str, OriginalVersion] = {}
    types: _Names = []
    tags: _Names = []


class Batch(NamedTuple):
    """Events to store together, in their order. The mappings have stream ids as keys, and work as in `append`.

    Only an admin for all streams may send `removals`, because they can fail the conditions and queries of any stream.
    """

    events: Sequence[Event] = ()
    expected_versions: Mapping[str, int] = {}
    reuse_ids: Mapping[str, int] = {}
    removals: Removals | None = None


class Placed(msgspec.Struct, frozen=True):
    """The version of each event in this store, and the indexes of the events that were `known` before.

    `position` is that of the last new event. If all were known, it is the highest of theirs, and without any events it
    is the store's last position.
    """

    versions: list[int]
    known: list[int]
    position: int
