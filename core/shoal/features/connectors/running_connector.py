"""Runs one input or output on the leader, and restarts it after an error."""

# A *bridge* is a Zigbee2MQTT process that relays its sensors to the broker, and is named by its *base* topic. It can be
# offline while the input is connected, so its outages count against its sensors' uptime, and have their own findings.

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

from msgspec import UNSET
from msgspec.structs import asdict, replace

from shoal.base.backoff import backoff
from shoal.base.findings import Finding
from shoal.errors import InvalidRequest, ShoalError, Unavailable
from shoal.features.connectors.advice import warnings_about
from shoal.features.connectors.connector import Connector, ConnectorContext, ConnectorError
from shoal.features.connectors.definitions import (
    Definition,
    InputDefinition,
    Kind,
    OutputDefinition,
    destination,
)
from shoal.features.connectors.outputs.changes import carry_over
from shoal.features.connectors.views import Counts, Input, Output, Status, of_connector
from shoal.model.series.series import FieldPath, value_at
from shoal.outbound.attempt import reason_for
from shoal.outbound.urls import hide_secrets, lacks_secrets
from shoal.sensors.inputs import Parting, Uptime
from shoal.types import Event

if TYPE_CHECKING:
    from shoal.features.connectors.mqtt.bridges import Bridges

REMOTE_TIMEOUT_S: Final = 10.0
"""How long testing or removing a connector waits for the remote system."""
# `status` waits up to `STATUS_S` for a connector's counts. `findings` asks for them at most every `RECOUNT_MS`, and
# waits only `RECOUNT_WAIT_S`.
STATUS_S: Final = 2.0
RECOUNT_MS: Final = 5_000
RECOUNT_WAIT_S: Final = 0.5
RETRY_FIRST_S: Final = 1.0
RETRY_MAX_S: Final = 30.0
NOT_RESTORED: Final = "backups omit the credentials: set it again with the full URL and login"

_log = logging.getLogger("shoal.connectors")


def create(definition: Definition, context: ConnectorContext) -> Connector:
    """Import the connector's code and create the connector. Raises InvalidRequest.

    The import is slow, so call this function in a thread.
    """
    if isinstance(definition, InputDefinition):
        from shoal.features.connectors.mqtt.input import MqttInput

        return MqttInput(definition, context)
    from shoal.features.connectors.outputs import engine

    return engine.Output(definition, context)


@runtime_checkable
class Gathering(Protocol):
    """An input, which may let received messages wait before it stores them."""

    bridges: Bridges
    """The Zigbee2MQTT bridges that the input hears, and whether they are online."""

    def disconnected(self) -> dict[str, list[str]]:
        """Return `Status.disconnected`."""

    def stores(self, event: Event) -> bool:
        """Whether the event has a topic that this input stores in the event's stream."""

    def template_with(self, event: Event, fields: Sequence[FieldPath]) -> str | None:
        """Return the stream template that would part the stream of an event that this input `stores`."""

    async def store_waiting(self) -> None:
        """Store the waiting messages now. Returns after a few seconds at the latest."""


@runtime_checkable
class Reporting(Protocol):
    """An output, which may report that its store is behind its target."""

    async def dismiss(self) -> None:
        """End that report. Raises Unavailable."""


