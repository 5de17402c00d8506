"""The factory that the `eventsourcing` library uses to create recorders backed by shoal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from eventsourcing.dcb.persistence import DCBInfrastructureFactory
from eventsourcing.domain import DomainEventProtocol, TAggregateID
from eventsourcing.persistence import AggregateRecorder, EventStore, InfrastructureFactory, Mapper, Recording
from eventsourcing.utils import Environment, EnvType, resolve_topic

from shoal.adapters.eventsourcing.datastore import Datastore, SettingsError
from shoal.adapters.eventsourcing.dcb import ShoalDCBRecorder
from shoal.adapters.eventsourcing.recorders import (
    ShoalAggregateRecorder,
    ShoalApplicationRecorder,
    ShoalProcessRecorder,
    ShoalRecorder,
    ShoalSnapshotRecorder,
    ShoalTrackingRecorder,
)

_Recorder = TypeVar("_Recorder", bound=ShoalRecorder)


class Factory(InfrastructureFactory[ShoalTrackingRecorder], DCBInfrastructureFactory[ShoalTrackingRecorder]):
    """Creates the `eventsourcing` recorders of one application. SHOAL_URL or SHOAL_DATA_DIR selects the store."""

    def __init__(self, env: Environment | EnvType | None) -> None:
        super().__init__(env)
        self.datastore = Datastore(self.env)

    def aggregate_recorder(self, purpose: str = "events") -> AggregateRecorder:
        if purpose == "snapshots":
            return ShoalSnapshotRecorder(self.datastore, self.env.name)
        return ShoalAggregateRecorder(self.datastore, self.env.name, purpose)

    def application_recorder(self) -> ShoalApplicationRecorder:
        return self._recorder(ShoalApplicationRecorder, self.APPLICATION_RECORDER_TOPIC)

    def tracking_recorder(
        self, tracking_recorder_class: type[ShoalTrackingRecorder] | None = None
    ) -> ShoalTrackingRecorder:
        return self._recorder(ShoalTrackingRecorder, self.TRACKING_RECORDER_TOPIC, tracking_recorder_class)

    def process_recorder(self) -> ShoalProcessRecorder:
        return self._recorder(ShoalProcessRecorder, self.PROCESS_RECORDER_TOPIC)

    def dcb_recorder(self) -> ShoalDCBRecorder:
        return ShoalDCBRecorder(self.datastore, self.env.name)

    def event_store(
        self, mapper: Mapper[TAggregateID] | None = None, recorder: AggregateRecorder | None = None
    ) -> EventStore[TAggregateID]:
        return _OrderedEventStore(mapper or self.mapper(), recorder or self.application_recorder())

    def close(self) -> None:
        self.datastore.close()

    def _recorder(
        self, base: type[_Recorder], setting: str, given: type[_Recorder] | None = None
    ) -> _Recorder:
        """Create a recorder of the class `given`. If that is None, use the class named by `setting`, or else `base`."""
        topic = self.env.get(setting)
        chosen = given or (resolve_topic(topic) if topic else base)
        if not issubclass(chosen, base):
            raise SettingsError(
                f"{chosen.__name__} must be a subclass of {base.__name__}, "
                f"or {self.env.name!r} needs another PERSISTENCE_MODULE"
            )
        return chosen(self.datastore, self.env.name)


class _OrderedEventStore(EventStore[TAggregateID]):
    """Sorts the results of `put` by notification id, as the `eventsourcing` library's runners expect.

    Sorting is needed because shoal groups the events of an append by stream, which can change their order.
    """

    def put(
        self, domain_events: Sequence[DomainEventProtocol[TAggregateID]], **kwargs: Any
    ) -> list[Recording[TAggregateID]]:
        return sorted(super().put(domain_events, **kwargs), key=lambda recording: recording.notification.id)
