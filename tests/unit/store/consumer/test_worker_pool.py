"""A consumer's worker pool: how it assigns events to workers, handles failures and stops."""

from __future__ import annotations

import asyncio
import gc
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from shoal import telemetry
from shoal.errors import LeaseExpired, NotFound, TooBusy
from tests.support.fakes.scripted_consumer import ScriptedSubscriptions, batch, delivered
from tests.support.waiting import at_least, containing, eventually

FIRST, SECOND = "first", "second"


class RecordingHandler:
    """A handler that records event versions. It raises for versions in `failing`, and blocks for those in `gates`."""

    def __init__(self, failing=(), error: BaseException | None = None) -> None:
        self.versions: list[int] = []
        self.failing = set(failing)
        self.error = error or ValueError("no good")
        self.gates: dict[int, asyncio.Event] = {}
        self.cancelled: list[int] = []

    async def __call__(self, event) -> None:
        self.versions.append(event.version)
        try:
            if event.version in self.gates:
                await self.gates[event.version].wait()
        except asyncio.CancelledError:
            self.cancelled.append(event.version)
            raise
        if event.version in self.failing:
            raise self.error


async def run_ready_tasks() -> None:
    for _ in range(100):
        await asyncio.sleep(0)


@asynccontextmanager
async def running(subscriptions, handler):
    """Starts `consumer.run` as a task, and yields the task once it blocks."""
    async with asyncio.timeout(5), subscriptions.consumer() as consumer:
        task = asyncio.create_task(consumer.run(handler))
        await run_ready_tasks()
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.wait([task])


async def test_each_event_is_handled_and_acked():
    subscriptions, handler = ScriptedSubscriptions(batch(1, 2), batch(3)), RecordingHandler()
    async with running(subscriptions, handler):
        assert handler.versions == [1, 2, 3]
        assert subscriptions.asked("ack") == [["l1", "l2"], ["l3"]]
    assert subscriptions.asked("leave") == ["me"]


async def test_a_stream_stays_with_one_worker_and_other_streams_run_concurrently():
    events = [delivered(1, FIRST), delivered(2, FIRST), delivered(3, SECOND), delivered(4, SECOND)]
    subscriptions, handler = ScriptedSubscriptions(events, pool_size=2), RecordingHandler()
    handler.gates = {1: asyncio.Event()}
    async with running(subscriptions, handler):
        assert handler.versions == [1, 3, 4]
        handler.gates[1].set()
        await run_ready_tasks()
        assert handler.versions == [1, 3, 4, 2]
        assert sorted(lease for leases in subscriptions.asked("ack") for lease in leases) == [
            "l1",
            "l2",
            "l3",
            "l4",
        ]


async def test_the_next_batch_is_fetched_when_the_current_one_is_done():
    subscriptions, handler = ScriptedSubscriptions(batch(1, 2), batch(3)), RecordingHandler()
    handler.gates = {2: asyncio.Event()}
    async with running(subscriptions, handler):
        assert len(subscriptions.asked("pull")) == 1
        handler.gates[2].set()
        await run_ready_tasks()
        assert handler.versions == [1, 2, 3]


async def test_a_batch_is_not_smaller_than_the_pool():
    subscriptions, handler = ScriptedSubscriptions(*[batch(1)] * 6, pool_size=4), RecordingHandler()

    async def slow(event) -> None:
        subscriptions.now_ms += 20_000
        await handler(event)

    async with running(subscriptions, slow):
        assert subscriptions.asked("pull") == [32, 16, 8, 4, 4, 4, 4]


async def test_an_event_that_fails_is_retried_with_its_error_as_reason():
    subscriptions, handler = ScriptedSubscriptions(batch(1, 2, 3)), RecordingHandler({2})
    async with running(subscriptions, handler):
        assert handler.versions == [1, 2, 3]
        assert subscriptions.asked("nack") == [[["l2"], "retry", None, "ValueError('no good')"]]
        assert subscriptions.asked("ack") == [["l1"], ["l3"]]