class RunningConnector:
    """A connector with its task. Its definition is fixed: changing the definition creates a new instance."""

    def __init__(self, definition: Definition, context: ConnectorContext) -> None:
        self.definition = definition
        self.activity = context.activity
        self.last_change: str | None = None
        self._context = context
        self._created: Connector | None = None
        self._creating = asyncio.Lock()
        self._counts = Counts()
        self._recount_at_ms = 0
        self._task: asyncio.Task[None] | None = None

    async def connector(self) -> Connector:
        """The connector, which is created at the first call. Raises InvalidRequest."""
        async with self._creating:
            if self._created is None:
                self._created = await asyncio.to_thread(create, self.definition, self._context)
            return self._created

    def start(self) -> None:
        """Start the connector, or report a failure if it was restored from a backup without its credentials."""
        if lacks_secrets(self.definition.url):
            self.activity.failed(NOT_RESTORED)
        else:
            self._task = asyncio.create_task(self._run_repeatedly())

    async def stop(self) -> None:
        """Stop transferring, and wait until the task has ended."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    @property
    def _input(self) -> Gathering | None:
        created: object = self._created
        return created if isinstance(created, Gathering) else None

    async def store_waiting(self) -> None:
        """Store the messages that the connector is gathering, if any."""
        if created := self._input:
            await created.store_waiting()

    async def stores(self, event: Event) -> bool:
        """Whether this is the input that stores such events."""
        with suppress(InvalidRequest, ImportError):  # `_run_repeatedly` reports these errors
            created: object = await self.connector()
            return isinstance(created, Gathering) and created.stores(event)
        return False

    def uptime(self, event: Event) -> Uptime:
        """Return the uptime for an event that this input `stores`."""
        own = self.activity.uptime(event.epoch_us)
        topic = str(value_at(event.metadata, ("topic",)))
        return created.bridges.uptime(topic, own) if (created := self._input) else own

    def parting(self, event: Event, fields: Sequence[FieldPath]) -> Parting:
        """Say how to part the stream of an event that this input `stores`, by these fields of its data."""
        return Parting(self.activity.label, self._input.template_with(event, fields) if self._input else None)

    async def test(self) -> str | None:
        """Try to connect to the remote system. Return the reason for a failure, or None on success."""
        if lacks_secrets(self.definition.url):
            return NOT_RESTORED
        return await self._call_remote(lambda connector: connector.test())

    async def remove(self) -> None:
        """Let a stopped connector clean up on the remote system. Remote errors are only logged. Raises Unavailable."""
        if (reason := await self._call_remote(lambda connector: connector.remove())) is not None:
            _log.warning("%s could not clean up on the remote system: %s", self.activity.label, reason)

    async def dismiss(self) -> None:
        """End an output's finding that its store is behind its target. Raises Unavailable."""
        created: object = await self.connector()
        if isinstance(created, Reporting):
            await created.dismiss()
            self._recount_at_ms = 0

    async def carry_over(self, saved: bytes, new: Definition) -> tuple[bytes, str]:
        """Return the state that this stopped connector leaves to its `new` definition, and a sentence for users."""
        former = self.definition
        if isinstance(former, OutputDefinition) and isinstance(new, OutputDefinition):
            return await carry_over(self._context.store, self._context.name, saved, former, new)
        if destination(former, "input") == destination(new, "input"):
            return saved, "It keeps its client id, and with it its session at the broker."
        return saved, (
            "It keeps its client id, so the same broker at a new address delivers the waiting messages. "
            "If this is another broker, the messages that wait at the former one stay there."
        )

    async def status(self, wait_s: float | None = None) -> Status:
        """The connector's state. While the store cannot be read, the counts are the last known ones."""
        # `_run_repeatedly` reports these errors, so ignore them here.
        with suppress(ShoalError, TimeoutError, ImportError):
            async with asyncio.timeout(wait_s or STATUS_S):
                self._counts = await (await self.connector()).status()
        safe = self.activity.safe
        refusals = [replace(each, reason=safe(each.reason)) for each in self._counts.refusals]
        return self.activity.status(replace(self._counts, refusals=refusals))

    async def findings(self, kind: Kind) -> list[Finding]:
        """Rate the connector's present state, and counts that are about `RECOUNT_MS` old at most."""
        context = self._context
        if (now_ms := context.clock.monotonic_ms()) >= self._recount_at_ms:
            self._recount_at_ms = now_ms + RECOUNT_MS
            await self.status(RECOUNT_WAIT_S)
        status = asdict(self.activity.status(self._counts))
        status["warnings"] = [*self._counts.warnings, *warnings_about(self.definition)]
        found = [*of_connector(context.store.name, kind, context.name, self.definition.url, status)]
        if created := self._input:
            bridges = created.bridges
            # A failing input cannot tell whether its bridges (the keys of `waits`) are online. `hides` keeps alarms
            # from ending their incidents about those bridges meanwhile.
            if self.activity.state == "failing" and bridges.waits:
                # For a failing connector, the first finding is the one that reports the failure.
                found[0].data["hides"] = [bridges.finding(base).cause for base in bridges.waits]
            found += map(bridges.finding, bridges.offline())
        return found

    async def view(self) -> Input | Output:
        """Return the connector's definition and status for API responses, with the URL's secrets hidden."""
        fields = asdict(self.definition)
        fields["url"] = hide_secrets(self.definition.url)
        view = Input if isinstance(self.definition, InputDefinition) else Output
        status = await self.status()
        warnings = [*status.warnings, *warnings_about(self.definition)]
        if created := self._input:
            warnings += (str(created.bridges.finding(base)) for base in created.bridges.offline())
            status = replace(status, disconnected=created.disconnected() or UNSET)
        status = replace(status, last_change=self.last_change, warnings=warnings)
        return view(name=self._context.name, status=status, **fields)

    async def _run_repeatedly(self) -> None:
        for attempt in count(1):
            try:
                await (await self.connector()).run()
            except Exception as error:  # noqa: BLE001 - reported; one connector must not stop the others
                self.activity.failed(self._explain(error))
            await asyncio.sleep(backoff(attempt, RETRY_FIRST_S, RETRY_MAX_S))

    async def _call_remote(self, action: Callable[[Connector], Awaitable[None]]) -> str | None:
        try:
            async with asyncio.timeout(REMOTE_TIMEOUT_S):
                await action(await self.connector())
        except Unavailable:  # a problem of this node, not of the remote system, so the client should retry
            raise
        except Exception as error:  # noqa: BLE001 - `_explain` reports it without leaking secrets
            return self._explain(error)
        return None

    def _explain(self, error: Exception) -> str:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, ConnectorError | ShoalError):
            return self.activity.safe(str(error))
        reason = reason_for(error)
        if not isinstance(error, OSError) and reason != self.activity.error:
            # Log only the frames, because the message could contain a secret.
            frames = "".join(traceback.format_tb(error.__traceback__))
            _log.error("%s raised %s:\n%s", self.activity.label, type(error).__name__, frames)
        return reason
