"""Recognises the store that a client has first used, in any of its histories."""

# A node states a store's *lineage*, which has a name for the present history and for each from which that descends. Two
# lineages belong to one store if they share a name. So a client also follows a second restore of the same backup,
# although the history of that one does not descend from the history of the first.

from __future__ import annotations

import logging
from collections import deque
from typing import Final

from shoal.client.node_selection import NodeView
from shoal.errors import OtherHistory

KEPT_NAMES: Final = 256
_log = logging.getLogger(__name__)


class OwnStore:
    """What a client knows about its store. It knows nothing before a node has named a history."""

    def __init__(self) -> None:
        self.history = ""
        """The id of the latest history, which every request names."""
        self.seen_position = 0
        # `subscriptions.wait_for` looks its position up here, to learn to which history that position belongs.
        self.appended = deque[int](maxlen=4_096)
        """The positions of this client's recent appends. Like `seen_position`, they belong to `history`."""
        self._cluster_id = ""
        self._lineage: tuple[str, ...] = ()

    def is_at(self, view: NodeView | None) -> bool | None:
        """Return whether the node has this store, or None if only its response to a request can tell."""
        if not self.history:
            return True
        if view is None:
            return None
        if view.lineage and self._lineage:
            return not set(view.lineage).isdisjoint(self._lineage)
        # A node of release 0.10 states no lineage.
        return view.cluster_id == self._cluster_id or None

    def learn(self, view: NodeView) -> None:
        """Note the lineage that a node states, if that is the lineage of the latest history."""
        if view.history and view.history == self.history:
            names = dict.fromkeys([*view.lineage, *self._lineage])
            self._lineage = tuple(names)[:KEPT_NAMES]

    def follow(self, view: NodeView, history: str) -> None:
        """Continue in `history`, at the node that has given `view`."""
        self._cluster_id = view.cluster_id
        self.record(history)
        self.learn(view)

    def record(self, history: str) -> None:
        """Record a history id of this store, and forget the positions of any other history."""
        if history and self.history not in {"", history}:
            _log.warning("the store was restored or recovered: connect again for calls that name a position")
            self.seen_position = 0
            # Spans of the earlier history may still add to the earlier queue.
            self.appended = deque(maxlen=self.appended.maxlen)
        self.history = history or self.history

    def refusal(self, url: str, actual_history: str) -> OtherHistory:
        """Return the error for an address that has another store."""
        error = OtherHistory(
            self.history,
            actual_history,
            f"{url} has another store than the one that this client has used, so the call was not made there. The "
            "node may run on an empty or a wrong data directory, or the store was dropped and created again. Start the "
            "node on its own data or on a restored backup. To use the other store instead, connect again",
        )
        error.facts["other_store"] = True
        return error
