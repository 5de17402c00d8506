"""Finds the commands that are outdated, because the subscriptions have changed since their senders looked at them.

A removal is prepared from the subscriptions as they are at some index of the log, its `as_of`. The leader refuses the
removal if a later command may have given a subscription or an archive a claim to the events. Likewise, it refuses to
create a subscription that a later command has deleted. A refused command is never logged, so no format has `as_of`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import chain, takewhile
from typing import Final

from msgspec.structs import replace

from shoal.model.delivery.selectors import compile_selector, selects_stream
from shoal.model.machine.commands import (
    ChangeSelector,
    ChangeSubscription,
    Command,
    CreateSubscription,
    CutStream,
    Definition,
    DeleteStream,
    DeleteSubscription,
    RemoveRetention,
    ReportProjection,
    ResetSubscription,
    SetRetention,
)
from shoal.model.machine.retention_policies import governs
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.store.state.memory import StoreMemory

REMEMBERED: Final = 256

Redefinition = (
    CreateSubscription
    | ChangeSubscription
    | ResetSubscription
    | ReportProjection
    | DeleteSubscription
    | SetRetention
    | RemoveRetention
)
"""The commands that can outdate another one. A replay cannot, because parked events are held anyway."""


class Redefinitions:
    """The latest redefinitions that were applied after index `start`. A command that is older than all is outdated."""

    def __init__(self, start: int) -> None:
        self._latest = deque[tuple[int, Redefinition]]()
        self._forgotten = self._forgotten_deletes = start
        """After these indexes, `_latest` lacks no redefinition, and no delete of a subscription."""

    def add(self, index: int, change: Redefinition) -> None:
        """Remember a command that has changed something."""
        self._latest.append((index, change))
        if len(self._latest) > REMEMBERED:
            self._forgotten, oldest = self._latest.popleft()
            if isinstance(oldest, DeleteSubscription):
                self._forgotten_deletes = self._forgotten

    def outdate(
        self, command: Command, as_of: int, memory: StoreMemory, ahead: Iterable[Redefinition]
    ) -> bool:
        """Whether a command is outdated by an entry after index `as_of`, or by a change `ahead` of it in its own."""
        forgotten = self._forgotten_deletes if isinstance(command, CreateSubscription) else self._forgotten
        later = (change for _, change in takewhile(lambda each: each[0] > as_of, reversed(self._latest)))
        return as_of < max(forgotten, memory.since) or any(
            change.store == command.store and _outdates(change, command, memory.subscriptions)
            for change in chain(later, ahead)
        )


def _outdates(change: Redefinition, command: Command, known: Mapping[str, SubscriptionState]) -> bool:
    """Return whether `command` is outdated by a `change` of its store, which may or may not be in `known` yet."""
    if isinstance(change, DeleteSubscription):
        return isinstance(command, CreateSubscription) and command.name == change.name
    if not isinstance(command, CutStream | DeleteStream) or isinstance(change, RemoveRetention):
        # A policy is checked against the others, and may keep a part of the one that it replaces.
        return isinstance(command, SetRetention) and isinstance(change, SetRetention | RemoveRetention)
    if isinstance(change, SetRetention):
        return bool(
            isinstance(command, CutStream)
            and change.policy.archive
            and governs(change.policy, command.stream_id)
        )
    if isinstance(change, CreateSubscription):
        definition = change.definition
    elif isinstance(change, ReportProjection):
        if isinstance(command, DeleteStream):  # A delete does not wait for projections.
            return False
        definition = Definition("projection", change.selector, "beginning")
    elif (state := known.get(change.name)) is None:
        return False
    elif isinstance(change, ChangeSelector) and change.created_us in {None, state.created_us}:
        # The selector of a former subscription with this name may be of another type.
        definition = replace(state.definition, selector=change.selector)
    else:
        definition = state.definition
    return selects_stream(compile_selector(definition), command.stream_id)
