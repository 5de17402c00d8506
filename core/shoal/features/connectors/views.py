"""The data about inputs and outputs that clients receive. It contains no secrets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Literal

import msgspec

from shoal.base.findings import Finding, Level, command, label
from shoal.base.text import counted
from shoal.features.connectors.definitions import InputDefinition, OutputDefinition
from shoal.observe.locality import about_url


class Refusal(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message that an input could not store, or an event that an output parked.

    `subject` is the message's topic or the event's id. `excludable` is true if excluding that topic ends the losses.
    """

    subject: str
    reason: str
    excludable: bool = False


class Discovered(msgspec.Struct, frozen=True):
    """How many devices an input has discovered, and how many topics they have.

    `settled` is false until the input has read what the broker retains.
    """

    devices: int
    topics: int
    settled: bool


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    """Counts of the events or messages that a connector has not transferred.

    For an output, `lag` counts the events still to be sent, and `parked` counts the events that the remote system
    refused. `lost` counts the events that were removed before the target had them. `skipped`
    counts those that another shoal or PostgreSQL already had, and is reset when the leader changes. `is_behind` says
    that another shoal has events from this output which this store lacks, as after a restore.

    For an input, `skipped` counts the messages that were left out on purpose, and `lost` counts the messages that could
    not be stored.

    `refusals` gives the reasons for the most recently parked or lost items, and an input's remarks on how it has stored
    the messages of a topic. `warnings` describes what was transferred, but not in the way that a user would expect.
    `discovery` is set for an input with `discover`.
    `protocol` is "MQTT 5" or "MQTT 3.1.1" while the connector is connected to a broker.
    """

    lag: int | None = None
    skipped: int = 0
    parked: int = 0
    lost: int = 0
    refusals: list[Refusal] = []
    warnings: list[str] = []
    discovery: Discovered | None = None
    protocol: str | None = None
    is_behind: bool = False


class Status(Counts, frozen=True, kw_only=True):
    """The state of a connector. Times are in RFC 3339 format.

    `transferred`, the rate and the times are reset when the leader changes. `last_error` is kept after the connector
    recovers, so check `state` to see whether the connector is still failing. `last_change` says what the latest
    replacement of the definition under this leader did to the connector's progress.

    `disconnected` appears while an input fails, or a Zigbee2MQTT bridge behind it is offline. It maps the name of
    that input or bridge to the patterns of the streams that get no readings.
    """

    state: Literal["starting", "running", "failing"]
    transferred: int
    rate_per_s: float
    last_success_at: str | None
    last_error: str | None
    last_error_at: str | None
    last_change: str | None = None
    disconnected: dict[str, list[str]] | msgspec.UnsetType = msgspec.UNSET


class Input(InputDefinition, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """An input with its state. The credentials in `url` are shown as `***`."""

    name: str
    status: Status


class Output(OutputDefinition, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """An output connector's definition and status. The credentials in `url` are shown as `***`."""

    name: str
    status: Status


class InputList(msgspec.Struct, frozen=True):
    """All inputs, sorted by name."""

    inputs: list[Input]


class OutputList(msgspec.Struct, frozen=True):
    """All outputs, sorted by name."""

    outputs: list[Output]


class Site(msgspec.Struct, frozen=True):
    """An output of another store that sends to this one. Times are in RFC 3339 format.

    `name` is its prefix, or else its token's name. `state` is `refused` if the prefix belongs to another store, and
    `replaced` if a store of another name has taken over.
    `last_sent_at` is when events last arrived, and `last_event_at` is when the site recorded the last of them.
    The counts are the site's own. They are null until it has reported, and a site with release 0.10 never does.
    Such a site also lacks `prefix` and `output`.
    `problems` has the site's findings, each with its remedy.
    """

    name: str
    state: Literal["sending", "refused", "replaced"]
    prefix: str | None
    output: str | None
    token: str | None
    last_sent_at: str | None
    last_event_at: str | None
    sent: int | None
    parked: int | None
    lost: int | None
    problems: list[str]


class SiteList(msgspec.Struct, frozen=True):
    """All sites, sorted by name."""

    sites: list[Site]


def of_connector(store: str, noun: str, name: str, url: str, status: Mapping[str, Any]) -> Iterator[Finding]:
    """Rate the `status` that the API lists for an "input" or an "output". Its subscription reports parked events."""

    def finding(kind: str, level: Level, what: str, remedy: str) -> Finding:
        return Finding(kind, level, f"{label(store, noun, name)} {what}", remedy, f"{noun}/{name}").in_store(
            store
        )

    reasons = f"see the reasons with {command(store, noun, 'list')}"
    if status["state"] == "failing":
        what = f"is failing: {status['last_error']}".rstrip(".")
        test = command(store, noun, "test", name)
        yield about_url(finding("connector-failing", "warning", what, f"Check it with {test}"), url)
    # This total never falls, so as a warning it would hide every later one from a script.
    if lost := status.get("lost"):
        unit = "message" if noun == "input" else "event"
        yield finding("connector-lost", "info", f"has lost {counted(lost, unit)} so far", reasons)
    if status.get("is_behind"):
        what = "has a target with events of this site that this store lacks, as after a restore"
        dismiss = command(store, "site", "dismiss", name)
        remedy = f"Decisions here ignore those events, so get them back (`shoal manual operate/sites`). Run {dismiss}"
        yield finding("site-behind", "warning", what, remedy)
    if warnings := status.get("warnings"):
        yield finding("connector-warning", "info", f"warns: {'; '.join(warnings)}", reasons)