async def test_a_nack_reason_is_escaped_and_truncated_at_a_character_boundary():
    class OddError(Exception):
        def __repr__(self) -> str:
            return "\udc00\0x" + "é" * 2_000

    subscriptions = ScriptedSubscriptions(batch(1))
    async with running(subscriptions, RecordingHandler({1}, OddError())):
        ((_, _, _, reason),) = subscriptions.asked("nack")
    assert reason == "\\udc00\\0x" + "é" * 495


async def test_an_ordered_subscription_skips_the_rest_of_a_stream_after_a_failure():
    events = [delivered(1, "a"), delivered(2, "b"), delivered(3, "a"), delivered(4, "b")]
    subscriptions, handler = ScriptedSubscriptions(events, ordered=True), RecordingHandler({1})
    async with running(subscriptions, handler):
        assert handler.versions == [1, 2, 4]
        assert [(leases, action) for leases, action, *_ in subscriptions.asked("nack")] == [(["l1"], "retry")]
        assert subscriptions.asked("ack") == [["l2", "l4"]]


@pytest.mark.parametrize(
    "error", [LeaseExpired("gone", leases=["l2"]), NotFound("an old board"), TooBusy("later")]
)
async def test_an_event_whose_lease_cannot_be_extended_is_not_handled(error):
    """A slow handler lets the next event's lease expire, so another consumer may already have that event."""
    subscriptions, handler = ScriptedSubscriptions(batch(1, 2), ack_timeout_ms=1_000), RecordingHandler()
    subscriptions.ack_responses = [LeaseExpired("gone", leases=["l1"])]
    subscriptions.extend_responses = [error]

    async def slow(event) -> None:
        await handler(event)
        subscriptions.now_ms += 1_000

    async with running(subscriptions, slow):
        assert handler.versions == [1]
        assert subscriptions.asked("extend") == [["l2"]]


async def test_all_leases_of_the_pool_are_extended_while_handlers_run():
    events = [delivered(1, FIRST), delivered(2, FIRST), delivered(3, SECOND), delivered(4, SECOND)]
    subscriptions, handler = (
        ScriptedSubscriptions(events, pool_size=2, ack_timeout_ms=100),
        RecordingHandler(),
    )
    handler.gates = {1: asyncio.Event(), 4: asyncio.Event()}
    subscriptions.extend_responses = [None, LeaseExpired("gone", leases=["l2"])]
    async with running(subscriptions, handler):
        await eventually(lambda: len(subscriptions.asked("extend")), at_least(3))
        assert subscriptions.asked("extend")[:3] == [["l1", "l2", "l4"], ["l1", "l2", "l4"], ["l1", "l4"]]
        handler.gates[1].set()
        await run_ready_tasks()
        assert handler.versions == [1, 3, 4], "an event with a lost lease must not be handled"


async def test_the_leases_of_a_hung_handler_are_not_extended():
    events = [delivered(1, FIRST), delivered(2, FIRST), delivered(3, SECOND)]
    subscriptions, handler = (
        ScriptedSubscriptions(events, pool_size=2, ack_timeout_ms=100),
        RecordingHandler(),
    )
    handler.gates = {1: asyncio.Event(), 3: asyncio.Event()}
    async with running(subscriptions, handler):
        subscriptions.now_ms += 600_000
        earlier = subscriptions.asked("extend")
        handler.gates[3].set()
        for _ in range(20):
            await asyncio.sleep(0.01)
        assert subscriptions.asked("extend") == earlier


async def test_expired_leases_do_not_end_the_run():
    subscriptions, handler = ScriptedSubscriptions(batch(1), batch(2, 3), batch(4)), RecordingHandler({2})
    subscriptions.ack_responses = [LeaseExpired(leases=["l1"])]
    subscriptions.nack_responses = [LeaseExpired(leases=["l2"])]
    async with running(subscriptions, handler) as task:
        assert handler.versions == [1, 2, 3, 4]
        assert not task.done()


