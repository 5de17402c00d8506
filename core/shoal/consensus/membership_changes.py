"""Changes the replicated configuration, one change at a time and only on the leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from shoal.errors import InvalidRequest, NoLeader, Timeout, Unavailable
from shoal.raft import membership
from shoal.raft.errors import ChangeRefused
from shoal.raft.log import Configuration
from shoal.raft.membership import after_change
from shoal.store.common.ports import Consensus, Superseded

CHANGE_S: Final = 10.0
"""How long to wait for a membership change to be committed. After this timeout, its outcome is unknown."""

Change = Callable[[Configuration], Configuration]

_log = logging.getLogger("shoal.cluster")


class MembershipChanges:
    """All changes of the group's configuration go through this class."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self._lock = asyncio.Lock()

    def require_leader(self) -> None:
        """Raise NoLeader unless this node is the leader."""
        if not self._consensus.serves:
            raise NoLeader("only the leader can do this, and this node is not the leader: try again")

    async def make(self, change: Change) -> None:
        """Apply `change` to the current configuration, and wait until the result is committed.

        Raises InvalidRequest if the change is not allowed. Also raises NoLeader, Unavailable, Timeout.
        """
        async with self._lock:
            self.require_leader()
            before = self._consensus.configuration
            try:
                after = change(before)
                if before.members:  # with JetStream, the configuration has no Raft members to check
                    membership.check_change(before, after)
            except ChangeRefused as error:
                raise InvalidRequest(str(error), pointer="node_id") from error
            if after != before:
                await self._commit(after)

    async def make_first(self, due: Callable[[], Iterable[Configuration]]) -> None:
        """Commit the first membership change (a Raft configuration) that `due()` yields, if there is one.

        Does nothing while another membership change is in progress. A failure is only logged, since the caller tries
        again.
        """
        if self._lock.locked():
            return
        async with self._lock:
            try:
                for configuration in due():
                    await self._commit(configuration)
                    return
            except Unavailable as error:
                _log.info("members: %s", error)

    async def _commit(self, configuration: Configuration) -> None:
        """Commit a configuration. Raises Unavailable or one of its subclasses."""
        try:
            async with asyncio.timeout(CHANGE_S):
                await self._consensus.change(after_change(self._consensus.configuration, configuration))
        except ChangeRefused as error:
            raise Unavailable(str(error)) from error
        except Superseded:
            raise NoLeader("leadership has changed, and nothing was done: try again") from None
        except TimeoutError:
            raise Timeout(
                "no quorum has confirmed the change in time: `shoal cluster status` shows whether it was made",
                outcome="unknown",
            ) from None
