"""`shoal retention` and `shoal scavenge` warn and ask before they remove more than was probably meant."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import AsyncMock

import pytest
from click import testing

from shoal import ANY_VERSION, NewEvent
from shoal.types import RetentionPlan
from tests.support.fixtures.cli import Shell


@pytest.fixture
def shoal() -> Shell:
    shell = Shell()
    shell("retention", "set", "meter", "--max-count", "1000000")
    return shell


@pytest.fixture
def _terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(testing._NamedTextIOWrapper, "isatty", lambda _: True)


def names(shoal: Shell) -> list[str]:
    return [each["name"] for each in shoal.json("retention", "list")["policies"]]


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        (("*", "--max-count", "10", "--force"), "overrules 'meter' (1,000,000 events)"),
        (("log", "--max-age", "6m"), "6 minutes, not months. For months, write 180d"),
    ],
)
@pytest.mark.usefixtures("_terminal")
def test_on_a_terminal_nothing_is_set_before_the_user_agrees(shoal: Shell, words, warning) -> None:
    assert warning in shoal("retention", "set", *words, stdin="n\n", code=1).stderr
    assert names(shoal) == ["meter"]
    shoal("retention", "set", *words, stdin="y\n")
    assert words[0] in names(shoal)
    assert "[y/N]" not in shoal("retention", "set", *words, "--yes").output


def test_without_a_terminal_an_age_that_may_mean_months_needs_yes_once(shoal: Shell) -> None:
    words = ("retention", "set", "log", "--max-age", "6m")
    assert "not months" in str(json.loads(shoal(*words, "--json", code=1).stderr))
    assert names(shoal) == ["meter"]
    assert "not months" in shoal(*words, "--yes").stderr
    shoal(*words)


def test_overruling_a_narrower_policy_needs_force_and_another_overlap_only_warns(shoal: Shell) -> None:
    assert "--force" in shoal("retention", "set", "m*", "--max-count", "10", "--yes", code=2).stderr
    assert names(shoal) == ["meter"]
    assert "overrules 'meter'" in shoal("retention", "set", "m*", "--max-count", "10", "--force").stderr
    shoal("retention", "set", "m*", "--roll-up", "1h")
    assert "warning: this policy overrules 'm*'" in shoal("retention", "set", "*s", "--max-count", "5").stderr


@pytest.mark.usefixtures("_terminal")
def test_a_refusal_comes_before_the_question(shoal: Shell) -> None:
    assert "[y/N]" not in shoal("retention", "set", "m*", "--max-count", "10", stdin="y\n", code=2).output


def test_the_list_marks_a_built_in_policy_until_it_is_set(shoal: Shell) -> None:
    asyncio.run(shoal.store.retention.provide("mqtt/*", 1_000_000, create=True))
    assert "mqtt/* (built in)\t" in shoal("retention", "list").stdout
    assert [each.get("built_in") for each in shoal.json("retention", "list")["policies"]] == [None, True]
    said = shoal("retention", "set", "mqtt/*", "--max-age", "10y").stdout
    assert "roll-ups of 1 hour)" in said
    assert "built in" not in shoal("retention", "list").output


@pytest.mark.usefixtures("_terminal")
def test_an_overruled_or_replacing_policy_is_reported_without_a_prompt(shoal: Shell) -> None:
    assert "overruled by 'meter'" in shoal("retention", "set", "m*", "--max-count", "2000000").stderr
    assert (
        "replaces 'meter' (1,000,000 events)"
        in shoal("retention", "set", "meter", "--max-count", "2000000").stderr
    )


def test_the_list_shows_which_policies_are_overruled_or_waiting_for_the_clock(shoal: Shell) -> None:
    shoal.clock.set_wall(shoal.clock.wall().epoch_us + 3_600_000_000)
    shoal("retention", "set", "*", "--max-age", "12h", "--force")
    listed = shoal("retention", "list")
    assert "12 hours" in listed.stdout
    assert "'*' overrules 'meter'" in listed.stderr
    assert "synchronised for 24 hours" in listed.stderr


def test_scavenge_warns_of_minutes_and_names_the_event_that_ends_it(shoal: Shell) -> None:
    for year in (2001, 2020, 2002, 2003):
        shoal("append", "s", "e", "1", "--occurred-at", f"{year}-01-01T00:00:00Z")
    assert "not months" in shoal("scavenge", "s", "--before", "6M", "--no-snapshot", "--dry-run").stderr
    done = shoal("scavenge", "s", "--before", "2010-01-01", "--no-snapshot", "--yes")
    assert "after version 1, which is dated 2020-01-01" in done.stderr


def fill(shoal: Shell, count: int) -> None:
    shoal("append", "attic", "t", "-", stdin="{}\n" * count)


@pytest.mark.usefixtures("_terminal")
@pytest.mark.parametrize("limit", [("--max-count", "1"), ("--max-bytes", "1"), ("--max-age", "1h")])
def test_a_policy_that_would_remove_events_shows_the_amount_and_asks(limit) -> None:
    shoal = Shell()
    fill(shoal, 2_000)
    shoal.clock.set_wall(shoal.clock.wall().epoch_us + 86_400_000_000)
    said = shoal("retention", "set", "a*", *limit, stdin="n\n", code=1).stderr
    assert "This removes 1,999 events of 1 streams" in said
    assert ("once the clock is trusted" in said) == ("--max-age" in limit)
    assert names(shoal) == []
    shoal("retention", "set", "a*", *limit, stdin="y\n")
    assert names(shoal) == ["a*"]


@pytest.mark.usefixtures("_terminal")
def test_a_policy_that_removes_nothing_or_is_in_force_asks_nothing() -> None:
    shoal = Shell()
    assert shoal("retention", "set", "a*", "--max-count", "10").stderr == ""
    fill(shoal, 20)
    assert shoal("retention", "set", "a*", "--max-count", "10").stderr == ""


def test_a_script_sets_a_policy_that_removes_events() -> None:
    shoal = Shell()
    fill(shoal, 20)
    assert shoal("retention", "set", "a*", "--max-count", "1").stdout.startswith("removes 19 events")


@pytest.mark.usefixtures("_terminal")
def test_a_preview_that_has_not_reached_all_streams_is_no_proof(shoal: Shell) -> None:
    plan = RetentionPlan(
        "a", "a", None, 1, None, streams=0, events=0, bytes=0, age_counts=True, at_least=True
    )
    shoal.store.retention.preview = AsyncMock(return_value=plan)
    assert "at least" in shoal("retention", "set", "a", "--max-count", "1", stdin="n\n", code=1).stderr


@pytest.mark.usefixtures("_terminal")
def test_an_empty_preview_ends_a_scavenge(shoal: Shell) -> None:
    fill(shoal, 5)
    streams = shoal.store.streams

    async def while_events_arrive(*arguments, scavenge=streams.scavenge, **options):
        done = await scavenge(*arguments, **options)
        await streams.append("attic", ANY_VERSION, [NewEvent("t", {})] * 5)
        return done

    streams.scavenge = while_events_arrive
    done = shoal.json("scavenge", "attic", "--keep-versions", "5", "--no-snapshot")
    assert (done["events"], done["dry_run"]) == (0, False)
    assert len(shoal.json("read", "attic")["events"]) == 10


@pytest.mark.usefixtures("_terminal")
@pytest.mark.parametrize(
    "words", [("reset", "mails", "beginning"), ("reset", "mails", "1"), ("delete", "mails")]
)
def test_a_subscription_asks_nothing_but_says_what_it_has_lost(shoal: Shell, words) -> None:
    fill(shoal, 5)

    async def consume() -> None:
        subscriptions = shoal.store.subscriptions
        await subscriptions.create("stream", "attic", "mails", ordered=False)
        first, second, third = (each.lease for each in await subscriptions.pull("mails", 3))
        await subscriptions.nack("mails", [second], "park")
        await subscriptions.ack_leases("mails", [first, third])

    asyncio.run(consume())
    done = shoal("subscription", *words)
    assert done.stdout.endswith(" 1\n"), "the position must be before the parked event"


def log_lines(shoal: Shell, count: int) -> None:
    shoal("append", "log", "line", "-", stdin="{}\n" * count)


def test_too_few_events_do_not_go_now_and_the_list_says_so(shoal: Shell) -> None:
    log_lines(shoal, 102)
    said = shoal("retention", "set", "log", "--max-count", "100").stdout
    assert said.splitlines() == [
        "removes 0 events of 0 streams now (0 B)",
        "2 more events are beyond a limit, and go later",
        "The policy is 'log' (100 events)",
    ]
    assert "'log' stay because too few are beyond the limit" in shoal("retention", "list").stderr


@pytest.mark.usefixtures("_terminal")
def test_held_events_count_in_the_question_but_do_not_go_now(shoal: Shell) -> None:
    log_lines(shoal, 20)
    shoal("subscribe", "worker", "log", "--count", "3")
    said = shoal("retention", "set", "log", "--max-count", "5", stdin="y\n").output
    assert "This removes 15 events of 1 streams in all" in said
    assert "3 of them now" in said
    assert "removes 3 events of 1 streams now" in said


def test_the_list_names_a_snapshot_that_holds_back_a_count(shoal: Shell) -> None:
    log_lines(shoal, 5)
    shoal("snapshot", "save", "log")
    log_lines(shoal, 20)
    assert "removes 5 events" in shoal("retention", "set", "log", "--max-count", "2").stdout
    assert "its latest snapshot does not cover them" in shoal("retention", "list").stderr


@pytest.mark.parametrize(("limit", "is_named"), [("100", True), ("1M", False)])
def test_the_list_names_a_last_event_that_is_beyond_the_limit(
    shoal: Shell, limit: str, *, is_named: bool
) -> None:
    shoal("append", "log", "line", f'"{"x" * 200}"')
    shoal("retention", "set", "log", "--max-bytes", limit)
    assert ("never removes the last event" in shoal("retention", "list").stderr) == is_named
