"""The node reports a followed projection that stands still while events wait, and no other."""

from __future__ import annotations

import asyncio
import shlex
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

import shoal
from shoal import EventFilter, Query, QueryItem
from shoal.base.futures import cancel_and_wait
from shoal.errors import BeginningRemoved, InvalidRequest, Timeout
from shoal.store.api.projections import following, reporter, source
from shoal.store.api.projections.catch_up import CatchUp
from shoal.store.api.projections.runner import Runner
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import SubscriptionOptions
from tests.support.fixtures import tokens
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.ledger import apply, book, followed, ledger, seen, shorten
from tests.support.waiting import containing, equal_to, eventually

NAME = "$projection:ledger"
MINUTE_MS = 60_000


class Site:
    """A store and its followers, on one clock that only the test moves."""

    def __init__(self):
        self.clock = FakeClock()
        self.store = MemoryStore("main", self.clock)
        self.transactions = 0

    async def _block(self, work):
        self.transactions += 1
        return await asyncio.to_thread(work)

    @asynccontextmanager
    async def following(self, projection, send=lambda call: call):
        runner = Runner(self.store, send, self._block, self.clock)
        task = asyncio.create_task(following.follow(runner, projection, lambda: False))
        try:
            await self.settle()
            yield task
        finally:
            await cancel_and_wait(task)

    async def settle(self):
        """Let the followers poll or retry a few times, and report what they have seen."""
        for _ in range(2):
            self.clock.advance(reporter.NEWS_EVERY_MS)
            await eventually(lambda enough=self.transactions + 12: self.transactions >= enough)

    async def wait(self, minutes):
        for _ in range(minutes):
            self.clock.advance(MINUTE_MS)
            await self.settle()

    async def findings(self):
        return await self.store.subscriptions.progress.findings(lambda *_: True)

    async def checkpoint(self):
        return (await self.store.subscriptions.get(NAME)).checkpoint


@pytest.fixture
def site(monkeypatch):
    for name in ("POLL_S", "_FIRST_PAUSE_S", "_LONGEST_PAUSE_S"):
        monkeypatch.setattr(following, name, 0.001)
    return Site()


def fussy(database, event):
    assert event.data["cents"]
    apply(database, event)


async def test_a_failing_event_is_reported_after_five_minutes_until_the_code_is_corrected(site):
    await book(site.store)
    async with site.following(projection := ledger(apply=fussy)):
        await site.wait(7)
        await book(site.store, cents=0)
        await site.wait(4)
        assert await site.findings() == []
        await site.wait(1)
        (found,) = await site.findings()
    assert (found.kind, found.what.split()[:2]) == ("subscription-stalled", ["projection", "ledger"])
    async with site.following(replace(projection, apply=apply)):
        assert await site.findings() == []


@pytest.mark.parametrize(
    "selection",
    [
        EventFilter(("booked",), stream_pattern="account-*"),
        EventFilter(query=Query((QueryItem(("booked",), ("a",)), QueryItem(("never",))))),
        EventFilter(tags=("a", "b"), tags_match="all"),
    ],
)
async def test_a_dead_follower_is_reported_only_for_its_own_events_and_until_it_is_deleted(site, selection):
    store = site.store
    await book(store, tags=("a", "b"))
    async with site.following(ledger(selection=selection)):
        pass
    await book(store, event_type="other", tags=("a",))
    await book(store, "visits")
    site.clock.advance(60 * MINUTE_MS)
    assert await site.findings() == []
    await book(store, tags=("a", "b"))
    site.clock.advance(5 * MINUTE_MS)
    (found,) = await site.findings()
    *words, name = shlex.split(found.remedy.split("`")[-2])
    assert words == ["shoal", "subscription", "delete"]
    await store.subscriptions.unsubscribe(name)
    assert await site.findings() == []


async def test_a_follower_that_stops_soon_after_its_last_event_leaves_nothing_waiting(site):
    async with site.following(ledger()):
        for _ in range(3):
            stored = await book(site.store)
            await site.settle()
    site.clock.advance(6 * MINUTE_MS)
    assert await site.findings() == []
    await site.store.streams.read_all()  # This lets the store's timers run.
    await eventually(site.checkpoint, equal_to(stored[-1]))


async def test_a_stall_is_reported_although_retention_leaves_only_young_events(site):
    async with site.following(ledger()):
        pass
    reported = []
    for _ in range(7):
        await book(site.store, count=2)
        await shorten(site.store, "account-ada")
        reported.append(len(await site.findings()))
        site.clock.advance(MINUTE_MS)
    assert reported == [0, 0, 0, 0, 0, 1, 1]


