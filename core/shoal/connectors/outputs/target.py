"""The interface between an output and its target, which is the system that receives the events.

The messages of the exceptions are logged and shown to users, so they must not contain secrets.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol
from urllib.parse import parse_qsl, urlsplit

from shoal.types import Event


class Outage(Exception):
    """The output's destination is temporarily unavailable, and is expected to recover by itself."""


class WrongSetup(Exception):
    """The output's destination accepts no events until an operator fixes its setup. The message says how."""


class Refused(Exception):
    """The destination refused a batch because of its size, or because of an unidentified event in it.

    The output splits the batch in half and sends each half again. If a single event is refused, it is parked with this
    message.
    """


class Origin(NamedTuple):
    """The source of the events: the output's name, the store's name, and the id of the store's event log.

    That id is `Store.history`. It changes when the store is restored from a backup, for example.
    """

    output: str
    store: str
    history: str


class Target(Protocol):
    """A connection to a target. Only one call runs at a time, and any call may be cancelled.

    `OSError` and `TimeoutError` count as `Outage`. A target that has failed is closed and never used again.
    """

    async def connect(self) -> str | None:
        """Connect to the external system, and check the credentials and setup without storing an event.

        May return an id that changes whenever that system may have lost events. When the id changes, the output sends
        all events again. Raises Outage, WrongSetup.
        """

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Deliver events in position order. Some may be repeats. Raises Outage, WrongSetup, Refused.

        Return a map from position to reason for the events whose content the external system refused. All other events
        were delivered.
        """

    async def close(self) -> None:
        """Release the connection quickly and without raising, even if `connect` failed or was never called."""


def url_options(url: str, known: Sequence[str]) -> dict[str, str]:
    """Return the options in the query of a target's URL. Raises ValueError if one is unknown, empty or repeated."""
    pairs = parse_qsl(urlsplit(url).query, keep_blank_values=True)
    options = {name: value for name, value in pairs if name in known and value and value.isprintable()}
    if len(options) != len(pairs):
        raise ValueError(f"the URL accepts only the options {', '.join(known)}, each once and with a value")
    return options
