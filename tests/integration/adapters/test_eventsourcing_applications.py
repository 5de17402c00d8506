"""Tests of the `eventsourcing` adapter for behaviour that the library's own test cases do not cover."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from eventsourcing.application import AggregateNotFoundError, Application
from eventsourcing.cryptography import AESCipher
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import (
    DataError,
    IntegrityError,
    InterfaceError,
    OperationalError,
    StoredEvent,
    Tracking,
)
from eventsourcing.popo import POPOTrackingRecorder
from eventsourcing.system import (
    MultiThreadedRunner,
    NewMultiThreadedRunner,
    NewSingleThreadedRunner,
    ProcessApplication,
    SingleThreadedRunner,
    System,
)
from eventsourcing.utils import Environment

import shoal.sync
from shoal import ANY_VERSION, NO_STREAM, NewEvent, StreamWrite
from shoal.adapters.eventsourcing import Factory
from shoal.adapters.eventsourcing.shared_stores import SharedStores
from tests.support.waiting import TIMEOUT_S


class Freezer(Aggregate):
    def __init__(self):
        self.readings = []

    @event("Measured")
    def measure(self, celsius):
        self.readings.append(celsius)


class Freezers(Application):
    is_snapshotting_enabled = True


class Audit(ProcessApplication):
    def policy(self, domain_event, processing_event):
        processing_event.collect_events(Aggregate())


def stored(key, version, state=b"{}", topic="topic"):
    return StoredEvent(key, version, topic, state)


@pytest.fixture
def new_factory():
    made = []

    def make(name="App", **settings):
        made.append(Factory(Environment(name, {**os.environ, **settings})))
        return made[-1]

    yield make
    for factory in made:
        factory.close()


def saved_freezer(app, readings):
    freezer = Freezer()
    for celsius in readings:
        freezer.measure(celsius)
    app.save(freezer)
    return freezer


STATES = [
    *(
        b'{"a":1}',
        b'{"b": 1.10, "a": 1e3}',
        b'"\\u00e9\xc3\xa9\xe2\x80\xa8"',
        b"null",
        b"12345678901234567890123",
    ),
    *(b"", b" {} ", b'{\n"a":1}', b'{"a":1,"a":2}', b'{"a":NaN}', b'"\\ud800"', b"\xff\x00", b'{"$sum":"x"}'),
    *(b"[" * depth + b"]" * depth for depth in (62, 64, 65)),
]


def test_every_state_comes_back_byte_for_byte(either, new_factory):
    factory, key = new_factory(), uuid4()
    recorder, snapshots = factory.application_recorder(), factory.aggregate_recorder("snapshots")
    events = [stored(key, version, state) for version, state in enumerate(STATES, 1)]
    recorder.insert_events(events)
    snapshots.insert_events(events)
    assert recorder.select_events(key) == snapshots.select_events(key) == events
    assert [each.state for each in recorder.select_notifications(None, 100)] == STATES
    with recorder.subscribe() as subscription:
        assert [next(subscription).state for _ in STATES] == STATES


def test_json_is_stored_as_data_and_encrypted_state_as_bytes(either):
    secret = {
        "CIPHER_TOPIC": "eventsourcing.cryptography:AESCipher",
        "CIPHER_KEY": AESCipher.create_key(16),
        "COMPRESSOR_TOPIC": "zlib",
    }
    with Freezers() as plain, Freezers(secret) as encrypted, plain.factory.datastore.use() as store:
        readable, hidden = saved_freezer(plain, [-18]), saved_freezer(encrypted, [-19])
        encrypted.take_snapshot(hidden.id)
        assert store.streams.read(f"Freezers:{readable.id}")[1].data["celsius"] == -18
        assert isinstance(store.streams.read(f"Freezers:{hidden.id}")[1].data, bytes)
        assert encrypted.repository.get(hidden.id).readings == [-19]


def test_ids_keep_their_type(either, new_factory):
    recorder = new_factory().application_recorder()
    keys = [uuid4(), str(uuid4()), "a/b:c?*% é", ""]
    recorder.insert_events([stored(key, 1) for key in keys])
    assert [each.originator_id for each in recorder.select_notifications(None, 10)] == keys
    assert [recorder.select_events(key)[0].originator_id for key in keys] == keys


@pytest.mark.sampled
@pytest.mark.parametrize("first", [0, 1, 7])
def test_versions_may_start_anywhere_but_have_no_gaps(embedded, new_factory, first):
    recorder, versions = new_factory().application_recorder(), range(first, first + 4)
    for version in versions:
        recorder.insert_events([stored("a", version)])
    for wrong in (0, 1, first, first + 3, first + 5):
        with pytest.raises(IntegrityError, match=f"is {first + 4}, not {wrong}"):
            recorder.insert_events([stored("a", wrong)])
    bounds = (None, first - 2, first, first + 2, first + 9)
    for gt, lte in ((gt, lte) for gt in bounds for lte in bounds):
        wanted = [each for each in versions if (gt is None or each > gt) and (lte is None or each <= lte)]
        for desc, limit in ((False, None), (False, 2), (True, None), (True, 1), (True, 0)):
            found = recorder.select_events("a", gt=gt, lte=lte, desc=desc, limit=limit)
            assert [each.originator_version for each in found] == sorted(wanted, reverse=desc)[:limit]


def test_reads_continue_over_pages(either, new_factory, monkeypatch):
    monkeypatch.setattr("shoal.adapters.eventsourcing.datastore._PAGE_EVENTS", 7)
    recorder = new_factory().application_recorder()
    recorder.insert_events([stored("a", version, topic=f"t{version % 2}") for version in range(1, 151)])
    assert len(recorder.select_events("a")) == 150
    assert [each.id for each in recorder.select_notifications(3, 20, topics=["t1"])] == [*range(3, 43, 2)]
    assert [each.id for each in recorder.select_notifications(None, 99, stop=14)] == [*range(1, 15)]
    assert recorder.select_notifications(151, 10) == recorder.select_notifications(900, 10) == []


def test_applications_in_one_store_do_not_see_each_other(either, new_factory):
    factories = [new_factory(name) for name in ("A", "A*", "A:b", "A@dcb")]
    for factory in factories:
        assert factory.application_recorder().max_notification_id() is None
        assert factory.dcb_recorder().read().head is None
        ids = factory.process_recorder().insert_events([stored("b:c", 1)], tracking=Tracking("up", 1))
        position = factory.dcb_recorder().append([DCBEvent("t", b"", ["x"])], DCBAppendCondition())
        assert [each.id for each in factory.application_recorder().select_notifications(None, 9)] == ids
        assert [(each.position, each.event.tags) for each in factory.dcb_recorder().read()] == [
            (position, ["x"])
        ]
    assert factories[0].application_recorder().max_notification_id() == 1


def test_topics_may_be_many_or_have_commas_and_a_foreign_event_with_the_tag_is_ignored(either, new_factory):
    recorder, topics = new_factory().application_recorder(), ["Pair[int, str]", *map(str, range(100))]
    with recorder.datastore.use() as store:
        store.streams.append("other", ANY_VERSION, [NewEvent(topics[0], {}, tags=["application:App"])])
    assert recorder.max_notification_id() is None
    recorder.insert_events([stored("a", 1, topic="unwanted"), stored("a", 2, topic=topics[0])])
    assert [each.id for each in recorder.select_notifications(None, 1, topics=topics)] == [3]
    with recorder.subscribe(topics=topics) as subscription:
        assert next(subscription).id == 3


def test_a_boundary_read_stops_at_its_head_so_later_events_conflict(embedded, new_factory):
    recorder, query = new_factory().dcb_recorder(), DCBQuery([DCBQueryItem(tags=["seat"])])
    recorder.append([DCBEvent("booked", b"", ["seat"])])
    response = recorder.read(query)
    recorder.append([DCBEvent("booked", b"", ["seat"])])
    assert [each.position for each in response] == [response.head]
    with pytest.raises(IntegrityError):
        recorder.append([DCBEvent("booked", b"", ["seat"])], DCBAppendCondition(query, response.head))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "runner_class",
    [SingleThreadedRunner, NewSingleThreadedRunner, MultiThreadedRunner, NewMultiThreadedRunner],
)
def test_a_system_processes_alternating_events_once_and_frees_its_directory(embedded, runner_class):
    with runner_class(System([[Freezers, Audit]])) as runner:
        one, other = Freezer(), Freezer()
        events = [*one.collect_events(), *other.collect_events()]
        one.measure(-18)
        recordings = runner.get(Freezers).save(*events, one)
        assert [each.notification.id for each in recordings] == [1, 2, 3]
        runner.get(Audit).recorder.wait("Freezers", 3, timeout=TIMEOUT_S)
        assert len(runner.get(Audit).notification_log.select(1, 10)) == 3
    with shoal.sync.open(data_dir=os.environ["SHOAL_DATA_DIR"]) as store:
        assert store.streams.get_version("Audit@tracking:Freezers") == 2


def test_one_of_several_threads_processes_a_notification(either, new_factory):
    recorder, start = new_factory().process_recorder(), Barrier(6)

    def process(_):
        start.wait()
        try:
            return recorder.insert_events([stored(uuid4(), 1)], tracking=Tracking("up", 1))
        except IntegrityError:
            return None

    with ThreadPoolExecutor(6) as pool:
        assert [ids for ids in pool.map(process, range(6)) if ids] == [[1]]
    assert len(recorder.select_notifications(None, 10)) == 1


def test_a_conflict_of_a_view_stores_no_tracking(embedded, new_factory):
    view, write = new_factory().tracking_recorder(), StreamWrite("view", NO_STREAM, [NewEvent("t", {})])
    view.insert_tracking(Tracking("up", 1), write)
    with pytest.raises(IntegrityError):
        view.insert_tracking(Tracking("up", 2), write)
    assert view.max_tracking_id("up") == 1


def test_a_lost_response_is_neither_stored_twice_nor_a_conflict(remote, new_factory, node_loop):
    node, appends = urlsplit(os.environ["SHOAL_URL"]), []

    async def forward(reader, writer):
        """Proxy one request to the node. For every other append, discard the node's response."""
        node_reader, node_writer = await asyncio.open_connection(node.hostname, node.port)
        # This proxy waits for the end of each response, so it must open no WebSocket.
        head = (await reader.readuntil(b"\r\n\r\n")).replace(b"Upgrade: websocket\r\n", b"")
        length = head.lower().partition(b"content-length:")[2].partition(b"\r")[0]
        node_writer.write(
            head[:-2] + b"Connection: close\r\n\r\n" + await reader.readexactly(int(length or 0))
        )
        response = await node_reader.read()
        if is_append := b"/append" in head:
            appends.append(response)
        if not (is_append and len(appends) % 2):
            writer.write(response)
        writer.close()
        node_writer.close()

    proxy = node_loop.call(asyncio.start_server(forward, "127.0.0.1", 0))
    factory = new_factory(SHOAL_URL=f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
    events = [stored("a", 1), stored("a", 2), stored("b", 1)]
    try:
        assert factory.process_recorder().insert_events(events, tracking=Tracking("up", 1)) == [1, 2, 3]
        assert factory.dcb_recorder().append([DCBEvent("t", b"")], DCBAppendCondition()) == 5
    finally:
        node_loop._loop.call_soon_threadsafe(proxy.close)
    assert len(appends) >= 4
    with new_factory().datastore.use() as store:
        assert len(store.streams.read_all()) == 5


def test_a_deleted_aggregate_does_not_return_from_its_snapshot(either):
    with Freezers() as app, app.factory.datastore.use() as store:
        freezer = saved_freezer(app, [-18])
        app.take_snapshot(freezer.id)
        for hard in (False, True):
            store.streams.delete(f"Freezers:{freezer.id}", hard=hard)
            with pytest.raises(AggregateNotFoundError):
                app.repository.get(freezer.id)


def test_a_deleted_aggregate_can_begin_again(embedded, new_factory):
    recorder = new_factory().application_recorder()
    recorder.insert_events([stored("a", 1), stored("a", 2)])
    with recorder.datastore.use() as store:
        store.streams.delete("App:a")
    again = [stored("a", version, b"1") for version in (1, 2, 3)]
    recorder.insert_events(again[:2])
    recorder.insert_events(again[2:])
    assert recorder.select_events("a", lte=2) == again[:2]
    assert recorder.select_events("a", gt=1) == again[1:]


def test_removed_events_are_reported_unless_a_snapshot_covers_them(either):
    with Freezers() as app, app.factory.datastore.use() as store:
        freezer = saved_freezer(app, [1, 2, 3])
        app.take_snapshot(freezer.id, version=2)
        assert store.snapshots.load(f"Freezers:{freezer.id}").version == 1
        store.streams.scavenge(f"Freezers:{freezer.id}", before_version=2)
        assert app.repository.get(freezer.id).readings == [1, 2, 3]
        with pytest.raises(DataError, match="removed"):
            app.repository.get(freezer.id, version=1)


def test_a_follower_does_not_pass_removed_events_of_its_leader(either):
    with Freezers() as app, app.factory.datastore.use() as store:
        store.streams.append("other", -1, [NewEvent("e", {})] * 2)
        freezer = saved_freezer(app, [1, 2, 3])
        store.streams.scavenge("other", keep_versions=1, require_snapshot=False)
        assert len(app.recorder.select_notifications(None, 10)) == 4
        store.streams.scavenge(f"Freezers:{freezer.id}", before_version=2, require_snapshot=False)
        for start in (None, 4):
            with pytest.raises(DataError, match="continue after position 4"):
                app.recorder.select_notifications(start, 10)
        for after in (None, 3):
            with pytest.raises(DataError, match="removed"), app.recorder.subscribe(after) as subscription:
                next(subscription)
        assert [each.id for each in app.recorder.select_notifications(5, 10)] == [5, 6]
        with app.recorder.subscribe(4) as subscription:
            assert next(subscription).id == 5


@pytest.mark.parametrize("stop", [None, 2])
def test_a_follower_that_is_ahead_of_the_store_is_reported_once(either, caplog, stop):
    with Freezers() as app, Audit(env={"PERSISTENCE_MODULE": "eventsourcing.popo"}) as audit:
        saved_freezer(app, [1, 2])
        audit.follow(app.name, app.notification_log)
        for _ in range(2):
            audit.pull_and_process(app.name)
        audit.pull_and_process(app.name, stop=stop)
        assert caplog.messages == []
        audit.recorder.insert_tracking(Tracking(app.name, 4))
        for _ in range(2):
            audit.pull_and_process(app.name, stop=stop)
    (message,) = caplog.messages
    assert "after position 4, but the store ends at 3" in message


def test_a_boundary_read_beyond_the_store_is_reported(embedded, new_factory, caplog):
    assert list(new_factory().dcb_recorder().read(after=5)) == []
    assert "after position 5, but the store ends at 0" in caplog.text


def test_bad_data_is_a_data_error(either, new_factory):
    recorder = new_factory().application_recorder()
    with pytest.raises(DataError, match="at most 512"):
        recorder.insert_events([stored("x" * 600, 1)])
    with recorder.datastore.use() as store:
        store.streams.append("App:a", ANY_VERSION, [NewEvent("foreign", {})])
    with pytest.raises(DataError, match="only the eventsourcing library"):
        recorder.select_events("a")


def test_closing_ends_a_waiting_subscription_and_leaves_other_applications_open(either, new_factory):
    closed, kept = new_factory(), new_factory("Other").application_recorder()
    recorder = closed.application_recorder()
    recorder.insert_events([stored("a", 1)])
    with recorder.subscribe() as subscription, ThreadPoolExecutor(1) as pool:
        next(subscription)
        rest = pool.submit(list, subscription)
        kept.insert_events([stored("a", 1)])
        closed.close()
        closed.close()
        assert rest.result(TIMEOUT_S) == []
    with pytest.raises(InterfaceError, match="closed"):
        recorder.max_notification_id()
    assert kept.max_notification_id() == 2


@pytest.mark.slow
def test_a_recorder_without_its_factory_keeps_the_store_open_until_it_is_dropped(embedded):
    view = Factory(os.environ).tracking_recorder()
    view.insert_tracking(Tracking("up", 1))
    del view
    gc.collect()
    with shoal.sync.open(data_dir=os.environ["SHOAL_DATA_DIR"]) as store:
        assert store.streams.list_streams() == ["unnamed@tracking:up"]
        with pytest.raises(OperationalError, match="open in this process"):
            Freezers()


def test_a_finalizer_may_release_a_store_while_another_is_opened():
    class FakeStore:
        closed = False

        def close(self):
            self.closed = True

    shared = SharedStores()
    first = shared.acquire("first", FakeStore)
    second = shared.acquire("second", lambda: shared.release(first) or FakeStore())
    assert (first.closed, second.closed) == (True, False)


def test_settings_with_the_prefix_of_the_application_come_first(remote, new_factory, tmp_path):
    new_factory(APP_SHOAL_DATA_DIR=str(tmp_path)).application_recorder().insert_events([stored("a", 1)])
    assert new_factory().application_recorder().max_notification_id() is None
    with pytest.raises(OSError, match="SHOAL_TOKEN_FILE"):
        new_factory(SHOAL_TOKEN="general", APP_SHOAL_TOKEN_FILE=str(tmp_path / "missing"))
    with pytest.raises(OperationalError, match="absent"):
        new_factory(APP_SHOAL_STORE="absent").application_recorder().select_events("a")
    with pytest.raises(OSError, match="subclass of ShoalTrackingRecorder"):
        new_factory().tracking_recorder(POPOTrackingRecorder)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "neither is set"),
        ({"SHOAL_URL": "http://127.0.0.1:1", "SHOAL_DATA_DIR": "data"}, "both are set"),
        ({"SHOAL_URL": "board"}, "not the URL of a node"),
    ],
)
def test_wrong_settings_are_explained(no_store, settings, message):
    with pytest.raises(OSError, match=message):
        Freezers(settings)


@pytest.mark.slow
def test_the_error_without_the_library_names_the_extra():
    program = "import sys; sys.modules['eventsourcing'] = None; import shoal.adapters.eventsourcing"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert 'pip install "eventsourcing' in result.stderr