async def test_a_rebuild_that_has_failed_before_its_follower_started_is_reported_in_a_quiet_store(site):
    await book(site.store, count=600)
    await book(site.store, count=600, cents=0)
    async with site.following(old := ledger()):
        await site.wait(1)
    with pytest.raises(AssertionError):
        await site.store.project(new := replace(old, revision=2, apply=fussy))
    async with site.following(new):
        await site.wait(5)
        assert (len(await site.findings()), await site.checkpoint()) == (1, 600)


async def test_a_database_that_was_never_reached_is_reported(site):
    def unreachable():
        raise ConnectionError

    await book(site.store)
    async with site.following(ledger(unreachable)):
        await site.wait(5)
        assert len(await site.findings()) == 1


async def test_stalled_followers_with_a_database_each_do_not_hide_each_other(site):
    first, second = ledger(apply=fussy), ledger(apply=fussy)
    for projection in (first, second):
        await book(site.store)
        await site.store.project(projection)
    await book(site.store, cents=0)
    for _ in range(3):
        async with site.following(first), site.following(second):
            await site.wait(2)
    assert len(await site.findings()) == 1


async def test_a_long_check_and_a_slow_build_are_progress(site, monkeypatch):
    monkeypatch.setattr(source, "SEARCH_PAGE", 1)
    for _ in range(20):
        stored = await book(site.store)
    async with site.following(old := ledger()):
        pass
    await book(site.store)
    found, built = [], []

    async def slowly(call):
        with closing(call):
            site.clock.advance(MINUTE_MS // 3)
            # The search for findings uses `wait_for`, which can swallow the follower's cancellation.
            found.extend(await asyncio.shield(site.findings()))
            return await call

    def slow(database, event):
        built.append(site.clock.advance(2 * MINUTE_MS))
        apply(database, event)

    async with site.following(new := replace(old, revision=2, apply=slow), slowly):
        await eventually(lambda: seen(new), equal_to([*range(1, stored[-1] + 2)]))
        await eventually(lambda: len(built), equal_to(stored[-1] + 1))
    assert found == []


async def test_a_slow_batch_ends_between_appends_and_counts_only_what_it_has_applied(site):
    stored = await book(site.store, "account-bob", 2) + await book(site.store, count=2)

    def slow(database, event):
        site.clock.advance(MINUTE_MS)
        apply(database, event)

    projection = ledger(apply=slow, may_forget="account-ada")
    with pytest.raises(Timeout):
        await CatchUp(Runner(site.store, clock=site.clock), projection, MINUTE_MS).run()
    assert await seen(projection) == stored[:2]
    await site.store.project(projection)
    await site.store.streams.delete("account-bob")
    with pytest.raises(BeginningRemoved, match="include 2 events"):
        await site.store.project(replace(projection, revision=2))
    assert await seen(projection) == stored


async def test_a_follower_that_is_restarted_after_each_refusal_is_reported(site, monkeypatch):
    monkeypatch.setattr(source, "SEARCH_PAGE", 1)
    await book(site.store, "account-bob")
    await book(site.store, count=4)
    await site.store.project(old := ledger())
    await site.store.streams.delete("account-bob")
    await book(site.store)

    async def slowly(call):
        site.clock.advance(MINUTE_MS // 2)
        return await call

    for _ in range(4):
        with pytest.raises(BeginningRemoved):
            await following.follow(
                Runner(site.store, slowly, clock=site.clock), replace(old, revision=2), bool
            )
    assert len(await site.findings()) == 1


async def test_the_node_writes_once_a_minute_while_the_tables_move_and_otherwise_not(site):
    decider = site.store._context.sequencer.decider
    projection = ledger()
    async with site.following(projection), site.following(replace(projection)):
        before = decider.applied_index
        stored = []
        for _ in range(12):
            stored += await book(site.store)
            await eventually(lambda: seen(projection), equal_to(stored))
            site.clock.advance(MINUTE_MS // 6)
        await site.wait(3)
        assert await site.checkpoint() == stored[-1]
        assert decider.applied_index - before - len(stored) <= 4


@pytest.mark.parametrize("has_limit", [False, True])
async def test_retention_waits_for_a_dead_follower_unless_it_was_given_a_limit(site, has_limit):
    store = site.store
    async with site.following(ledger()):
        pass
    if has_limit:
        await store.subscriptions.update(NAME, retention_hold_max_ms=10 * MINUTE_MS)
    await book(store, count=3)
    await book(store, "account-bob")
    await store.streams.delete("account-bob")
    await shorten(store, "account-ada")
    assert len(await store.streams.read("account-ada")) == 3
    assert (await store.subscriptions.stats(NAME)).holds_after == 0
    site.clock.advance(11 * MINUTE_MS)
    await book(store)
    await shorten(store, "account-ada")
    assert len(await store.streams.read("account-ada", allow_removed=True)) == (1 if has_limit else 4)
    assert not await store.streams.exists("$retention")


async def test_a_hold_outlasts_a_new_selection(site):
    await book(site.store)
    async with site.following(old := ledger()):
        await site.store.subscriptions.update(NAME, retention_hold_max_ms=MINUTE_MS)
    async with site.following(replace(old, selection=EventFilter(("booked",)), revision=2)):
        await site.wait(1)
    found = await site.store.subscriptions.get(NAME)
    assert (found.type, found.selector, found.options.retention_hold_max_ms) == (
        "event_type",
        ["booked"],
        MINUTE_MS,
    )


async def test_no_client_can_move_the_subscription(site):
    subscriptions = site.store.subscriptions
    async with site.following(ledger()):
        pass
    for call in (
        subscriptions.pull(NAME),
        subscriptions.reset(NAME, "end"),
        subscriptions.update(NAME, selector="other-*"),
        subscriptions.create("event_pattern", "account-*", NAME),
    ):
        with pytest.raises(InvalidRequest, match="only `follow`"):
            await call


async def test_a_programs_own_subscription_of_that_name_keeps_its_rules(site, caplog):
    await site.store.subscriptions.create("all", None, NAME)
    stored = await book(site.store)
    async with site.following(projection := ledger()):
        await site.wait(6)
    assert (await seen(projection), await site.checkpoint()) == (stored, 0)
    (stall,) = await site.findings()
    assert stall.what.endswith("no consumer is connected")
    assert caplog.text.count("nobody watches") == 1


async def test_the_longest_names_get_a_subscription_each(site):
    for end in "ab":
        async with site.following(replace(ledger(), name="n" * 127 + end)):
            pass
    assert len(await site.store.subscriptions.list()) == 2


@pytest.mark.parametrize(("role", "streams"), [("read", ()), ("append", ["account-*"])])
async def test_a_lesser_token_follows_with_one_warning_and_project_writes_nothing(
    tmp_path, caplog, role, streams
):
    texts = [await tokens.add(tmp_path, "admin"), await tokens.add(tmp_path, role, streams)]
    async with (
        running_node(tmp_path) as node,
        shoal.connect(node.url, token=texts[0]) as owner,
        shoal.connect(node.url, token=texts[1]) as lesser,
    ):
        stored = await book(owner)
        await owner.project(projection := ledger())
        async with followed(lesser, projection):
            for _ in range(3):
                stored += await book(owner)
                await eventually(lambda: seen(projection), equal_to(stored))
        assert await owner.subscriptions.list() == []
    assert caplog.text.count("nobody watches projection 'ledger'") == 1


async def test_a_dead_follower_is_still_known_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(SubscriptionOptions, "stall_after_ms", 0)
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        async with followed(store, ledger(selection=EventFilter(("booked",), ("a",)))):
            await eventually(lambda: store.subscriptions.exists(NAME))
        await book(store)
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        assert b"ledger" not in (await node.call("GET", "/v1/health")).body
        await book(store, tags=("a",))
        assert b"projection ledger has made no progress" in (await node.call("GET", "/v1/health")).body


@pytest.mark.slow
async def test_a_report_to_any_member_reaches_the_next_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(SubscriptionOptions, "stall_after_ms", 0)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow()
        await cluster.restore_leader("n1")
        async with shoal.connect(cluster.up["n2"].http.url, timeout_ms=60_000) as store:
            await book(store)
            async with followed(store, ledger()):
                await eventually(lambda: store.subscriptions.exists(NAME))
            await cluster.stop("n1")
            await book(store)

        async def health():
            return b"".join(
                [(await each.http.call("GET", "/v1/health")).body for each in cluster.up.values()]
            )

        await eventually(health, containing(b"projection ledger has made no progress"))


async def test_events_can_go_as_soon_as_the_follower_has_reported_them(site):
    async with site.following(ledger()):
        for _ in range(2):  # The second report comes within the minute in which the subscription rests.
            await book(site.store, count=3)
            await site.settle()
        assert await site.checkpoint() < 6
        await shorten(site.store, "account-ada")
    assert len(await site.store.streams.read("account-ada", allow_removed=True)) == 1