async def test_acks_that_expire_before_the_next_pull_do_not_end_the_run():
    events = [delivered(1, FIRST), delivered(2, SECOND)]
    subscriptions, handler = ScriptedSubscriptions(events, batch(3), pool_size=2), RecordingHandler()
    handler.gates = {1: asyncio.Event()}
    async with running(subscriptions, handler) as task:
        subscriptions.ack_responses = [LeaseExpired(leases=["l1"])]
        handler.gates[1].set()
        await run_ready_tasks()
        assert subscriptions.asked("ack")[:2] == [["l2", "l1"], ["l2"]]
        assert handler.versions == [1, 2, 3]
        assert not task.done()


async def test_a_store_error_ends_the_run_after_the_other_workers_have_finished():
    events = [delivered(1, FIRST), delivered(2, SECOND), delivered(3, SECOND)]
    subscriptions, handler = ScriptedSubscriptions(events, pool_size=2), RecordingHandler({1})
    handler.gates = {2: asyncio.Event()}
    subscriptions.nack_responses = [TooBusy("now")]
    async with running(subscriptions, handler) as task:
        assert not task.done()
        handler.gates[2].set()
        await run_ready_tasks()
        assert handler.versions == [1, 2, 3]
        with pytest.raises(TooBusy):
            await task


async def test_a_deleted_subscription_ends_the_run():
    subscriptions, handler = ScriptedSubscriptions(batch(1), NotFound("deleted")), RecordingHandler()
    async with running(subscriptions, handler) as task:
        with pytest.raises(NotFound):
            await task


async def test_cancelling_the_run_leaves_no_unretrieved_exception(caplog):
    """An unretrieved task exception would make a program print a traceback after Ctrl-C."""
    subscriptions, handler = ScriptedSubscriptions(batch(1)), RecordingHandler()
    handler.gates = {1: asyncio.Event()}
    async with running(subscriptions, handler):
        assert handler.versions == [1]
    gc.collect()
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


async def test_cancelling_the_run_cancels_the_workers_and_settles_none_of_their_events():
    events = [delivered(1, FIRST), delivered(2, SECOND)]
    subscriptions, handler = ScriptedSubscriptions(events, pool_size=2), RecordingHandler()
    handler.gates = {1: asyncio.Event(), 2: asyncio.Event()}
    async with running(subscriptions, handler) as task:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert sorted(handler.cancelled) == [1, 2]
    assert [call[0] for call in subscriptions.calls] == ["create", "pull", "leave"]


async def test_events_fetched_before_the_run_are_handled_by_the_run():
    subscriptions, handler = ScriptedSubscriptions(batch(1, 2)), RecordingHandler()
    async with asyncio.timeout(5), subscriptions.consumer() as consumer:
        await consumer.ack(await anext(consumer))
        task = asyncio.create_task(consumer.run(handler))
        await run_ready_tasks()
        assert handler.versions == [2]
        task.cancel()
        await asyncio.wait([task])


async def test_telemetry_reports_the_pool_once_and_each_event():
    reported = []
    names = [telemetry.EMITTER_POOL_CREATED, telemetry.EMITTER_BROADCAST]
    telemetry.attach("told", names, lambda *given: reported.append(given[:3]))
    try:
        subscriptions = ScriptedSubscriptions(batch(1, 2), batch(3), pool_size=3)
        async with running(subscriptions, RecordingHandler({2})):
            pass
    finally:
        telemetry.detach("told")
    assert [name[1:] for name, *_ in reported] == [
        ("emitter", "pool", "created"),
        *[("emitter", "broadcast")] * 3,
    ]
    for name, measurements, metadata in reported:
        declared = telemetry.EVENTS[name]
        assert (set(measurements), set(metadata)) == (set(declared.measurements), set(declared.metadata))
        assert (metadata["store_id"], metadata["subscription_id"]) == ("main", "sub")
    assert reported[0][2]["pool_size"] == 3


