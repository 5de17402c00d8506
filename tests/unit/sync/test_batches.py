"""Blocking consumers and tails work through a batch on the caller's thread."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest

from shoal import sync
from shoal.client import RetryPolicy
from shoal.errors import ShuttingDown, Unreachable
from shoal.sync.loop import LoopThread
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from shoal_host.local.cluster_layout import free_port
from tests.support.waiting import containing, eventually_sync


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def store(clock):
    with sync.Store(lambda: MemoryStore("main", clock)) as opened:
        for stream_id in "ab":
            opened.streams.append(stream_id, ANY_VERSION, [NewEvent("e", n) for n in range(15)])
        yield opened


def test_threads_are_not_crossed_for_each_event(store, monkeypatch):
    crossings, submit = [], LoopThread.submit
    monkeypatch.setattr(LoopThread, "submit", lambda *given: crossings.append(1) or submit(*given))
    with store.subscriptions.subscribe("all", None, "iterate") as consumer:
        for event in islice(consumer, 30):
            consumer.ack(event)
    with store.subscriptions.subscribe("all", None, "run") as consumer:
        consumer.run(lambda event: event.position == 30 and consumer.stop())
    with store.streams.tail(EventFilter(), 0) as tail:
        assert len([*islice(tail, 30)]) == 30
    assert len(crossings) < 20
    assert [each.checkpoint for each in store.subscriptions.list()] == [30, 30]


def test_a_nack_from_another_thread_holds_back_the_buffered_rest_of_its_stream(store):
    with (
        store.subscriptions.subscribe("all", None, "sub", ordered=True) as consumer,
        ThreadPoolExecutor() as threads,
    ):
        threads.submit(consumer.nack, next(consumer)).result()
        assert next(consumer).position == 16


def test_a_closed_store_hands_out_no_buffered_event(store):
    with (
        store.subscriptions.subscribe("all", None, "sub") as consumer,
        store.streams.tail(EventFilter(), 0) as tail,
    ):
        event, _ = next(consumer), next(tail)
        store.close()
        for call in (consumer.__next__, tail.__next__, lambda: consumer.ack(event)):
            with pytest.raises(ShuttingDown):
                call()


@pytest.mark.parametrize("error", [asyncio.CancelledError, StopIteration])
def test_an_odd_exception_fails_only_its_event(store, error):
    def handle(event) -> None:
        if event.position == 1:
            raise error
        consumer.stop()

    with store.subscriptions.subscribe("all", None, "sub", ordered=False, max_retries=0) as consumer:
        consumer.run(handle)
    assert [event.reason for event in store.subscriptions.parked("sub")] == [repr(error())]


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_an_exit_within_a_batch_acknowledges_exactly_the_finished_events(store, error, caplog):
    def handle(event) -> None:
        if event.position == 5:
            raise error

    with pytest.raises(error), store.subscriptions.subscribe("all", None, "sub") as consumer:
        consumer.run(handle)
    assert store.subscriptions.get("sub").checkpoint == 4
    assert ("ends `run` at a@4" in caplog.text) == (error is SystemExit)


def test_a_stuck_handler_is_logged_with_its_stack(store, clock, caplog):
    def send_mail(event) -> None:
        clock.advance(100)
        eventually_sync(lambda: caplog.text, containing("stuck at a@0"))
        consumer.stop()

    with store.subscriptions.subscribe("all", None, "sub") as consumer:
        consumer.run(send_mail, max_work_ms=100)
    assert "in send_mail" in caplog.text


def test_a_tail_that_cannot_start_raises_when_it_is_read():
    with (
        sync.connect(f"http://127.0.0.1:{free_port()}", retry=RetryPolicy(attempts=1)) as store,
        store.streams.tail(EventFilter()) as tail,
        pytest.raises(Unreachable),
    ):
        next(tail)
