"""The token with which `shoal up` accesses its own node, if the node requires one."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from shoal.security.tokens import TokenFile, check_sendable, find, make_token

OWN_NAME: Final = "shoal up"
_ROLE: Final = "append"
_STREAMS: Final = ("board-*",)
"""The streams that agents write. This is a pattern because the node's name is unknown until the node responds."""


class OwnToken:
    """SHOAL_TOKEN if it is set, and otherwise a token for this run that can only append to and read `board-*`.

    `text` is the token to send, or None while the node requires none. A node starts to require tokens when the
    first one is created, even while it runs. The nodes of a cluster share their tokens, so each node's token needs
    a different `name`.
    """

    def __init__(self, data_dir: Path, given: str | None, name: str = OWN_NAME) -> None:
        if given:
            check_sendable(given)
        self.text = given or None
        self._given = bool(given)
        self._name = name
        self._file = TokenFile(data_dir)
        self._made: set[str] = set()

    def begin(self) -> None:
        """Revoke the tokens of a run that was killed, and create a token if the node requires one.

        The caller must be the only user of the data directory, or another run would lose its token. Tokens of this
        run are kept, since the agent continues to use its token when a node is restarted.
        """
        for token in self._file.tokens():
            if token.name == self._name and token.id not in self._made:
                self._file.remove(token.id)
        self.renew()

    def renew(self) -> None:
        """Create a token if the node requires one and does not know the current one. A given token is kept."""
        if self._given or not self._file.guards():
            return
        if self.text is not None and find(self._file.tokens(), self.text) is not None:
            return
        self.text, made = make_token(
            _ROLE, name=self._name, streams=_STREAMS, created_us=time.time_ns() // 1000
        )
        self._made.add(made.id)
        self._file.keep(made)

    def revoke(self) -> None:
        """Revoke the tokens that this run created."""
        for token in self._file.tokens():
            if token.id in self._made:
                self._file.remove(token.id)
