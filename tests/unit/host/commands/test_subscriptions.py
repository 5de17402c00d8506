"""`shoal subscribe` and `shoal subscription`, run against a store on disk: their effects and their output."""

from __future__ import annotations

import asyncio
import json
import shlex
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import shoal as package
from shoal.model.delivery import settlement
from shoal_host.arguments.options import Environment
from shoal_host.commands.consumers import subscribe as module
from shoal_host.group import main


class Shell:
    """Runs `shoal` commands on the store in one directory. Each command opens and closes the store."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def __call__(self, *arguments: str, stdin: str | None = None, code: int = 0) -> Result:
        environment = Environment(connect=lambda target: package.open("main", self.directory))
        result = CliRunner().invoke(main, arguments, obj=environment, input=stdin, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    def json(self, *arguments: str) -> Any:
        return json.loads(self(*arguments, "--json").stdout)

    def events(self, *arguments: str) -> list[Any]:
        return [json.loads(line) for line in self(*arguments, "--json").stdout.splitlines()]


@pytest.fixture
def shoal(tmp_path: Path) -> Shell:
    """Returns a shell whose store has positions 1 to 4 in stream `a`, and 5 and 6 in stream `b`.

    Positions 2, 4, 5 and 6 have the tag "odd". Positions 5 and 6 also have the tag "rare".
    """
    shell = Shell(tmp_path / "data")
    for number in range(4):
        shell("append", "a", "counted", f'{{"n": {number}}}', *(["--tag", "odd"] if number % 2 else []))
    for number in range(2):
        shell("append", "b", "rang", f'{{"n": {number}}}', "--tag", "odd", "--tag", "rare")
    return shell


def test_printed_events_are_acked_and_the_next_call_continues(shoal: Shell) -> None:
    lines = shoal("subscribe", "sub", "a", "--count", "3").stdout.splitlines()
    assert [line.split("  ")[1:] for line in lines] == [
        ["a@0", "counted", '{"n": 0}'],
        ["a@1", "counted", '{"n": 1}'],
        ["a@2", "counted", '{"n": 2}'],
    ]
    (event,) = shoal.events("subscribe", "sub", "--count", "1")
    assert (event["position"], event["attempt"], event["data"]) == (4, 1, {"n": 3})
    assert event["lease"]
    assert shoal.json("subscription", "show", "sub")["checkpoint"] == 6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selection", "positions"),
    [
        (["a"], [1, 2, 3, 4]),
        (["--all"], [1, 2, 3, 4, 5, 6]),
        (["--type", "rang"], [5, 6]),
        (["--pattern", "a*"], [1, 2, 3, 4]),
        (["--payload", '{"n": {"$gte": 1}}'], [2, 3, 4, 6]),
        (["--tag", "odd", "--tag", "rare"], [5, 6]),
        (["--tag", "odd", "--tag", "rare", "--any-tag"], [2, 4, 5, 6]),
    ],
)
def test_watching_shows_what_is_selected_and_settles_nothing(
    shoal: Shell, selection: list[str], positions: list[int]
) -> None:
    shoal("subscribe", "sub", *selection, "--count", "1")
    before = shoal.json("subscription", "show", "sub")
    watched = ("subscription", "watch", "sub")
    left = shoal.events(*watched, "--count", str(len(positions) - 1))
    assert [event["position"] for event in left] == positions[1:]
    again = shoal.events(*watched, "--from", "beginning", "--count", str(len(positions)))
    assert [event["position"] for event in again] == positions
    assert (
        shoal.events(*watched, "--after", str(positions[-2]), "--count", "1")[0]["position"] == positions[-1]
    )
    assert shoal.json("subscription", "show", "sub") == before
    (event,) = shoal.events("subscribe", "sub", "--count", "1")
    assert (event["position"], event["attempt"]) == (positions[1], 1)


@pytest.mark.slow
def test_subscribe_warns_that_it_settles_the_events_it_prints(shoal: Shell) -> None:
    assert "shoal subscription watch sub\n" in shoal("subscribe", "sub", "a", "--count", "1").stderr
    assert shoal("subscribe", "sub", "--count", "1", "--json").stderr == ""
    assert "sub" in shoal("subscription", "watch", "none", code=4).stderr


@pytest.mark.slow
def test_events_lost_to_a_broken_pipe_are_redelivered(shoal: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    shown: list[int] = []

    def show(event: Any, *, as_json: bool) -> None:
        if len(shown) == 2:
            raise BrokenPipeError
        shown.append(event.position)

    with monkeypatch.context() as patch:
        patch.setattr(module, "_show", show)
        patch.setattr("shoal_host.group.discard_stdout", lambda: None)
        shoal("subscribe", "sub", "a")
    assert [e["position"] for e in shoal.events("subscribe", "sub", "--count", "2")] == [3, 4]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selection", "positions", "kind"),
    [
        (["--all"], [1, 2, 3, 4, 5, 6], "all"),
        (["--type", "rang", "--type", "never"], [5, 6], "event_type"),
        (["--pattern", "a*"], [1, 2, 3, 4], "event_pattern"),
        (["--payload", '{"n": {"$gte": 1}}'], [2, 3, 4, 6], "event_payload"),
        (["--tag", "odd", "--tag", "rare"], [5, 6], "tags"),
        (["--tag", "odd", "--tag", "rare", "--any-tag"], [2, 4, 5, 6], "tags"),
        (["--tag", "odd"], [2, 4, 5, 6], "tags"),
    ],
)
def test_each_kind_of_selection(shoal: Shell, selection: list[str], positions: list[int], kind: str) -> None:
    events = shoal.events("subscribe", "sub", *selection, "--count", str(len(positions)))
    assert [event["position"] for event in events] == positions
    assert shoal.json("subscription", "show", "sub")["type"] == kind


@pytest.mark.slow
def test_a_subscription_for_any_of_several_tags_continues_without_any_tag(shoal: Shell) -> None:
    """An existing subscription that matches any of its tags can be resumed without passing --any-tag.

    This matters because an earlier release created such subscriptions by default.
    """
    tags = ["--tag", "odd", "--tag", "rare"]
    shoal("subscribe", "old", *tags, "--any-tag", "--count", "1")
    again = shoal("subscribe", "old", *tags, "--count", "1")
    assert "a@3" in again.stdout
    assert "any of these tags" in again.stderr
    assert "with --any-tag one is enough" in shoal("subscribe", "new", *tags, "--count", "1").stderr
    assert "any-tag" not in shoal("subscribe", "new", *tags, "--count", "1").stderr


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("start", "position"),
    [
        (["--from", "beginning"], 1),
        (["--after", "2"], 3),
        (["--after", "0"], 1),
        (["--from", "2"], 3),  # older syntax for --after 2
    ],
)
def test_where_a_subscription_begins(shoal: Shell, start: list[str], position: int) -> None:
    (event,) = shoal.events("subscribe", "sub", "--all", *start, "--count", "1")
    assert event["position"] == position


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["new"], "no subscription 'new' yet: select its events with"),
        (["new", "a", "--all"], "selects by one kind"),
        (["new", "a", "--any-tag"], "name the tags"),
        (["new", "a", "--from", "end", "--after", "1"], "--from or --after, not both"),
        (["new", "a", "--from", "then"], "not beginning, end or a position"),
        (["new", "--payload", "{"], "--payload is"),
        (["new", "--payload", '{"n": {"$near": 1}}'], "$near"),
        (["new", "a", "--strategy", "random"], "strategy"),
    ],
)
def test_bad_usage_creates_nothing_and_explains_the_correction(
    shoal: Shell, arguments: list[str], message: str
) -> None:
    assert message in shoal("subscribe", *arguments, code=2).stderr
    assert shoal.json("subscription", "list") == {"subscriptions": []}


@pytest.mark.slow
def test_a_selection_keeps_the_digits_of_its_numbers(shoal: Shell) -> None:
    selector = '{"n":{"$gte":0.1234567890123456789}}'
    shoal("subscribe", "sub", "--payload", selector, "--count", "1")
    assert f'"selector":{selector}' in shoal("subscription", "show", "sub", "--json").stdout
    assert f"event_payload\t{selector}\t" in shoal("subscription", "list").stdout


@pytest.mark.slow
def test_options_are_those_of_the_subscription_and_another_definition_is_a_conflict(shoal: Shell) -> None:
    options = ["--after", "2", "--ordered", "--strategy", "by_stream", "--max-in-flight", "7"]
    shoal("subscribe", "sub", "a", *options, "--ack-timeout-ms", "900", "--max-retries", "1", "--count", "1")
    found = shoal.json("subscription", "show", "sub")
    assert (found["start_from"], found["ordered"], found["strategy"]) == (2, True, "by_stream")
    assert (found["max_in_flight"], found["ack_timeout_ms"], found["max_retries"]) == (7, 900, 1)
    assert "a different selector" in shoal("subscribe", "sub", "b", code=3).stderr


@pytest.mark.slow
@pytest.mark.parametrize(("option", "before"), [("--type", "rang"), ("--pattern", "*"), ("--tag", "odd")])
def test_the_command_in_the_refusal_of_another_selector_changes_it(
    shoal: Shell, option: str, before: str
) -> None:
    shoal("subscribe", "my sub", option, before, "--count", "1")
    checkpoint = shoal.json("subscription", "show", "my sub")["checkpoint"]
    refusal = shoal("subscribe", "my sub", option, "it's new", code=3).stderr
    changed = shoal(*shlex.split(refusal.split("`shoal ")[1].split("`")[0])).stdout
    assert changed.endswith(f"applies to the events after position {checkpoint}\n")
    assert "it's new" in shoal.json("subscription", "show", "my sub")["selector"]


@pytest.mark.slow
def test_a_selector_without_quotes_is_a_text(shoal: Shell) -> None:
    shoal("subscribe", "sub", "a", "--count", "1")
    for name in ("order-1", "7", "true"):
        assert shoal.json("subscription", "set", "sub", f"selector={name}")["selector"] == name


def test_unset_and_replace_give_options_the_values_of_a_new_subscription(shoal: Shell) -> None:
    shoal("subscribe", "sub", "a", "--count", "1")
    change = partial(shoal.json, "subscription", "set", "sub")
    new = change("pool_size=1")
    own = ("max_retries=2", "retention_hold_max_ms=1000", "stall_after_ms=600000", "ordered=false")
    changed = change(*own)
    assert change("--unset", "retention_hold_max_ms") == changed | {"retention_hold_max_ms": None}
    assert shoal("subscription", "set", "sub", "--unset", "stall_after_ms").stdout == (
        "sub: max_retries is 2, ordered is false, stall_after_ms is 300000\n"
    )
    change(*own)
    assert change("pool_size=3", "--replace") == new | {"pool_size": 3}
    queue = {"strategy": "round_robin", "ordered": False, "max_retries": 10}
    assert change("strategy=round_robin", "--replace") == new | queue
    assert change("--replace") == new


def test_subscriptions_are_listed_changed_reset_and_deleted(shoal: Shell) -> None:
    shoal("subscribe", "alarms", "--type", "rang", "--count", "1")
    assert shoal("subscription", "list").stdout.splitlines() == [
        "name\ttype\tselector\tcheckpoint\tlag\tparked",
        "alarms\tevent_type\trang\t5\t1\t0",
    ]
    shown = shoal("subscription", "show", "alarms").stdout
    assert "lag\t1\n" in shown
    assert "max_retries\t2147483647\n" in shown
    text = shoal(
        "subscription", "set", "alarms", "max_retries=2", "backoff_ms=[1, 2]", "strategy=by_stream"
    ).stdout
    assert text == "alarms: max_retries is 2, backoff_ms is [1,2], strategy is by_stream\n"
    assert shoal.json("subscription", "set", "alarms", "ordered=true")["ordered"] is True
    assert (
        shoal("subscription", "reset", "alarms", "beginning").stdout
        == "alarms continues after position 0; to undo that, reset it to 5\n"
    )
    assert (
        shoal("subscription", "delete", "alarms").stdout
        == "deleted the subscription alarms, which had processed all events up to position 0\n"
    )
    for call in (["show"], ["delete"], ["parked"], ["failing"], ["replay"], ["skip"]):
        assert "alarms" in shoal("subscription", *call, "alarms", code=4).stderr
    assert "OPTION=VALUE" in shoal("subscription", "set", "alarms", "ordered", code=2).stderr


@pytest.mark.slow
def test_streams_whose_names_differ_by_a_line_break_are_distinguishable(shoal: Shell) -> None:
    for name, stream_id in (("one", "x y"), ("two", "x\ny")):
        shoal("append", stream_id, "t", "1")
        shoal("subscribe", name, stream_id, "--count", "1")
    assert [line.split("\t")[2] for line in shoal("subscription", "list").stdout.splitlines()[1:]] == [
        "x y",
        "x\\ny",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["max_retires=3"], "max_retries"),
        (["ordered"], "OPTION=VALUE"),
        (["name=other"], "one of the options"),
        (["self=1"], "one of the options"),
        (["ordered=true", "ordered=false"], "twice"),
        (["ordered=true", "max_retries=many"], "max_retries"),
        (["max_retries="], "max_retries"),
        (["--unset", "selector"], "--unset takes one of ack_timeout_ms"),
        (["pool_size=2", "--unset", "pool_size"], "both given and unset"),
        ([], "--unset OPTION"),
    ],
)
def test_an_invalid_setting_is_a_usage_error_and_changes_nothing(
    shoal: Shell, settings: list[str], message: str
) -> None:
    shoal("subscribe", "alarms", "--all", "--count", "1")
    before = shoal.json("subscription", "show", "alarms")
    assert message in shoal("subscription", "set", "alarms", *settings, code=2).stderr
    assert shoal.json("subscription", "show", "alarms") | {"stats": 0} == before | {"stats": 0}


async def _park(directory: Path) -> None:
    async with package.open("main", directory) as store:
        await store.subscriptions.create("stream", "b", "sub", ordered=False)
        for event in await store.subscriptions.pull("sub"):
            await store.subscriptions.nack("sub", [event.lease], "park", reason="too\nloud")


@pytest.mark.slow
def test_parked_events_are_listed_and_replayed(tmp_path: Path) -> None:
    shell = Shell(tmp_path)
    shell("append", "b", "rang", "1")
    shell("append", "b", "rang", "2")
    asyncio.run(_park(tmp_path))
    lines = shell("subscription", "parked", "sub").stdout.splitlines()
    assert lines[0] == "position\ttime\tevent\tattempts\treason\tdata"
    assert [line.split("\t")[2:] for line in lines[1:]] == [
        ["b@0", "1", "too\\nloud", "1"],
        ["b@1", "1", "too\\nloud", "2"],
    ]
    assert shell("subscription", "parked", "sub", "--count", "1").stderr == "there are more: --after 1\n"
    assert (
        shell("subscription", "parked", "sub", "--count", "1", "--json").stderr
        == "there are more: --after 1\n"
    )
    assert shell("subscription", "parked", "sub").stderr == ""
    assert shell("subscription", "list").stdout.splitlines()[1].endswith("\t2\t0\t2")
    assert shell.json("subscription", "list")["subscriptions"][0]["stats"]["parked"] == 2
    page = shell.json("subscription", "parked", "sub", "--count", "1")
    assert (page["events"][0]["reason"], page["next"]) == ("too\nloud", 1)
    replayed = shell("subscription", "replay", "sub", "--count", "1")
    assert replayed.stdout == "1 parked event of sub is delivered again\n"
    assert "b@0" not in shell("subscription", "parked", "sub").stdout
    (event,) = shell.events("subscribe", "sub", "--count", "1")
    assert (event["version"], event["attempt"]) == (0, 2)
    assert shell.json("subscription", "replay", "sub", "--position", "1") == {"replayed": 0}
    assert shell.json("subscription", "skip", "sub", "--position", "1") == {"skipped": 0}
    assert shell("subscription", "skip", "sub").stdout == "skipped 1 event of sub\n"


def test_a_selector_is_refused_if_it_matches_nothing_or_skips_events_without_force(shoal: Shell) -> None:
    shoal("append", "b", "counted", "{}")
    shoal("append", "a*", "counted", "{}")
    assert "--pattern" in shoal("subscribe", "sub", "b*", "--count", "1", code=2).stderr
    shoal("subscribe", "sub", "a*", "--count", "1")
    assert "--all" in shoal("subscription", "set", "sub", "selector=$all", code=2).stderr
    assert "--force" in shoal("subscription", "set", "sub", "selector=b", code=2).stderr
    assert shoal.json("subscription", "set", "sub", "selector=b", "--force")["selector"] == "b"


def test_a_reset_behind_removed_events_warns_on_stderr(shoal: Shell) -> None:
    shoal("subscribe", "sub", "a", "--count", "1")
    shoal("scavenge", "a", "--before-version", "2", "--no-snapshot", "--yes")
    assert shoal("subscription", "reset", "sub", "beginning").stderr.startswith("warning: subscription 'sub'")


async def _hold_up(directory: Path) -> None:
    async with package.open("main", directory) as store:
        for stream_id, events in (("a", 9), ("b", 1), ("c", 9)):
            await store.streams.append(stream_id, package.ANY_VERSION, [package.NewEvent("e", {})] * events)
        await store.subscriptions.create("all", None, "sub", max_in_flight=1, backoff_ms=[0, 3_600_000])
        while batch := await store.subscriptions.pull("sub"):
            if batch[0].stream_id == "c":
                await store.subscriptions.ack_leases("sub", [batch[0].lease])
            else:
                await store.subscriptions.nack("sub", [batch[0].lease], reason="too\nloud")


@pytest.mark.slow
def test_failing_events_are_listed_and_a_reset_past_them_can_be_undone(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(settlement, "SETTLED_AHEAD", 2)
    shell = Shell(tmp_path)
    asyncio.run(_hold_up(tmp_path))
    assert shell("subscription", "failing", "sub").stdout.splitlines() == [
        "position\tevent\tattempts\tlast error",
        "1\ta@0\t2\ttoo\\nloud",
        "10\tb@0\t2\ttoo\\nloud",
    ]
    assert shell("subscription", "failing", "sub", "--count", "1").stderr == "there are more: --after 1\n"
    assert shell.json("subscription", "failing", "sub", "--after", "1") == {
        "events": [{"position": 10, "stream_id": "b", "version": 0, "attempts": 2, "reason": "too\nloud"}],
        "next": None,
    }
    assert shell.json("subscription", "show", "sub")["checkpoint"] > 10
    former = shell.json("subscription", "reset", "sub", "end")["former_checkpoint"]
    assert shell.json("subscription", "show", "sub")["stats"]["lag"] == 0
    shell("subscription", "reset", "sub", str(former))
    assert [each["position"] for each in shell.events("subscribe", "sub", "--count", "10")] == [*range(1, 11)]
