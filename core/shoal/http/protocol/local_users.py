"""Protects a node that has no tokens against the other users of its machine, who can all connect to 127.0.0.1.

Such a node serves only those who could read its files anyway: its own user and root. Only Linux tells who a client is.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from typing import Any, Final

from shoal.base.portable.machine import IS_LINUX, user_id
from shoal.base.portable.socket_owners import id_of_unknown_users, owner_of_peer
from shoal.errors import Forbidden

_log = logging.getLogger(__name__)


class Client:
    """The other end of a connection. Its user is looked up once, and only if the node has no tokens."""

    __slots__ = ("_is_known", "_own", "_peer", "_user")

    def __init__(self, own: Any, peer: Any) -> None:
        self._own = own
        self._peer = peer
        self._user: int | None = None
        # The addresses are missing if the connection was lost at once.
        self._is_known = not (own and peer)

    def user(self) -> int | None:
        """Return the id of the client's user, or None if the client has left. Raises OSError."""
        if not self._is_known:
            self._user = owner_of_peer(self._own, self._peer)
            self._is_known = True
            if self._user is None:
                # This client will never read its refusal.
                _log.warning(
                    "refused a request whose client had already closed its connection, so that its user is unknown: "
                    "let the client wait for the response, or create a token"
                )
        return self._user


CLIENT: Final[ContextVar[Client | None]] = ContextVar("client", default=None)
"""The client whose request the current task serves. It is None if the caller is within the node's own process."""


def own_users() -> frozenset[int] | None:
    """Return the ids of the users who need no token, or None if this system cannot tell users apart. Blocks."""
    if not IS_LINUX:
        return None
    return frozenset(each for each in (0, user_id()) if each is not None and each != id_of_unknown_users())


def require_among(users: frozenset[int] | None) -> None:
    """Raise Forbidden unless the current client is known to be one of `users`, the result of `own_users`."""
    client = CLIENT.get()
    if users is None or client is None:
        return
    try:
        user = client.user()
    except OSError as error:
        raise _refusal(f"Linux does not say whose connection this is ({error.strerror})") from error
    if user not in users:
        raise _refusal(
            "the client has left" if user is None else f"this connection is from the user id {user}"
        )


def _refusal(why: str) -> Forbidden:
    return Forbidden(
        f"a node without tokens serves only its own user and root, and {why}: as one of them, create a token with "
        "`shoal tokens create --role admin --data-dir DIRECTORY`. Every client then needs a token",
        reason="no-tokens",
    )
