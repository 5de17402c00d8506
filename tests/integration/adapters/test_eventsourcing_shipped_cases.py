"""Runs the `eventsourcing` library's own persistence tests against shoal's adapter.

The runs with a remote store, and three slow multi-threaded cases, are part of `make slow-test`.
"""

from __future__ import annotations

import os
from typing import ClassVar

import pytest
from eventsourcing.dcb import tests as dcb_cases
from eventsourcing.tests import application, persistence, projection
from eventsourcing.utils import Environment, get_topic

from shoal import ANY_VERSION, NewEvent, StreamWrite
from shoal.adapters import eventsourcing as adapter


class Case:
    """Gives a case its factory."""

    def new_factory(self):
        return adapter.Factory(Environment("Library", os.environ))


class Aggregates(Case, persistence.AggregateRecorderTestCase):
    def create_recorder(self):
        return self.new_factory().aggregate_recorder()


class Snapshots(Case, persistence.AggregateRecorderTestCase):
    def create_recorder(self):
        return self.new_factory().aggregate_recorder("snapshots")


class Notifications(Case, persistence.ApplicationRecorderTestCase):
    def create_recorder(self):
        return self.new_factory().application_recorder()

    def test_insert_subscribe(self):
        self.optional_test_insert_subscribe()

    @pytest.mark.slow
    def test_concurrent_no_conflicts(self):
        super().test_concurrent_no_conflicts()


class NonInterleaving(Case, persistence.NonInterleavingNotificationIDsBaseCase):
    insert_num = 200

    def create_recorder(self):
        return self.new_factory().application_recorder()


class Tracking(Case, persistence.TrackingRecorderTestCase):
    def create_recorder(self):
        return self.new_factory().tracking_recorder()


class Processes(Case, persistence.ProcessRecorderTestCase):
    def create_recorder(self):
        return self.new_factory().process_recorder()


class Boundaries(Case, dcb_cases.DCBRecorderTestCase):
    def test_append_read(self):
        self._test_append_read(self.new_factory().dcb_recorder())

    def test_append_subscribe(self):
        self._test_append_subscribe(self.new_factory().dcb_recorder())


class TrackingSubclass(adapter.ShoalTrackingRecorder):
    pass


class Factories(persistence.InfrastructureFactoryTestCase):
    def setUp(self):
        self.env = Environment("Library", os.environ)
        super().setUp()

    def expected_factory_class(self):
        return adapter.Factory

    def expected_aggregate_recorder_class(self):
        return adapter.ShoalAggregateRecorder

    def expected_application_recorder_class(self):
        return adapter.ShoalApplicationRecorder

    def expected_tracking_recorder_class(self):
        return adapter.ShoalTrackingRecorder

    def tracking_recorder_subclass(self):
        return TrackingSubclass

    def expected_process_recorder_class(self):
        return adapter.ShoalProcessRecorder


class ExampleApplication(application.ExampleApplicationTestCase):
    expected_factory_topic = get_topic(adapter.Factory)


class Applications(application.ApplicationTestCase):
    @pytest.mark.filterwarnings("always::DeprecationWarning")
    def test_application_log(self):
        super().test_application_log()

    @pytest.mark.slow
    def test_check_aggregate_fastforwarding_blocking(self):
        super().test_check_aggregate_fastforwarding_blocking()

    @pytest.mark.slow
    def test_check_aggregate_fastforwarding_nonblocking(self):
        super().test_check_aggregate_fastforwarding_nonblocking()


class CountersView(adapter.ShoalTrackingRecorder, projection.EventCountersView):
    """A view that stores each counter as a stream. The counter's value is the number of events in the stream."""

    def get_created_event_counter(self):
        return self._length("created")

    def get_subsequent_event_counter(self):
        return self._length("subsequent")

    def incr_created_event_counter(self, tracking):
        self.insert_tracking(tracking, StreamWrite("created", ANY_VERSION, [NewEvent("counted", {})]))

    def incr_subsequent_event_counter(self, tracking):
        self.insert_tracking(tracking, StreamWrite("subsequent", ANY_VERSION, [NewEvent("counted", {})]))

    def _length(self, stream):
        with self.datastore.use() as store:
            return store.streams.get_version(stream) + 1


class Views(Case, projection.EventCountersViewTestCase):
    def construct_event_counters_view(self):
        return self.new_factory().tracking_recorder(CountersView)


class AggregateProjections(projection.AggregateEventCountersProjectionTestCase):
    view_class = CountersView


class DecisionProjections(projection.TaggedDecisionCountersProjectionTestCase):
    view_class = CountersView
    env: ClassVar = {"MAPPER_TOPIC": "eventsourcing.dcb.msgpack:MessagePackMapper"}


class EventSourcedProjections(projection.EventSourcedProjectionTestCase):
    pass


# pytest cannot parametrise unittest classes, so create a subclass of each test class for each kind of store.
for _case in (
    *(Aggregates, Snapshots, Notifications, NonInterleaving, Tracking, Processes, Boundaries, Factories),
    *(
        ExampleApplication,
        Applications,
        Views,
        AggregateProjections,
        DecisionProjections,
        EventSourcedProjections,
    ),
):
    _case.__test__ = False
    for _place in ("embedded", "remote"):
        _name = f"Test{_case.__name__}{_place.title()}"
        globals()[_name] = pytest.mark.usefixtures(_place)(type(_name, (_case,), {"__test__": True}))
        if _place == "remote":
            pytest.mark.slow(globals()[_name])
