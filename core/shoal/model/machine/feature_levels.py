"""Feature levels, which determine the rules, commands, fields and file formats that are in force.

The level is replicated, and each log entry is applied by the rules of the level at its index. A new data directory
starts at the latest level. An existing one keeps its level until an operator raises the level, so older releases can
read the data until then.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from shoal.errors import InvalidRequest, StorageError

FIRST_LEVEL: Final = 1
LATEST_LEVEL: Final = 9

CHANGES: Final[Mapping[int, tuple[str, ...]]] = {
    2: (
        (
            "An append that repeats the event id of a deleted event is refused with event-deleted. Before, it was "
            "treated as a duplicate, and nothing was stored."
        ),
        (
            "The nodes of a cluster share their access tokens: a token that is created or revoked on one node is "
            "created or revoked on all. Before, each node had its own tokens."
        ),
        "An append with reuse_ids can store deleted events again.",
        "The events of a deleted stream are removed from the disk. Their ids are kept for 30 days.",
        "If only some events of an append are already stored, event-id-reused names one of the stored events.",
        (
            "Two events with the same id differ even if their numbers differ only beyond double precision, so the "
            "second is refused with event-id-reused. Before, it counted as a duplicate and was not stored."
        ),
        "A subscription's selector stores and compares numbers at full precision.",
        (
            "A lease that a consumer has extended survives a change of leader. Before, the new leader could deliver "
            "the event to another consumer immediately."
        ),
        "Old events of a stream can be removed on demand (`shoal scavenge`) or automatically (`shoal retention`).",
        "`shoal cluster time` can correct the times of events that were recorded while a clock was wrong.",
        "An event can carry its own timestamp (`occurred_at`), for example when it is imported.",
        "Reads with `since` and `until` use a time index instead of scanning all events.",
        "Microcontrollers can be registered and send their events (`shoal mp`).",
    ),
    3: (
        "An append with skip_known stores only the events whose ids are new to the stream.",
        "A value alarm can compare with a text, and a silent alarm can be limited to event types.",
        "Each alarm is saved separately, and the waiting periods of disk, lag and away alarms survive restarts.",
        "Retention and `shoal scavenge` can write events to an archive before they remove them.",
        "Causation ids and correlation ids are indexed. Existing events are added to the index in the background.",
        "Inputs store MQTT messages, and outputs send events to other systems (`shoal input`, `shoal output`).",
        "The dashboard of the web page is kept in the store, so that every browser shows it.",
    ),
    4: (
        "A store can hold placeholders for events that damage has destroyed (`shoal salvage`).",
        "An input that begins a new MQTT 5 session knows which messages were retained, and skips their late replays.",
        "Retention can keep roll-ups of the events that it removes, so that charts reach further back (`--roll-up`).",
        "An input can gather messages, so that they share a write to the disk (`shoal input set --gather`).",
        "The store keeps the titles, labels and units that an input discovers (`--discover`) or an admin sets.",
    ),
    5: (
        "An alarm can fire for the problems that a node finds (`shoal alarm set NAME problem`).",
        "Roll-ups keep `time_mean`, and recognise a counter's false readings at the ends of their intervals.",
        "Overrides can take readings out of series (`valid`, `ignore`), and join two streams (`continues`).",
        "A token that is created over the network records which token created it.",
        "A subscription can change its selector and keep its progress (`shoal subscription set NAME selector=...`).",
    ),
    6: (
        "Roll-ups keep the times in which a sensor had no value, so that `time_mean` leaves them out.",
        "The store records that regular backups are expected, so it misses them after a restore or a member's loss.",
        "`time_mean` no longer holds a value through the readings that `valid` and `ignore` take out.",
        "An alarm can have a heartbeat.",
        "A store records how far each site's output has come, so that they continue from there after its restore.",
    ),
    7: ("A store can have default targets for its alarms (`shoal alarm notify`, `--notify none`).",),
    8: (
        "An alarm can send reminders (`--remind`), and can be muted (`shoal alarm mute`).",
        "An input can name streams after the fields of its messages (`--stream-template 'radio/{data.id}'`).",
    ),
    9: (
        "An import or an adoption keeps the versions of a stream that lacks its first events, and records that lack.",
        "An import keeps the types and tags of removed events, so that conditions and queries still notice them.",
        "`follow` tells the node how far a projection has come, so that the status reports a stall.",
        "A changed output keeps holding back retention, even through a crash.",
        "A removal that you send to any member respects even the subscriptions that this member does not know yet.",
        "An alarm can fire when a field keeps one value (`shoal alarm set NAME unchanged`).",
        "An input can make one event of each item of a list (`--stream-template 'lab/{data.values.*.id}'`).",
    ),
}
"""The changes that each level brings, as shown to the operator before the level is raised."""


SELECTORS_EXACT: Final = 2
"""From this level on, numbers in selectors are stored at full precision instead of as doubles."""

TIMES_CORRECTED: Final = 2
"""From this level on, the times of events can be corrected."""

OWN_TIMES: Final = 2
"""From this feature level on, the sender of an event can supply its time (`occurred_at`)."""

EXTENSIONS_SHARED: Final = 2
"""From this feature level on, the leader replicates lease extensions to the other nodes."""

DELETED_IDS_REFUSED: Final = 2
"""From this feature level on, appending an event with the id of a deleted event is refused.

