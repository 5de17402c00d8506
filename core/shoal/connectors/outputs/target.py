"""The interface between an output and its target, which is the system that receives the events.

The messages of the exceptions are logged and shown to users, so they must not contain secrets.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol
from urllib.parse import parse_qsl, urlsplit

from shoal.types import Event


class Outage(Exception):
    """The target accepts nothing now, but is expected to recover by itself."""


class WrongSetup(Exception):
    """The target accepts nothing until a person changes something. The message names the remedy."""


class Refused(Exception):
    """The target refused a batch for its size, or for the content of an event that it did not name.

    The output sends each half of the batch again. A single event that is refused is parked with this message.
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
        """Connect, and check the credentials and the setup without storing an event. Raises Outage, WrongSetup.

        May return an id that changes whenever the target may have lost events. The output then sends everything again.
        """

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Deliver events in position order. Some may have been sent before. Raises Outage, WrongSetup, Refused.

        Returns the reason for each event that was refused for its content, by position. All others are delivered.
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
