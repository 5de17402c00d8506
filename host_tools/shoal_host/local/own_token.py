"""The token with which `shoal up` reaches its own board, if the board requires one."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from shoal.security.tokens import TokenFile, check_sendable, find, make_token

OWN_NAME: Final = "shoal up"
_ROLE: Final = "append"
_STREAMS: Final = ("board-*",)
"""Where agents write; the board's own name is not known before it answers."""


class OwnToken:
    """SHOAL_TOKEN if there is one, else one made for this run, for appending to and reading `board-*` alone.

    `text` is what to show, None while the board asks for none. A board begins to ask when the first token is
    made, also while it runs. Boards of a cluster share their tokens, so there each has a `name` of its own for them.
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
        """Revoke tokens left by a run that was killed, and create one if the board requires it.

        Only for who has the data directory to himself: another run would lose its token. What this run has made stays,
        since the agent goes on with it when a board is started again.
        """
        for token in self._file.tokens():
            if token.name == self._name and token.id not in self._made:
                self._file.remove(token.id)
        self.renew()

    def renew(self) -> None:
        """Create a token if the board requires one and does not know the current one. A given token is kept."""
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
