"""Confirms a new feature level for a Raft group, and chooses the initial level of a new group.

See shoal.model.machine.feature_levels for what a level is.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from shoal.consensus.membership_changes import MembershipChanges
from shoal.errors import InvalidRequest, Unavailable
from shoal.model.machine.feature_levels import LATEST_LEVEL, LevelStatus, changes_between
from shoal.raft.history import MARK_BYTES, with_new_history
from shoal.raft.log import Configuration
from shoal.raft.membership import with_level


class FeatureLevel:
    """Reads and raises the feature level.

    The callback `raise_files` durably writes a level into this node's files, so that older releases refuse to open
    them.
    """

    def __init__(
        self,
        changes: MembershipChanges,
        configuration: Callable[[], Configuration],
        raise_files: Callable[[int], Awaitable[None]],
        entropy: Callable[[int], bytes],
    ) -> None:
        self._changes = changes
        self._configuration = configuration
        self._raise_files = raise_files
        self._entropy = entropy
        self.others: Callable[[], Mapping[str, int]] = dict
        """Returns a map from each other member's id to its highest supported level, or to 0 if it has not connected."""

    def status(self) -> LevelStatus:
        """Return the confirmed level, the latest level, and the reasons why the latest cannot be confirmed yet."""
        confirmed = self._configuration().feature_level
        waits_for = [
            f"{node_id} has not connected since this node started"
            if level == 0
            else f"{node_id} runs a release that supports levels up to {level}"
            for node_id, level in sorted(self.others().items())
            if level < LATEST_LEVEL
        ]
        return LevelStatus(confirmed, LATEST_LEVEL, changes_between(confirmed, LATEST_LEVEL), waits_for)

    async def confirm(self, level: int) -> None:
        """Raise the feature level to the latest, if necessary. Earlier releases can then no longer open the data.

        `level` is the level that the operator intends to confirm. Raises InvalidRequest if `level` is not the latest,
        and Unavailable while a member does not support it. Also raises NoLeader and Timeout.
        """
        self._changes.require_leader()
        status = self.status()
        if level != status.latest:
            raise InvalidRequest(
                f"this release can confirm only feature level {status.latest}", pointer="level"
            )
        if status.confirmed == level:
            return
        if status.waits_for:
            raise Unavailable(
                f"feature level {status.latest} is not confirmed: {'; '.join(status.waits_for)}. Update every node, "
                "start those that are down or remove them (shoal cluster remove), and try again"
            )
        await self._raise_files(status.latest)
        await self._changes.make(lambda before: with_level(before, status.latest))

    async def begin(self) -> None:
        """Initialise a new group with a fresh history id and the latest level that all members support.

        A group is new if it has never had a store. A member that has not connected is assumed to run this release,
        which is safe because there is no data yet to misread. Raises NoLeader, Unavailable, Timeout.
        """
        understood = min([LATEST_LEVEL, *filter(None, self.others().values())])
        level = max(self._configuration().feature_level, understood)
        random_bytes = self._entropy(MARK_BYTES)
        await self._raise_files(level)
        await self._changes.make(lambda before: with_new_history(with_level(before, level), random_bytes))
