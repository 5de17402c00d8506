"""`shoal subscribe` with a scripted consumer: when it acknowledges events, and how it handles late acks."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from typing import Any

import pytest

from shoal.errors import LeaseExpired, NoLeader, NotFound, ShoalError, Unreachable
from shoal.types import Delivered, Strategy, Subscription, SubscriptionOptions, SubscriptionStats
from shoal_host.arguments.options import Target
from tests.support.fakes.scripted_consumer import ScriptedSubscriptions, batch
from tests.support.fixtures.cli import Recorder, run

DEFAULT_TARGET = Target((), None, "main")
"""Connection settings with the default `on_tail` callback, which does nothing."""


class Scripted(Recorder):
    """A fake store whose subscription delivers events 1, 2, 3, ...

    `results` lists the outcomes of successive acks and flushes: an error to raise, or None for success.
    """

    def __init__(self, results: Sequence[ShoalError | None], *, found: ShoalError | None = None) -> None:
        super().__init__()
        self.subscriptions = self
        self.acked: list[tuple[int, str]] = []
        self._results = list(results)
        self._get_error = found
        self._next = 0
        self.strategy: Strategy = "single"
        self.others: list[str] = []

    async def get(self, name: str) -> Subscription:
        if self._get_error is not None:
            raise self._get_error
        options = SubscriptionOptions(strategy=self.strategy)
        return Subscription(name, "all", None, "beginning", options, 0, 0)

    async def stats(self, name: str) -> SubscriptionStats:
        return SubscriptionStats(name, 0, 9, 9, 0, 0, 0, 0, 0, self.others, None)

    def subscribe(self, *_definition: Any, **_options: Any) -> Any:
        return self

    def __aiter__(self) -> Scripted:
        return self

    async def __anext__(self) -> Delivered:
        self._next += 1
        return Delivered("s", self._next, self._next, "e", "t", 0, b"1", lease="L")

    async def ack(self, event: Delivered) -> None:
        printed = sys.stdout.buffer.getvalue().decode()  # type: ignore[attr-defined]
        self.acked.append((event.position, printed.splitlines()[-1]))
        self._raise_next_error()

    async def flush(self) -> None:
        self._raise_next_error()

    def _raise_next_error(self) -> None:
        error = self._results.pop(0)
        if error is not None:
            raise error


def test_an_event_is_acked_once_it_is_written_and_flushed() -> None:
    store = Scripted([None, None, None])
    run("subscribe", "sub", "--count", "2", store=store)
    assert [(position, f"s@{position}" in line) for position, line in store.acked] == [(1, True), (2, True)]


@pytest.mark.parametrize(("options", "reported"), [((), 2), (("--json",), 0)])
def test_late_acks_are_reported_and_the_command_continues(options: tuple[str, ...], reported: int) -> None:
    late = LeaseExpired("2 acked events were not leased any more, and come again")
    store = Scripted([late, None, late])
    result = run("subscribe", "sub", "--count", "2", *options, store=store)
    assert (result.exit_code, len(result.stdout.splitlines())) == (0, 2)
    assert [line for line in result.stderr.splitlines() if "acknowledged;" not in line] == [
        f"shoal: {late.detail}"
    ] * reported


@pytest.mark.parametrize(("options", "reported"), [((), True), (("--json",), False)])
def test_a_lease_that_was_lost_early_is_reported_except_with_json(options, reported) -> None:
    store = Scripted([])
    store.subscribe = ScriptedSubscriptions(batch(1, 2)).subscribe
    store.subscribe.__self__.ack_responses = [LeaseExpired(leases=["l1"])]
    result = run("subscribe", "sub", "--count", "2", *options, store=store)
    assert (result.exit_code, "shoal: subscription 'sub': the lease on s@1" in result.stderr) == (0, reported)


def test_the_command_starts_although_there_is_no_leader() -> None:
    store = Scripted([None, None], found=NoLeader())
    assert run("subscribe", "sub", "--all", "--count", "1", store=store).exit_code == 0


def test_the_command_waits_for_a_leader_to_look_up_the_selector(monkeypatch) -> None:
    monkeypatch.setattr("shoal_host.commands.consumers.subscribe._LEADER_POLL_S", 0)
    store, errors = Scripted([None, None]), [NoLeader("an election")] * 2
    get = store.get

    async def get_later(name):
        if errors:
            raise errors.pop()
        return await get(name)

    store.get = get_later
    result = run("subscribe", "sub", "--count", "1", store=store)
    assert (result.exit_code, result.stderr.count("an election")) == (0, 1)


def test_any_other_ack_error_ends_the_command() -> None:
    result = run("subscribe", "sub", store=Scripted([Unreachable("no board answered")]))
    assert (result.exit_code, "no board answered" in result.stderr) == (5, True)


def test_a_missing_store_is_not_taken_for_a_missing_subscription() -> None:
    result = run("subscribe", "sub", store=Scripted([], found=NotFound("there is no store 'x'", store="x")))
    assert (result.exit_code, "no store" in result.stderr) == (4, True)


@pytest.mark.parametrize(("options", "reported"), [((), True), (("--json",), False)])
def test_a_lost_connection_is_reported_except_with_json(options: tuple[str, ...], reported: bool) -> None:
    store = Scripted([None] * 2)
    run("subscribe", "sub", "--count", "1", *options, store=store)
    (target,) = store.targets
    assert (target.on_tail is not DEFAULT_TARGET.on_tail) is reported


@pytest.mark.parametrize(
    ("others", "strategy", "options", "reported"),
    [
        (
            ["fir\x1bst", "second"],
            "single",
            (),
            ["shoal: the consumer fir\\x1bst is using sub; events are delivered here once it disconnects"],
        ),
        ([], "single", (), []),
        (["first"], "round_robin", (), []),
        (["first"], "single", ("--json",), []),
        (["first"], "single", ("--consumer", "first"), []),
    ],
)
def test_a_standby_consumer_reports_why_it_receives_nothing(
    others: list[str], strategy: Strategy, options: tuple[str, ...], reported: list[str]
) -> None:
    store = Scripted([None] * 2)
    store.others, store.strategy = others, strategy
    result = run("subscribe", "sub", "--count", "1", *options, store=store)
    lines = [line for line in result.stderr.splitlines() if "acknowledged;" not in line]
    assert (result.exit_code, lines) == (0, reported)


@pytest.mark.slow
def test_the_warning_of_the_library_is_not_printed_as_well() -> None:
    script = (
        "import logging, shoal_host.commands.consumers.subscribe\n"
        "logging.getLogger('shoal.client.subscriptions').warning('it gets nothing')"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True, timeout=60)
    assert done.stderr == b""
