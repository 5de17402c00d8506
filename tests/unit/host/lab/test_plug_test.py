"""The verdicts of `shoal lab --url`, with fake boards in virtual time."""

from __future__ import annotations

import asyncio
from contextlib import closing
from random import Random

import pytest
from msgspec.structs import replace

from shoal.errors import DiskFull, Forbidden, Timeout, Unreachable
from shoal_host.admin.cluster_client import NodeResponse
from shoal_host.plug_test import runner
from shoal_host.plug_test.ledger import Stored
from shoal_host.plug_test.nodes import Page, Process, choose_nodes
from shoal_host.plug_test.report import describe
from shoal_host.terminal.exits import Failure
from tests.support.fakes.cluster_views import cluster_view
from tests.support.fixtures.cli import run
from tests.support.simulation.sim_loop import SimLoop


class FakeBoards:
    """Three boards with one log. A board's URL is its name, and `copies` changes what it returns of the log."""

    def __init__(self, loop: SimLoop) -> None:
        self.loop, self.log, self.copies, self.said = loop, [], {}, []
        self.started_s = dict.fromkeys("abc", 0.0)
        self.ids = {}
        self.refusal = None

    def cut(self, at_s, for_s, names="abc", keep=None) -> None:
        def now() -> None:
            self.started_s |= dict.fromkeys(names, self.loop.time() + for_s)
            self.log = self.log[:keep]

        self.loop.call_later(at_s, now)

    def refuse(self, at_s, for_s, error) -> None:
        self.loop.call_later(at_s, setattr, self, "refusal", error)
        self.loop.call_later(at_s + for_s, setattr, self, "refusal", None)

    async def process(self, url):
        await asyncio.sleep(0.1)
        if self.loop.time() < self.started_s[url]:
            raise Unreachable("no response", url=url)
        return Process(self.ids.get(url, url), self.loop.time() - self.started_s[url])

    async def append(self, url, _stream, event_id, text):
        await self.process(url)
        self.log.append(Stored(len(self.log), len(self.log) + 1, event_id, "t", text))
        if self.refusal:
            raise self.refusal
        return self.log[-1]

    async def read(self, url, _stream, start):
        await self.process(url)
        events = [each for each in self.copies.get(url, list)(self.log) if each.version >= start]
        return Page(events[:20], events[19].version + 1 if events[20:] else None)

    def test(self):
        test = runner.PlugTest("lab-1", {name: name for name in "abc"}, self.loop.time, self.said.append)
        self.loop.run_until_complete(test.run(self, 10))
        return test.report()


@pytest.fixture
def boards():
    with closing(SimLoop(Random(0))) as loop:
        yield FakeBoards(loop)


def test_a_run_without_an_outage_proves_nothing(boards) -> None:
    report = boards.test()
    assert (report.verdict, report.outages, report.acknowledged) == ("unproven", [], len(boards.log))
    assert "proved nothing about power cuts" in " ".join(describe(report))


@pytest.mark.parametrize("for_s", [1, 100])
def test_an_outage_is_outlasted_and_is_no_latency(boards, for_s) -> None:
    boards.cut(2, for_s, "ab")
    boards.cut(2, for_s + 15, "c")
    report = boards.test()
    assert report.verdict == "survived"
    assert [each.duration_s for each in report.outages] == [pytest.approx(for_s + 1, abs=1)]
    assert report.latency_ms["worst"] < 200


def test_restarts_one_after_another_prove_nothing(boards) -> None:
    for number, name in enumerate("abc"):
        boards.cut(1 + 3 * number, 1, name)
    report = boards.test()
    assert (report.verdict, len(report.outages)) == ("unproven", 3)


@pytest.mark.parametrize(("error", "outages"), [(Timeout("slow sync"), 0), (Timeout("no cable", url="a"), 1)])
def test_failed_appends_without_a_restart_prove_nothing(boards, error, outages) -> None:
    boards.refuse(2, 6, error)
    report = boards.test()
    assert (report.verdict, len(report.outages)) == ("unproven", outages)
    assert (report.latency_ms["worst"] > 5000) == (not outages)


