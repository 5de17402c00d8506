"""The interface between an output and its target, which is the system that receives the events.

The messages of the exceptions are logged and shown to users. They may quote the external system, but must not cut its
text, because `Activity.safe` masks the secret first and shortens the message afterwards.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable
from urllib.parse import parse_qsl, urlsplit

from shoal.features.connectors.outputs.ledger import Ledger
from shoal.model.receipts import Progress
from shoal.model.sites.reports import Report, Standing, Tally
from shoal.types import Event


class Outage(Exception):
    """The output's destination is temporarily unavailable, and is expected to recover by itself."""


class BrokeOff(Outage):
    """The transfer of a batch ended early, so a smaller batch might get through."""


class WrongSetup(Exception):
    """The output's destination accepts no events until an operator fixes its setup. The message says how."""


class Refused(Exception):
    """The destination refused a batch as too large, or refused an event in it without saying which.

    The output connector splits the batch in half, and sends each half again. If a batch of one event is refused, that
    event is parked, with this exception's message as the reason.
    """


class Suspect(WrongSetup):
    """The destination refused events by a rule of its own, such as a trigger or a permission for some streams.

    Such a rule may refuse one event or all of them, so events are parked only if the destination accepts others. If
    `refused` maps positions to reasons, all other events were delivered. Otherwise the batch is split in half.
    """

    def __init__(self, message: str, refused: Mapping[int, str] | None = None) -> None:
        super().__init__(message)
        self.refused = refused


class Origin(NamedTuple):
    """Identifies where sent events come from: the output connector's name, the store's name, and `history`.

    `history` is the id of the store's event log. It changes when the store is restored from a backup, for example.
    `receipt_ids` name the receipts that targets have saved for the output, and `report` introduces it to another shoal.
    """

    output: str
    store: str
    history: str
    receipt_ids: tuple[str, ...] = ()
    report: Report | None = None


class Target(Protocol):
    """An output's connection to an external system. Calls never overlap, and any call may be cancelled.

    The caller treats `OSError` and `TimeoutError` like `Outage`. After a failure other than `Refused` or `Suspect`, the
    caller closes this object and never uses it again.

    Each call runs within `unless_silent`, so a target names its socket with `uses`, and reports responses with `moved`.
    """

    async def connect(self) -> str | None:
        """Connect to the external system, and check the credentials and setup without storing an event.

        The result is None, or an id that changes whenever the external system may have lost events. When this id
        changes, the output sends all events again for which the target has no receipt. Raises Outage, WrongSetup.
        """

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Send `events` to the external system in position order. Some of them may have been sent before.

        Return the events that the system refused because of their content, as a map from position to reason. All other
        events were delivered. Call `delivery.begin_attempt` before each further request that has events. Raises
        Outage, WrongSetup, Refused, Suspect, BatchOutdated.
        """

    async def close(self) -> None:
        """Release the connection quickly and without raising, even if `connect` failed or was never called.

        Bytes of an unfinished call are discarded. On a slow link, they would compete with the next attempt.
        """


@runtime_checkable
class SkipsRepeats(Protocol):
    """A target that can tell how many events it already had. It adds them to `skipped`, which the caller resets."""

    skipped: int


@runtime_checkable
class KeepsReceipts(Protocol):
    """A target that records how far the output has come.

    While `ledger` is set, `send` asks for a receipt through its last event. `first_receipts` has the receipts that the
    target had at `connect`, and `last_receipt` the one that it has saved last.

    Each later request states the `tally`. `standing` is the target's record at `connect`, unless it keeps none.
    """

    tally: Tally | None
    standing: Standing | None
    ledger: Ledger | None
    first_receipts: Mapping[str, Progress]
    last_receipt: Mapping[str, Progress]

    async def confirm(self, sender: str, progress: Progress) -> Mapping[str, Progress]:
        """Ask for a receipt without sending an event, and return it. Raises Outage, WrongSetup."""


def url_options(url: str, known: Sequence[str]) -> dict[str, str]:
    """Return the options in the query of a target's URL. Raises ValueError if one is unknown, empty or repeated."""
    pairs = parse_qsl(urlsplit(url).query, keep_blank_values=True)
    options = {name: value for name, value in pairs if name in known and value and value.isprintable()}
    if len(options) != len(pairs):
        raise ValueError(f"the URL accepts only the options {', '.join(known)}, each once and with a value")
    return options
