"""The interface between an output and its target, which is the system that receives the events.

The messages of the exceptions are logged and shown to users, so they must not contain secrets.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Final, NamedTuple, Protocol

from shoal.types import Event

_MODULES: Final = {
    "shoal+http": "other_shoal",
    "shoal+https": "other_shoal",
    "postgresql": "postgresql",
    "postgres": "postgresql",
    "influxdb": "influxdb",
    "influxdbs": "influxdb",
    "mqtt": "mqtt",
    "mqtts": "mqtt",
}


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


def create_target(url: str, origin: Origin) -> Target:
    """Return the target for a URL, not yet connected. Raises ValueError, whose message never quotes the URL."""
    module = _MODULES.get(url.partition("://")[0])
    if module is None:
        raise ValueError(
            f"the URL of an output must begin with one of {', '.join(_MODULES)}, followed by ://"
        )
    # Imported late, so that a node loads only the libraries of the targets that it uses.
    target: Target = import_module(f"{__package__}.{module}").create(url, origin)
    return target
