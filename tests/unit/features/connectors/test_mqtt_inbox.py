"""Tests when the gathered messages of an MQTT input count as a full batch."""

from __future__ import annotations

import asyncio

from shoal.features.connectors.mqtt.inbox import BATCH_BYTES, Inbox, Window
from shoal.features.connectors.mqtt.packets import Message
from shoal.outbound.mqtt import RECEIVE_MAXIMUM


def after_refills(size, refills):
    window = Window()
    window.received(size, in_response=False)
    for _ in range(refills):
        window.acknowledged(size)
        window.received(size, in_response=True)
        assert window.is_full
    window.acknowledged(size)
    window.received(size, in_response=False)
    return window


def test_a_message_that_happens_to_follow_the_acknowledgements_waits():
    window = after_refills(5, 0)
    window.acknowledged(5)
    window.received(1, in_response=True)
    assert not window.is_full


def test_a_small_window_is_remembered_until_the_broker_sends_more():
    assert not after_refills(5, 2).is_full
    window = after_refills(5, 3)
    assert window.is_full
    window.received(1, in_response=False)
    assert not window.is_full


async def test_a_message_that_the_broker_repeats_while_it_waits_is_kept_once():
    inbox, first, other = Inbox(60_000), Message(b"a", b"1", 1, 7), Message(b"a", b"1", 1, 8, dup=True)
    await inbox.put([first, first._replace(dup=True), other])
    assert inbox.unstored == [first, other]


async def test_many_or_large_messages_of_qos_0_do_not_wait():
    for messages in (
        [Message(b"a", b"1", 1)] * RECEIVE_MAXIMUM,
        [Message(b"a", bytes(BATCH_BYTES), BATCH_BYTES)],
    ):
        inbox = Inbox(60_000)
        putting = asyncio.create_task(inbox.put(messages))
        assert await asyncio.wait_for(inbox.take(), 10) == messages
        inbox.done()
        await putting
