"""Ids that ascend with time. A store writes much less for them than for random ones."""

import secrets
import time
from uuid import UUID


def uuid7() -> UUID:
    """Return a UUID of version 7, as `uuid.uuid7` does since Python 3.14."""
    now_ms, rest_ns = divmod(time.time_ns(), 1_000_000)
    fraction = rest_ns * 4096 // 1_000_000
    return UUID(int=now_ms << 80 | 7 << 76 | fraction << 64 | 2 << 62 | secrets.randbits(62))
