"""Creates and revokes access tokens for clients, one change at a time. In a cluster, only the leader does that."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from shoal.errors import ConfigError, Unauthorized
from shoal.model.machine.commands import ChangeTokens
from shoal.security.tokens import Token, TokenFile

Decide = Callable[[Sequence[Token]], ChangeTokens]
"""Returns the change to make, given the current tokens, or raises ShoalError."""

_POLL_S: Final = 0.05


class TokenSharing(Protocol):
    """The tokens of a cluster. See shoal.cluster.token_sync."""

    file_error: ConfigError | None

    @property
    def behind(self) -> Callable[[int], tuple[str, ...]]: ...  # the nodes that lack the change at a log index
    async def commit(self, decide: Decide) -> int:
        """Make a change as the leader, and return its log index once this node's file has it."""


class TokenChanges:
    """Changes the tokens of the cluster, or on a single node those in its file."""

    def __init__(self, file: TokenFile) -> None:
        self.file = file
        self.sharing: TokenSharing | None = None
        self._turn = asyncio.Lock()

    async def make(self, caller: str, decide: Decide, wait_ms: int) -> tuple[str, ...]:
        """Make a change for the token `caller`. Return the nodes that lack it after `wait_ms`. Raises ShoalError."""

        def if_still_valid(tokens: Sequence[Token]) -> ChangeTokens:
            if all(token.id != caller for token in tokens):
                raise Unauthorized("the token was revoked, or has not reached the leader yet")
            return decide(tokens)

        sharing = self.sharing
        async with self._turn:
            if sharing is None:
                await asyncio.to_thread(self._change_file, if_still_valid)
                return ()
            index = await sharing.commit(if_still_valid)
        now_s = asyncio.get_running_loop().time
        until_s = now_s() + wait_ms / 1000
        while (waits_for := sharing.behind(index)) and now_s() < until_s:  # noqa: ASYNC110 - it has no signal
            await asyncio.sleep(_POLL_S)
        return waits_for

    def _change_file(self, decide: Decide) -> None:
        change = decide(self.file.tokens())
        for token in change.made:
            self.file.keep(token)
        for token_id in change.revoked:
            self.file.remove(token_id)
