"""Which roles a token may have at a feature level, and what the API calls them there.

Release 0.10.0 knows the role `consume` as `read`, and has no role that only reads. It refuses every token of a file, a
log entry or a response that has an unknown role.
"""

from __future__ import annotations

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.machine.feature_levels import READ_ONLY_TOKENS
from shoal.security.token_rules import ShownToken, shown
from shoal.security.tokens import Role, Token


def is_available(role: Role, level: int) -> bool:
    """Return whether every release that runs at `level` can load a token with this role."""
    return role != "read" or level >= READ_ONLY_TOKENS


def require_available(role: Role, level: int) -> None:
    """Raise InvalidRequest unless a token with this role may be created at `level`."""
    if not is_available(role, level):
        raise InvalidRequest(
            f"a token that only reads needs feature level {READ_ONLY_TOKENS}, but the data is at level {level}: "
            "upgrade every node, then run `shoal cluster confirm`. Until then, the lowest role is consume, which can "
            "also take the events of subscriptions",
            pointer="/role",
        )


def role_name(role: Role, level: int) -> Role:
    """Return the name that a role has in the API at `level`."""
    return "read" if role == "consume" and level < READ_ONLY_TOKENS else role


def listed(token: Token, level: int) -> ShownToken:
    """Return what the API shows of a token at `level`."""
    return msgspec.structs.replace(shown(token), role=role_name(token.role, level))
