"""Says when a command is outdated, because the subscriptions have changed since its sender looked at them.

A removal is prepared from the subscriptions as they are at some index of the log, its `as_of`. The leader refuses the
removal if a later command may have given a subscription a claim to the events. Likewise, it refuses to create a
subscription that a later command has deleted. A refused command is never logged, so the stored formats know no `as_of`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from shoal.errors import Unavailable
from shoal.model.delivery.selectors import compile_selector, selects_stream
from shoal.model.machine.commands import (
    ChangeSelector,
    ChangeSubscription,
    Command,
    CreateSubscription,
    CutStream,
    DeleteStream,
    DeleteSubscription,
    RemoveRetention,
    ReplayParked,
    ReportProjection,
    ResetSubscription,
    SetRetention,
)
from shoal.model.machine.subscriptions import SubscriptionState

ATTEMPTS: Final = 8
"""How often in a row a command may be refused as outdated before the caller is told to try again."""

Redefinition = (
    CreateSubscription
    | ChangeSubscription
    | ResetSubscription
    | ReplayParked
    | ReportProjection
    | DeleteSubscription
    | SetRetention
    | RemoveRetention
)
"""The commands that can outdate another one. Progress cannot, because it only gives up claims."""


class Outdated(Unavailable):
    """Something that a command was prepared from has changed. The command did nothing."""

    def __init__(self) -> None:
        super().__init__(
            "subscriptions, roll-ups or retention policies keep changing during the removal: try again",
            outdated=True,
        )


def outdates(change: Redefinition, command: Command, known: Mapping[str, SubscriptionState]) -> bool:
    """Return whether `command` is outdated by a `change` of its store, which may or may not be in `known` yet."""
    if isinstance(change, DeleteSubscription):
        return isinstance(command, CreateSubscription) and command.name == change.name
    if not isinstance(command, CutStream | DeleteStream):
        return False
    if isinstance(change, SetRetention | RemoveRetention):
        return isinstance(command, CutStream)
    if isinstance(change, CreateSubscription):
        definition = change.definition
    elif (state := known.get(change.name)) is None or (
        isinstance(change, ReportProjection) and not state.protects_events
    ):
        return False
    elif isinstance(change, ChangeSelector):
        definition = replace(state.definition, selector=change.selector)
    else:
        definition = state.definition
    return selects_stream(compile_selector(definition), command.stream_id)
