"""The shop's tests. They need only pytest, because the store is in memory."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

import shoal
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore

from . import mails, orders
from .ids import uuid7
from .projection import sales, tables_at
from .service import running


async def order_two_teas(store: shoal.Store) -> str:
    order_id = orders.new_order_id()
    await orders.place(store, order_id, "customer-1", "tea", 2, command_id=uuid7())
    return order_id


def test_an_order_is_shipped_only_after_its_whole_price_is_paid() -> None:
    async def scenario() -> None:
        store = MemoryStore("main", FakeClock())
        order_id = await order_two_teas(store)
        with pytest.raises(orders.Refused, match="costs 1240 cents"):
            await orders.pay(store, order_id, 620, command_id=uuid7())
        with pytest.raises(orders.Refused, match="is placed"):
            await orders.ship(store, order_id, command_id=uuid7())
        await orders.pay(store, order_id, 1_240, command_id=uuid7())
        await orders.ship(store, order_id, command_id=uuid7())
        assert (await store.load(order_id, orders.Order)).status == "shipped"

    asyncio.run(scenario())


def test_a_repeated_payment_is_stored_once() -> None:
    async def scenario() -> None:
        store = MemoryStore("main", FakeClock())
        order_id = await order_two_teas(store)
        command_id = uuid7()
        results = [await orders.pay(store, order_id, 1_240, command_id=command_id) for _ in range(2)]
        assert [(each.version, each.duplicate) for each in results] == [(1, False), (1, True)]

    asyncio.run(scenario())


def test_of_a_simultaneous_payment_and_cancellation_one_is_refused() -> None:
    async def scenario() -> None:
        store = MemoryStore("main", FakeClock())
        order_id = await order_two_teas(store)
        results = await asyncio.gather(
            orders.pay(store, order_id, 1_240, command_id=uuid7()),
            orders.cancel(store, order_id, command_id=uuid7()),
            return_exceptions=True,
        )
        assert {type(each) for each in results} == {shoal.Appended, orders.Refused}

    asyncio.run(scenario())


def test_each_event_is_counted_and_mailed_once_across_a_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = MemoryStore("main", FakeClock())
        for _ in range(2):
            order_id = await order_two_teas(store)
            async with running(store, tmp_path) as tables:
                paid = await orders.pay(store, order_id, 1_240, command_id=uuid7())
                await store.subscriptions.wait_for(mails.SUBSCRIPTION, paid.position)
                await store.project(tables)

    asyncio.run(scenario())
    assert sales(tables_at(tmp_path / "orders.db")) == [("tea", 4, 2_480)]
    texts = [mail.read_text("utf-8") for mail in (tmp_path / "mails").iterdir()]
    assert sorted("We have received 12.40 EUR" in text for text in texts) == [False, False, True, True]


def test_an_event_without_a_mail_sends_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        store = MemoryStore("main", FakeClock())
        (event,) = await store.streams.read(await order_two_teas(store))
        monkeypatch.setattr(mails, "decode", lambda _event: SimpleNamespace(customer="customer-1"))
        await mails.send(tmp_path, event)

    asyncio.run(scenario())
    assert list(tmp_path.iterdir()) == []
