"""The interface of `store.retention`."""

from __future__ import annotations

import builtins
from typing import Literal, Protocol

from shoal.types import (
    RetentionPlan,
    RetentionPolicy,
)


class Retention(Protocol):
    """Policies that automatically remove the oldest events of each stream that a pattern matches."""

    async def set(
        self,
        pattern: str,
        *,
        name: str | None = None,
        max_age_ms: int | None = None,
        max_count: int | None = None,
        max_bytes: int | None = None,
        archive: str | Literal[False] | None = None,
        roll_up_ms: int | None = None,
        force: bool = False,
    ) -> RetentionPlan:
        """Limit the age, number and total size of the events in each stream that matches `pattern`.

        The result reports what the policy removes now, and the removal begins within seconds. A policy with the same
        `name` (default: the pattern) is replaced. Raises InvalidRequest.

        - All policies that match a stream apply, so the strictest wins. Without `force`, a policy is refused if it
          overrules a narrower one, or if a wider one overrules it, unless it is already stored with these limits. The
          result lists all conflicting policies in its `overrules` and `overruled_by` fields.
        - Age is counted from `Event.clock_time`, or from the event's arrival if a trusted clock shows that it arrived
          earlier.
        - Events stay while a subscription, an output or a followed projection needs them, unless the disk is nearly
          full. So do the events after the latest snapshot of each class, unless they exceed the size limit.
        - `archive` names an archive directory in the configuration of every node. Events of the matching streams are
          then removed only after they are stored there, whichever policy or call removes them. None keeps the archive
          of the replaced policy, and False ends it.
        - `roll_up_ms` keeps roll-ups of the removed events for series, whichever policy or call removes them. The
          interval must be whole seconds that divide a day. None keeps the interval of the replaced policy, and 0 ends
          its roll-ups. A stream with several such policies gets the greatest common divisor of their intervals.
        """

    async def get(self, name: str) -> RetentionPlan:
        """Return a policy and what it would remove now. Raises NotFound."""

    async def list(self) -> builtins.list[RetentionPolicy]:
        """Return all policies, sorted by name. `built_in` is true for shoal's own."""

    async def remove(self, name: str) -> None:
        """Remove a policy. Raises NotFound."""
