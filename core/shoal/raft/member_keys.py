"""Decides which keys are valid: members' current keys are, but replaced keys and those of former members are not."""

from __future__ import annotations

from typing import Final

from msgspec import structs

from shoal.raft.history import KEY_PREFIX_BYTES, is_mark, prefixes
from shoal.raft.log import Configuration, Member

RETIRED_MAX: Final = 128
"""How many retired keys are remembered, across all current and former members."""


def holds_key(member: Member, key_hash: bytes) -> bool:
    """Whether a member may use this key: it is the one in the configuration, or none is recorded yet."""
    return member.key_hash in {b"", key_hash}


def is_retired(configuration: Configuration, key_hash: bytes) -> bool:
    """Whether a member had this key and has another now, or left with it."""
    return key_hash[:KEY_PREFIX_BYTES] in prefixes(configuration.retired_keys)


def after_change(before: Configuration, after: Configuration) -> Configuration:
    """The new configuration, with every key retired that only the old one used. A key in use is never retired.

    The mark of the group's history stays, however many keys there are.
    """
    marks = [prefix for prefix in prefixes(after.retired_keys) if is_mark(prefix)]
    used = {member.key_hash[:KEY_PREFIX_BYTES] for member in after.members}
    had = (member.key_hash[:KEY_PREFIX_BYTES] for member in before.members)
    known = (prefix for prefix in prefixes(before.retired_keys) if not is_mark(prefix))
    retired = [key for key in (*known, *had) if key and key not in used]
    newest_first = list(dict.fromkeys(reversed(retired)))[: RETIRED_MAX - len(marks)]
    return structs.replace(after, retired_keys=b"".join((*marks, *reversed(newest_first))))
