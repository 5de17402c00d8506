"""The names that a certificate lists. This module is light, so that a node can check them without `cryptography`."""

from __future__ import annotations

import re
from typing import Final

HOSTS_MAX: Final = 32
"""The maximum number of names and addresses in a certificate."""
_HOST: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")


def is_host_name(text: str) -> bool:
    """Whether the text is a host name that a certificate can contain."""
    return _HOST.fullmatch(text) is not None


def own_hosts(node_id: str) -> tuple[str, ...]:
    """Return a node's default host names: the loopback names, and `node_id` as a DNS name and an mDNS name."""
    return ("localhost", "127.0.0.1", "::1", node_id, f"{node_id}.local")
