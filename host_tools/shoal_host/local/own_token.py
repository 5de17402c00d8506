"""The token with which `shoal up` accesses its own node, if the node requires one."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from shoal.security.tokens import Role, TokenFile, check_sendable, find, make_token

OWN_NAME: Final = "shoal up"
_STREAMS: Final = ("board-*",)
"""The streams that the token may access.

The agent writes to `board-NAME`, and the node's name is not known when the token is made, so this is a pattern.
"""


class OwnToken:
    """The access token that `shoal up` uses for one of its nodes.

    - `given` is the user's token from SHOAL_TOKEN. If there is none, a temporary token is created. The temporary token
      can only read and append to the streams `board-*`.
    - `text` is the token to send, or None while the node requires no token. That can change while the node runs.
    - `name` labels the temporary token. It must differ for each node, because a cluster's nodes share their tokens.
    """

    def __init__(self, data_dir: Path, given: str | None, name: str = OWN_NAME) -> None:
        if given:
            check_sendable(given)
        self.text = given or None
        self._given = bool(given)
        self._name = name
        self._data_dir = data_dir
        self._role: Role = "append"
        self._streams: tuple[str, ...] = _STREAMS
        self._file = TokenFile(data_dir)
        self._made: set[str] = set()

    def begin(self) -> None:
        """Revoke tokens left behind by a `shoal up` that was killed, and create a token if the node requires one.

        No other `shoal up` may be using the data directory, because its token would be revoked too.
        """
        for token in self._file.tokens():
            if token.name == self._name and token.id not in self._made:
                self._file.remove(token.id)
        self.renew()

    def renew(self) -> None:
        """Create a new token if the node requires one and the current one is not valid.

        A token that the user supplied is never replaced.
        """
        if self._given or not self._file.requires_token():
            return
        if self.text is not None and find(self._file.tokens(), self.text) is not None:
            return
        self.text, made = make_token(
            self._role, name=self._name, streams=self._streams, created_us=time.time_ns() // 1000
        )
        self._made.add(made.id)
        self._file.keep(made)

    def for_admin(self) -> OwnToken:
        """Return a new `OwnToken` with the admin role. If the user supplied a token, it uses that token instead."""
        admin = OwnToken(self._data_dir, self.text if self._given else None, self._name)
        admin._role = "admin"
        admin._streams = ()
        return admin

    def revoke(self) -> None:
        """Revoke the tokens that this run created."""
        for token in self._file.tokens():
            if token.id in self._made:
                self._file.remove(token.id)