async def test_an_exception_in_a_handler_is_logged(caplog):
    subscriptions = ScriptedSubscriptions(batch(1, 2))
    async with running(subscriptions, RecordingHandler({1})):
        pass
    (reported,) = [record for record in caplog.records if record.name == "shoal.store.consumer.worker_pool"]
    assert "s@1, which is retried" in reported.getMessage()
    assert reported.exc_info is not None


async def test_a_handler_that_is_not_async_ends_the_run_with_a_type_error():
    subscriptions = ScriptedSubscriptions(batch(1, 2))
    async with subscriptions.consumer() as consumer:
        with pytest.raises(TypeError, match="async def"):
            await consumer.run(lambda event: None)
    assert subscriptions.asked("ack") == []
    assert subscriptions.asked("nack") == []


async def test_a_single_worker_keeps_the_order_across_streams():
    events = [delivered(1, FIRST), delivered(2, SECOND), delivered(3, FIRST)]
    async with running(ScriptedSubscriptions(events), handler := RecordingHandler()):
        assert handler.versions == [1, 2, 3]


@pytest.mark.parametrize(("attempt", "versions"), [(2, [1, 3, 2]), (1, [1, 3, 1, 2])])
async def test_a_redelivery_joins_the_running_call_unless_it_follows_a_reset(attempt, versions):
    again = [replace(event, lease=f"new{event.version}") for event in batch(1, 2, attempt=attempt)]
    subscriptions = ScriptedSubscriptions(batch(1, 2), [*again, delivered(3, SECOND)], pool_size=3)
    handler = RecordingHandler()
    handler.gates = {1: asyncio.Event()}
    async with running(subscriptions, handler):
        await eventually(lambda: handler.versions, containing(3))
        handler.gates[1].set()
        await run_ready_tasks()
        assert handler.versions == versions
    assert {"new1", "new2"} <= {lease for leases in subscriptions.asked("ack") for lease in leases}


async def test_a_cancelled_error_from_a_handler_fails_only_its_event():
    subscriptions, handler = (
        ScriptedSubscriptions(batch(1, 2)),
        RecordingHandler({1}, asyncio.CancelledError()),
    )
    async with running(subscriptions, handler) as task:
        assert subscriptions.asked("nack") == [[["l1"], "retry", None, "CancelledError()"]]
        assert (handler.versions, task.done()) == ([1, 2], False)


async def test_a_handler_that_cancels_its_own_task_ends_the_run_with_an_error():
    async def handler(event) -> None:
        asyncio.current_task().cancel()

    async with running(ScriptedSubscriptions(batch(1)), handler) as task:
        with pytest.raises(RuntimeError, match="was cancelled"):
            await task


async def test_a_stuck_handler_is_logged_and_does_not_hold_back_what_ends_the_run(caplog):
    class Fatal(BaseException):
        pass

    events = [delivered(1, FIRST), delivered(2, SECOND)]
    subscriptions = ScriptedSubscriptions(events, pool_size=2, ack_timeout_ms=100)
    handler = RecordingHandler({2}, Fatal())
    handler.gates = {1: asyncio.Event()}
    async with running(subscriptions, handler) as task:
        assert "ends `run` at second@2 with Fatal()" in caplog.text
        subscriptions.now_ms += 600_000
        with pytest.raises(Fatal):
            await task
    assert caplog.text.count("stuck at first@1") == 1
    assert "in __call__" in caplog.text


async def test_a_worker_that_was_stuck_leaves_out_what_others_have_taken(caplog):
    subscriptions, handler = ScriptedSubscriptions(batch(1, 2, 3), ack_timeout_ms=100), RecordingHandler()
    handler.gates = {1: asyncio.Event()}
    async with running(subscriptions, handler):
        subscriptions.now_ms += 600_000
        await eventually(lambda: caplog.text, containing("stuck"))
        subscriptions.extend_responses = [LeaseExpired(leases=["l2"])]
        handler.gates[1].set()
        await run_ready_tasks()
        assert handler.versions == [1, 3]