At lower levels, the new event counts as a duplicate.
"""

DIGITS_COMPARED: Final = 2
"""From this level on, duplicate detection compares numbers at full precision instead of as doubles."""

CUTS: Final = 2
"""From this level on, the oldest events of a stream can be removed."""

APPEND_AND_SAVE: Final = 2
"""From this level on, the `AppendAndSave` command is available. Microcontroller support depends on it."""

SKIP_KNOWN: Final = 3
"""From this feature level on, an append can skip events whose ids are already stored in the stream."""

SEPARATE_ALARMS: Final = 3
"""From this feature level on, each alarm is stored separately, and may use the fields added after level 2."""

ARCHIVES: Final = 3
"""From this level on, a retention policy can name an archive."""

COPIES: Final = 3
"""From this feature level on, a store accepts copies of another store's events."""

CONNECTORS: Final = 3
"""From this feature level on, input and output connectors can be defined."""

DASHBOARDS: Final = 3
"""From this level on, a store can have a dashboard."""

RETAIN_SHOWN: Final = 4
"""From this level on, an MQTT input asks for the RETAIN flag of new messages, which older releases take for replays."""

GATHERING: Final = 4
"""From this level on, the definition of an input can have `gather_ms`."""

DISCOVERY: Final = 4
"""From this level on, the definition of an input can have `discover`."""

DESCRIPTIONS: Final = 4
"""From this level on, a store keeps descriptions of streams, and an admin's overrides of them."""

PLACEHOLDERS: Final = 4
"""From this level on, a store can hold placeholders for lost events (shoal.model.lost)."""

ROLL_UPS: Final = 4
"""From this level on, a retention policy can keep roll-ups of what it removes."""

PROBLEM_ALARMS: Final = 5
"""From this level on, an alarm can have the condition `problem`."""

TIMED_ROLL_UPS: Final = 5
"""From this level on, roll-ups are written in their second format."""

MENDING: Final = 5
"""From this level on, overrides can have `valid`, `ignore` and `continues`, and descriptions `continues`."""

TOKEN_CREATORS: Final = 5
"""From this level on, a token can have `created_by`."""

SELECTORS_CHANGE: Final = 5
"""From this level on, the selector of a subscription can be changed."""

HEARTBEATS: Final = 6
"""From this level on, an alarm can have a `heartbeat`."""

RECEIPTS_KEPT: Final = 6
"""From this level on, a store saves a receipt with the events that another store's output sends."""

OVERRIDES_LEAVE_GAPS: Final = 6
"""From this level on, `valid` and `ignore` stop `time_mean`. Before, a stored override means what it did in 0.5."""

BLANKS_ROLLED_UP: Final = 6
"""From this level on, roll-ups are written in their third format."""

BACKUPS_EXPECTED: Final = 6
"""From this level on, the oldest store records that regular backups are expected."""

DEFAULT_TARGETS: Final = 7
"""From this level on, a store's alarms can have default targets, and an alarm's `notify` can be `none`."""

REMINDERS_AND_MUTES: Final = 8
"""From this level on, an alarm can have `remind_ms` and mutes."""

FIELDS_IN_TEMPLATES: Final = 8
"""From this level on, the `stream_template` of an input can name fields of the message."""

IMPORTS: Final = 9
"""From this level on, the `ImportEvents` command is available."""

PROJECTIONS_REPORT: Final = 9
"""From this level on, the `ReportProjection` command is available."""

SUBSCRIPTIONS_RECREATED: Final = 9
"""From this level on, the `RecreateSubscription` command is available."""

AS_OF_FORWARDED: Final = 9
"""From this level on, the leader checks whether a forwarded command is outdated. Before, only the follower does."""

UNCHANGED_ALARMS: Final = 9
"""From this level on, there can be alarms of the kind `unchanged`."""

SPLIT_LISTS: Final = 9
"""From this level on, the definition of an input can have `split`."""


class LevelStatus(msgspec.Struct, frozen=True):
    """The cluster's feature level (`confirmed`), and the highest level that this release supports (`latest`).

    `changes` describes what raising the level would change. `waits_for` lists the reasons why the level cannot be
    raised yet, such as members with an older release.
    """

    confirmed: int
    latest: int
    changes: list[str]
    waits_for: list[str]


def require_supported(level: int) -> int:
    """Return `level` if this release supports it. Raises StorageError for a level of a later release."""
    if level > LATEST_LEVEL:
        raise StorageError(
            f"the data is at feature level {level}, and this release of shoal understands levels up to {LATEST_LEVEL}: "
            "install the release that was running when that level was confirmed, or a later one"
        )
    return level


def require_level(level: int, needed: int, feature: str, *, pointer: str = "", instead: str = "") -> None:
    """Raise InvalidRequest if the current `level` is too low for `feature`. `instead` names an alternative."""
    if level < needed:
        raise InvalidRequest(
            f"{feature} needs feature level {needed}: update every node, then run `shoal cluster confirm`"
            + (f", or {instead}" if instead else ""),
            pointer=pointer,
        )


def changes_between(confirmed: int, wanted: int) -> list[str]:
    """Return the descriptions of what changes when the level is raised from `confirmed` to `wanted`."""
    return [text for level in range(confirmed + 1, wanted + 1) for text in CHANGES[level]]
