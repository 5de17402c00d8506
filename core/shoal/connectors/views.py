"""The data about inputs and outputs that clients receive. It contains no secrets."""

from __future__ import annotations

from typing import Literal

import msgspec

from shoal.connectors.definitions import InputDefinition, OutputDefinition


class Refusal(msgspec.Struct, frozen=True):
    """A message that an input could not store, or an event that an output parked.

    `subject` is the message's topic or the event's id.
    """

    subject: str
    reason: str


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    """What a connector has not transferred.

    `lag` counts the events that an output has yet to send, and `parked` those that its target refused. `skipped` counts
    the messages that an input left out on purpose. `lost` counts the messages that an input could not store, or the
    events that were removed before an output sent them. `refusals` explains the latest parked or lost ones.
    """

    lag: int | None = None
    skipped: int = 0
    parked: int = 0
    lost: int = 0
    refusals: list[Refusal] = []


class Status(Counts, frozen=True, kw_only=True):
    """The state of a connector. Times are in RFC 3339 format.

    A change of leader resets `transferred`, the rate and the times. `last_error` remains after the connector has
    recovered, and `state` says whether that error still applies.
    """

    state: Literal["starting", "running", "failing"]
    transferred: int
    rate_per_s: float
    last_success_at: str | None
    last_error: str | None
    last_error_at: str | None


class Input(InputDefinition, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """An input with its state. The credentials in `url` are shown as `***`."""

    name: str
    status: Status


class Output(OutputDefinition, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """An output with its state. The credentials in `url` are shown as `***`."""

    name: str
    status: Status


class InputList(msgspec.Struct, frozen=True):
    """All inputs, sorted by name."""

    inputs: list[Input]


class OutputList(msgspec.Struct, frozen=True):
    """All outputs, sorted by name."""

    outputs: list[Output]