@pytest.mark.parametrize("at_s", [2, 10.4], ids=["while appending", "while comparing"])
@pytest.mark.parametrize("keep", [0, 5, -1])
def test_every_event_that_the_cards_forgot_is_counted(boards, at_s, keep) -> None:
    boards.cut(at_s, 3, keep=keep)
    report = boards.test()
    assert (report.verdict, report.lost) == ("lost", report.acknowledged - len(boards.log))


@pytest.mark.parametrize(
    "copy", [lambda log: log[:3] + log[4:], lambda log: [*log[:-1], replace(log[-1], data="other")]]
)
def test_a_loss_on_one_node_counts_although_another_is_away(boards, copy) -> None:
    boards.copies["b"] = copy
    boards.cut(2, 1000, "c")
    report = boards.test()
    assert (report.verdict, [each.lost for each in report.nodes]) == ("lost", [0, 1, 0])


@pytest.mark.parametrize(
    ("arrange", "reason"),
    [
        (lambda boards: boards.cut(2, 1000), "not over: no response"),
        (lambda boards: boards.cut(2, 1000, "c"), "c at c: not fully compared: no response"),
        (lambda boards: boards.refuse(2, 1000, DiskFull("full")), "not over: full"),
        (lambda boards: boards.copies.update(c=lambda log: log[:-1]), "behind"),
        (lambda boards: boards.copies.update(c=lambda _: []), "behind, with 0 of"),
        (lambda boards: boards.copies.update(c=lambda log: log[7:]), "removed 7 events"),
        (lambda boards: boards.ids.update(c="a"), "a now responds at this address"),
    ],
)
def test_an_incomplete_comparison_gives_no_verdict(boards, arrange, reason) -> None:
    arrange(boards)
    report = boards.test()
    assert (report.verdict, report.lost) == ("none", 0)
    assert reason in " ".join(describe(report))


@pytest.mark.parametrize("error", [Forbidden("read only"), Timeout("silent")])
def test_the_owner_is_not_sent_to_the_plugs_unless_appends_work(boards, error) -> None:
    boards.refusal = error
    with pytest.raises(type(error)):
        boards.test()
    assert boards.said == []


def test_a_long_run_appends_more_slowly(boards, monkeypatch) -> None:
    monkeypatch.setattr(runner, "MAX_EVENTS", 5)
    assert boards.test().acknowledged == 6


def response(url: str, name: str, cluster: str = "barn") -> NodeResponse:
    members = [{"id": "a", "role": "leader"}, {"id": "b", "role": "voter"}, {"id": "w", "role": "witness"}]
    return NodeResponse(url, cluster_view(node_id=name, cluster_id=cluster, members=members))


def test_every_member_that_stores_events_is_tested_once() -> None:
    responses = [response(str(number), name) for number, name in enumerate("waab")]
    assert choose_nodes(3, responses) == {"a": "1", "b": "3"}


@pytest.mark.parametrize(
    ("second", "code"),
    [(response("2", "b", "shed"), 2), (response("2", "x"), 2), (NodeResponse("2", error=Unreachable()), 5)],
)
@pytest.mark.parametrize("given", [1, 2])
def test_the_test_begins_only_on_one_whole_cluster(given, second, code) -> None:
    with pytest.raises(Failure) as raised:
        choose_nodes(given, [response("1", "a"), second])
    assert raised.value.exit_code == code


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--url none:// --yes --faults kill", "--faults cannot be used with --url"),
        ("--url none:// --yes --nodes 3", "--nodes cannot be used with --url"),
        ("--url none://", "pass --yes"),
        ("--yes --token secret", "--token needs --url"),
    ],
)
def test_wrong_usage_is_refused_before_any_request(arguments, message, monkeypatch) -> None:
    monkeypatch.setenv("SHOAL_URL", "none://")
    result = run("lab", *arguments.split())
    assert result.exit_code == 2
    assert message in result.stderr
