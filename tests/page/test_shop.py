"""The page for a program's store of many short streams."""

from __future__ import annotations

from uuid import NAMESPACE_OID, uuid5

import pytest
from playwright.sync_api import expect

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.types import StreamWrite
from tests.support.farm import HOUR, every_five_minutes, record
from tests.support.fixtures.page import card, check_view
from tests.support.processes.shoald import running
from tests.support.waiting import containing, equal_to, eventually_sync

LISTEN = """() => {
    window.seen = [];
    const source = new EventSource("/v1/events?after=0");
    for (const kind of ["message", "event", "end"])
        source.addEventListener(kind, ({ data }) => seen.push(JSON.parse(data)));
}"""


def with_ids(prefix: str, count: int) -> list[str]:
    return sorted(f"{prefix}{uuid5(NAMESPACE_OID, str(number))}" for number in range(count))


def fill(store, names: list[str], data=None) -> None:
    events = [NewEvent(kind, {"cents": 450} if data is None else data) for kind in ("placed", "paid")]
    for at in range(0, len(names), 100):
        store.streams.append_many([StreamWrite(name, ANY_VERSION, events) for name in names[at : at + 100]])


@pytest.fixture
def watch(node, store_name):
    def set_alarm(kind: str, **condition) -> None:
        rule = {"condition": {"kind": kind, **condition}, "for_ms": 3_600_000}
        node.call("PUT", f"/v1/stores/{store_name}/alarms/{kind}", rule)

    return set_alarm


def families(page):
    return page.locator(".card:has(> h2:text-is('Many short streams')) a")


def test_each_family_is_one_link_and_the_sensors_between_them_keep_their_tiles(page, visit, store) -> None:
    fill(store, [*with_ids("Cart:", 5), *with_ids("shop/order/", 600), *(f"invoice-{n}" for n in range(150))])
    fill(store, with_ids("login-", 2_100), {})
    fill(store, with_ids("ticket-", 110), {"open": True})
    for name in ("attic", "pantry", "shop/till", "zigbee"):
        record(store, name, "measured", [(ago, {"level": ago}) for ago in every_five_minutes(HOUR)])
    visit("now")
    expect(families(page)).to_have_text(["Cart:*", "invoice-*", "login-*", "shop/order/*", "ticket-*"])
    expect(page.locator(".tile")).to_have_count(4)
    families(page).first.click()
    expect(page.locator(".stream-list tbody tr")).to_have_count(5)


def test_described_and_watched_streams_are_never_folded(page, visit, node, store, store_name, watch) -> None:
    *_, silent, described = names = with_ids("order-", 300)
    fill(store, names)
    record(store, "order-queue", "measured", [(0, {"waiting": 1})])
    node.call("PATCH", f"/v1/stores/{store_name}/overrides?stream={described}", {"title": "A large order"})
    visit("now")
    expect(page.locator(".tile h3")).to_have_text(["A large order"])
    watch("value", field="waiting", above=9)
    watch("silent", stream=silent)
    expect(page.locator(".tile h3")).to_have_text(["A large order", silent, "order-queue"])
    expect(families(page)).to_have_text(["order-*"])


@pytest.mark.parametrize("field", ["contact", "watched"])
def test_many_young_sensors_are_no_family(page, visit, store, watch, field) -> None:
    fill(store, with_ids("door-", 12), {field: 1})
    watch("value", field="watched", above=9)
    visit("now")
    expect(page.locator(".tile")).to_have_count(12)
    expect(families(page)).to_have_count(0)


def test_the_topics_of_a_home_are_no_family(page, visit, store) -> None:
    fill(store, [f"home/valve-{number}/setting" for number in range(100)])
    visit("now")
    page.locator(".tile").nth(99).wait_for()
    assert families(page).count() == 0


def test_a_store_without_sensors_shows_its_subscriptions_and_follows_its_events(page, visit, store) -> None:
    fill(store, names := with_ids("order-", 4))
    store.subscriptions.create("event_pattern", "order-*", "mails")
    visit("now")
    expect(card(page, "Subscriptions")).to_contain_text("8 events")
    store.streams.append(names[0], 1, [NewEvent("shipped", {})])
    expect(card(page, "Newest events").locator("tbody tr").first).to_contain_text("shipped")
    expect(page.get_by_text("No sensors yet")).to_have_count(0)
    check_view(page, "now-shop")


def test_a_stream_with_few_values_leads_with_its_events(page, visit, store) -> None:
    fill(store, ["order"])
    record(store, "tank", "measured", [(ago, {"level": ago}) for ago in every_five_minutes(HOUR)])
    for name, first in (("order", "History"), ("tank", "Charts")):
        visit(f"stream?id={name}")
        expect(page.locator("main h2").first).to_have_text(first)


@pytest.fixture
def trio(tmp_path):
    with running(tmp_path, "n1", "n2", "n3") as nodes:
        yield nodes


def test_an_event_source_continues_after_a_power_cut(trio, page, expected_errors) -> None:
    def append() -> None:
        with shoal.sync.connect(trio[0].url, timeout_ms=120_000) as store:
            store.streams.append("door", ANY_VERSION, [NewEvent("opened", {})])

    def seen(field: str) -> list:
        return [each[field] for each in page.evaluate("seen") if field in each]

    expected_errors += ["net::ERR_", "favicon"]
    append()
    page.goto(f"{trio[0].url}/livez")
    page.evaluate(LISTEN)
    eventually_sync(lambda: seen("version"), equal_to([0]))
    for each in trio:
        each.kill()
    trio[0].start()
    eventually_sync(lambda: seen("status"), containing(503))
    for each in trio[1:]:
        each.start()
    append()
    eventually_sync(lambda: seen("version"), equal_to([0, 1]))
