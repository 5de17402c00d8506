"""Tests the effects and the output of the commands that use a store. They run against an in-memory store."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from shoal.store.streams.streams import LocalStreams
from tests.support.fixtures.cli import Shell


@pytest.fixture
def shoal() -> Shell:
    """A shell whose store has five events in the stream `count-1` and two in `count-2`."""
    shell = Shell()
    lines = "".join(f'{{"n": {n}, "total": {{"$sum": 1}}}}\n' for n in range(5))
    shell("append", "count-1", "counted", "-", "--tag", "odd", stdin=lines)
    shell("append", "count-2", "started", '"by hand"', "--tag", "odd", "--tag", "rare")
    shell("append", "count-2", "counted", "[7]")
    return shell


def test_read_shows_a_line_per_event(shoal: Shell) -> None:
    lines = shoal("read", "count-2").stdout.splitlines()
    assert [line.split("  ")[1:] for line in lines] == [
        ["count-2@0", "started", '"by hand"'],
        ["count-2@1", "counted", "[7]"],
    ]


def test_read_as_json_is_one_document_with_the_fields_of_the_http_api(shoal: Shell) -> None:
    page = shoal.json("read", "count-1", "--from", "1", "--count", "2")
    assert (page["stream_id"], page["version"], page["next"]) == ("count-1", 4, 3)
    assert [event["data"]["n"] for event in page["events"]] == [1, 2]
    first = page["events"][0]
    assert set(first) == {
        *("stream_id", "version", "position", "event_id", "event_type", "data", "metadata", "tags"),
        *("epoch_us", "timestamp", "clock_time", "data_content_type", "metadata_content_type"),
    }
    assert (first["version"], first["position"], first["tags"]) == (1, 2, ["odd"])


def test_time_options_accept_plain_dates_and_times(shoal: Shell) -> None:
    """The events are dated 2024 and 2025, which is in the past for the store's clock (2027)."""
    for year in (2024, 2025):
        option = ("--occurred-at", f"{year}-05-01 12:00")
        shoal("append", "log", "noted", f'{{"total": {{"$sum": {year}}}}}', *option)

    def found(*arguments: str) -> list[int]:
        return [event["data"]["total"]["$sum"] for event in shoal.json(*arguments)["events"]]

    assert found("read", "log", "--since", "2025-05-01") == [2025]
    assert found("read", "log", "--until", "2025-05-01", "--backward") == [2025, 2024]
    assert found("read", "log", "--since", "2025-05-01 12:00:01") == []
    assert found("query", "--type", "noted", "--since", "2024-01-01", "--until", "2024-12-31") == [2024]
    assert (
        json.loads(shoal("tail", "log", "--since", "2025-01-01", "--count", "1", "--json").stdout)["version"]
        == 1
    )
    assert shoal.json("aggregate", "log", "--until", "2024-12-31") == {"version": 0, "state": {"total": 2024}}
    shoal("aggregate", "log", "--until", "2023-12-31", code=4)
    shoal("aggregate", "log", "--until", "2024-12-31", "--at", "1", code=2)
    shoal("append", "log", "noted", "-", "--occurred-at", "2h", stdin="1", code=2)
    assert "write yesterday" in shoal("read", "log", "--since", "tomorow", code=2).stderr


def test_read_backward_begins_at_the_head(shoal: Shell) -> None:
    page = shoal.json("read", "count-1", "--backward", "--count", "2")
    assert [event["version"] for event in page["events"]] == [4, 3]


@pytest.mark.parametrize("consistency", ["local", "leader", "linearizable"])
def test_read_uses_the_requested_consistency(
    shoal: Shell, monkeypatch: pytest.MonkeyPatch, consistency: str
) -> None:
    asked = []
    read_page = LocalStreams.read_page

    async def noted(self: Any, *arguments: Any, **options: Any) -> Any:
        asked.append(options["consistency"])
        return await read_page(self, *arguments, **options)

    monkeypatch.setattr(LocalStreams, "read_page", noted)
    monkeypatch.setattr("shoal_host.commands.start.read.PAGE", 2)
    assert len(shoal.json("read", "count-1", "--consistency", consistency)["events"]) == 5
    assert asked == [consistency] * 3
    assert "Invalid value" in shoal("read", "count-1", "--consistency", "strong", code=2).stderr


def test_read_continues_across_pages(shoal: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal_host.commands.start.read.PAGE", 2)
    monkeypatch.setattr("shoal_host.commands.events.query.PAGE", 2)
    assert [event["version"] for event in shoal.json("read", "count-1")["events"]] == [0, 1, 2, 3, 4]
    assert [event["position"] for event in shoal.json("query")["events"]] == [1, 2, 3, 4, 5, 6, 7]
    assert [event["position"] for event in shoal.json("query", "--backward")["events"]] == [
        7,
        6,
        5,
        4,
        3,
        2,
        1,
    ]
    assert [event["position"] for event in shoal.json("query", "--count", "3")["events"]] == [1, 2, 3]


def test_read_of_a_missing_stream_ends_with_4(shoal: Shell) -> None:
    assert "`shoal streams` lists" in shoal("read", "nobody", code=4).stderr


@pytest.mark.parametrize(
    ("options", "positions"),
    [
        ((), [1, 2, 3, 4, 5, 6, 7]),
        (("--type", "started"), [6]),
        (("--tag", "odd", "--tag", "rare"), [6]),
        (("--tag", "odd", "--tag", "rare", "--any-tag"), [1, 2, 3, 4, 5, 6]),
        (("--pattern", "*-2", "--after", "6"), [7]),
        (("--type", "counted", "--backward", "--count", "2"), [7, 5]),
        (("--query", '{"items": [{"tags": ["rare"]}, {"types": ["counted"]}]}', "--after", "4"), [5, 6, 7]),
    ],
)
def test_query_selects(shoal: Shell, options: tuple[str, ...], positions: list[int]) -> None:
    page = shoal.json("query", *options)
    assert [event["position"] for event in page["events"]] == positions
    assert page["head"] == 7


def test_streams_are_listed_with_versions(shoal: Shell) -> None:
    assert shoal("streams").stdout.splitlines() == ["stream\tversion", "count-1\t4", "count-2\t1"]
    assert shoal.json("streams", "--pattern", "*2") == {
        "streams": [{"stream_id": "count-2", "version": 1}],
        "next": None,
    }
    assert shoal.json("streams", "--count", "1")["next"] == "count-1"


def test_tail_begins_with_the_last_events_and_continues(shoal: Shell) -> None:
    result = shoal("tail", "--last", "3", "--count", "3", "--json")
    assert [json.loads(line)["position"] for line in result.stdout.splitlines()] == [5, 6, 7]
    result = shoal("tail", "count-1", "--last", "2", "--count", "2", "--json")
    assert [json.loads(line)["version"] for line in result.stdout.splitlines()] == [3, 4]
    result = shoal("tail", "--after", "2", "--type", "counted", "--count", "4", "--json")
    assert [json.loads(line)["position"] for line in result.stdout.splitlines()] == [3, 4, 5, 7]


def test_aggregate_folds(shoal: Shell) -> None:
    assert shoal.json("aggregate", "count-1") == {"version": 4, "state": {"n": 4, "total": 5}}
    assert shoal.json("aggregate", "count-1", "--at", "1")["state"] == {"n": 1, "total": 2}
    assert shoal.json("aggregate", "count-1", "--tagged")["state"]["total"] == {"$sum": 5}
    assert shoal("aggregate", "count-1").stdout.splitlines() == ["field\tvalue", "n\t4", "total\t5"]


def test_an_event_keeps_all_digits_of_its_numbers(shoal: Shell) -> None:
    written = '{"n": 0.1234567890123456789, "m": 1e2}'
    shoal("append", "digits", "t", written, "--metadata", written)
    for command in (("read", "digits"), ("query", "--type", "t")):
        shown = shoal(*command, "--json").stdout
        assert f'"data":{written}' in shown
        assert f'"metadata":{written}' in shown
    assert '"n":0.1234567890123456789' in shoal("aggregate", "digits", "--json").stdout
    assert "n\t0.1234567890123456789" in shoal("aggregate", "digits").stdout.splitlines()


def test_a_snapshot_keeps_all_digits_of_its_numbers(shoal: Shell) -> None:
    shoal("snapshot", "save", "count-1", "2", "[0.1234567890123456789, 1e2]")
    assert '"data":[0.1234567890123456789, 1e2]' in shoal("snapshot", "show", "count-1", "--json").stdout


def test_without_data_a_snapshot_is_what_the_stream_folds_to(shoal: Shell) -> None:
    folded = shoal.json("aggregate", "count-1", "--tagged")
    assert shoal.json("snapshot", "save", "count-1") == {"stream_id": "count-1", "version": folded["version"]}
    assert shoal.json("snapshot", "show", "count-1")["data"] == folded["state"]
    assert shoal.json("snapshot", "save", "count-1", "2")["version"] == 2


def test_snapshots_are_saved_shown_and_deleted(shoal: Shell) -> None:
    shoal("snapshot", "save", "count-1", "2", '{"n": 2, "total": 3}')
    shoal("snapshot", "save", "count-1", "4", '{"n": 4, "total": 5}')
    assert shoal.json("snapshot", "show", "count-1")["version"] == 4
    assert shoal.json("snapshot", "show", "count-1", "2")["data"] == {"n": 2, "total": 3}
    shoal("snapshot", "delete", "count-1", "4")
    assert [one["version"] for one in shoal.json("snapshot", "list", "count-1")["snapshots"]] == [2]
    shoal("snapshot", "delete", "count-1")
    shoal("snapshot", "show", "count-1", code=4)


def test_a_deleted_stream_continues_its_version_numbers(shoal: Shell) -> None:
    shoal("delete", "count-1", "--expected-version", "3", code=3)
    shoal("delete", "count-1")
    shoal("read", "count-1", code=4)
    assert shoal.json("append", "count-1", "counted", "1", "--expected-version", "none")["version"] == 5
    shoal("delete", "count-1", "--hard", "--yes")
    shoal("append", "count-1", "counted", "1", code=4)


def test_a_repeated_event_id_is_reported_and_stored_once(shoal: Shell) -> None:
    event = ("append", "s", "t", "1", "--event-id", "e-1")
    assert not shoal.json(*event)["duplicate"]
    assert shoal(*event).stdout == "s is at version 0, position 8 (already there)\n"
    shoal("append", "s", "t", "2", "--event-id", "e-1", code=3)


def test_binary_and_strange_text_do_not_reach_the_terminal(shoal: Shell) -> None:
    shoal("append", "odd\x1b[2Jid", "ty\x07pe", '"\\u001b[31m \x9b"')
    line = shoal("read", "odd\x1b[2Jid").stdout
    assert line.endswith('odd\\x1b[2Jid@0  ty\\x07pe  "\\u001b[31m \\x9b"\n')


def test_streams_whose_names_differ_by_a_line_break_are_distinguishable(shoal: Shell) -> None:
    for stream_id in ("a b", "a\nb", "a\\nb"):
        shoal("append", stream_id, "t", "1")
    assert shoal("streams", "--prefix", "a").stdout.splitlines() == [
        "stream\tversion",
        "a\\nb\t0",
        "a b\t0",
        "a\\\\nb\t0",
    ]


def test_a_hard_deleted_stream_is_never_reported_as_soft_deleted(shoal: Shell) -> None:
    assert shoal.json("delete", "count-1")["deleted"] == "soft"
    assert shoal.json("delete", "count-1", "--hard", "--yes")["deleted"] == "hard"
    assert shoal.json("delete", "count-1")["deleted"] == "hard"
    assert shoal("delete", "count-1").stdout == "count-1 was already deleted permanently\n"
    assert shoal.json("delete", "never-there")["deleted"] == "soft"


def test_a_delete_reports_whether_there_was_anything_to_delete(shoal: Shell) -> None:
    shoal("snapshot", "save", "count-1", "0", "{}")
    assert shoal("snapshot", "delete", "count-1", "0").stdout == "deleted snapshot 0 of count-1\n"
    gone = "there is no snapshot 0 of count-1: nothing was deleted\n"
    assert shoal("snapshot", "delete", "count-1", "0").stdout == gone
    assert not shoal.json("snapshot", "delete", "count-1")["existed"]
    assert shoal("delete", "never-there").stdout == "there is no stream never-there: nothing was deleted\n"
    assert not shoal.json("delete", "never-there")["existed"]
    assert shoal.json("delete", "count-1")["existed"]
    assert shoal("delete", "count-1").stdout == "there is no stream count-1: nothing was deleted\n"


@pytest.mark.parametrize("options", [(), ("--after", "0")])
def test_a_tail_of_a_hard_deleted_stream_ends(shoal: Shell, options: tuple[str, ...]) -> None:
    shoal("delete", "count-1", "--hard", "--yes")
    assert "was deleted permanently" in shoal("tail", "count-1", *options, code=4).stderr


def test_scavenge_reports_what_it_removes_and_requires_confirmation(shoal: Shell) -> None:
    assert "--yes" in shoal("scavenge", "count-1", "--before-version", "3", code=2).stderr
    assert "--keep-versions" in shoal("scavenge", "count-1", "--yes", code=2).stderr
    assert "snapshot" in shoal("scavenge", "count-1", "--before-version", "3", "--yes", code=2).stderr
    asked = ("scavenge", "count-1", "--before-version", "3", "--no-snapshot")
    planned = shoal(*asked, "--dry-run").stdout
    assert planned.startswith("would remove 3 events of count-1, versions 0 to 2 (")
    assert shoal("read", "count-1").stdout.count("count-1@") == 5
    done = shoal.json(*asked, "--yes")
    assert (done["first_version"], done["events"], done["left"]) == (3, 3, 0)
    assert shoal("read", "count-1").stdout.count("count-1@") == 2
    assert shoal(*asked, "--yes").stdout == "there is nothing to remove: count-1 begins at version 3\n"
    assert "snapshot" in shoal("aggregate", "count-1", code=1).stderr


def test_scavenge_takes_a_pattern_and_a_time(shoal: Shell) -> None:
    assert "--pattern" in shoal("scavenge", "--keep-versions", "3", "--yes", code=2).stderr
    assert "--pattern" in shoal("scavenge", "a", "--pattern", "b", "--keep-versions", "3", code=2).stderr
    assert shoal("scavenge", "count-1", "--before", "2020-01-01", "--dry-run").stdout.startswith(
        "there is nothing"
    )
    kept = shoal("scavenge", "--pattern", "*-1", "--before", "2100-01-01", "--yes")
    assert kept.stdout == "there is nothing to remove\n"
    assert "in count-1, no snapshot covers the events to remove: " in kept.stderr
    asked = ("scavenge", "--pattern", "*-1", "--before", "2100-01-01", "--no-snapshot")
    assert shoal(*asked, "--dry-run").stdout.startswith("would remove 4 events of count-1, versions 0 to 3 (")
    done = shoal.json(*asked, "--yes")
    assert [each["first_version"] for each in done["streams"]] == [4]
    assert (done["uncovered"], done["next"]) == ([], None)


def test_retention_accepts_human_readable_limits(shoal: Shell) -> None:
    done = shoal("retention", "set", "count-*", "--max-count", "2").stdout
    assert done.startswith("removes 3 events of 1 streams now (")
    plan = shoal.json("retention", "set", "count-*", "--max-age", "90d", "--max-bytes", "2G")
    assert (plan["max_age_ms"], plan["max_bytes"], plan["max_count"]) == (90 * 86_400_000, 2 * 10**9, None)
    assert "90 days" in shoal("retention", "list").stdout
    assert "such as 90d" in shoal("retention", "set", "a", "--max-age", "90x", code=2).stderr
    assert "--max-age" in shoal("retention", "set", "a", code=2).stderr
    shoal("retention", "remove", "count-*")
    assert shoal.json("retention", "list") == {"policies": []}
    shoal("retention", "remove", "count-*", code=4)


def test_an_erasure_says_that_there_was_no_such_stream(shoal: Shell) -> None:
    assert shoal("delete", "count-*", "--hard", "--yes").stdout.startswith("there is no stream count-*: ")
    assert shoal("delete", "count-*", "--hard", "--yes").stdout == "count-* was already deleted permanently\n"
    assert shoal("delete", "count-1", "--hard", "--yes").stdout == "deleted count-1 permanently\n"


def test_a_pipe_gets_everything_and_a_terminal_the_first_events(shoal: Shell, monkeypatch) -> None:
    shoal("append", "long", "counted", "-", stdin="1\n" * 1_101)
    for arguments, count in ((("read", "long"), 1_101), (("query",), 1_108)):
        assert len(shoal(*arguments).stdout.splitlines()) == len(shoal.json(*arguments)["events"]) == count
        assert not shoal(*arguments).stderr
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True)
    assert "there is more: --from 100\n" in shoal("read", "long", "--json").stderr
    assert "more" not in shoal("read", "long", "--json", "--from", "1001").stderr
    assert "there may be more: --after 100\n" in shoal("query", "--json").stderr
    assert len(shoal.json("query")["events"]) == 100


def test_a_query_and_a_tail_show_what_there_is_and_mark_the_gap(shoal: Shell) -> None:
    shoal("snapshot", "save", "count-1")
    shoal("scavenge", "count-1", "--before-version", "3", "--yes")
    for arguments in (("query",), ("query", "--after", "1"), ("tail", "--after", "1", "--count", "4")):
        result = shoal(*arguments)
        assert len(result.stdout.splitlines()) == 4
        assert result.stderr.count("up to position 3 may be missing") == 1
    assert shoal.json("query")["removed_through"] == 3
    assert shoal.json("read", "count-1")["begins_at"] == 3
    assert not shoal("query", "--after", "3").stderr
    assert not shoal("query", "--type", "started").stderr


def test_a_trace_into_a_pipe_is_whole_or_fails(shoal: Shell, monkeypatch) -> None:
    shoal("append", "order", "step", "-", "--metadata", '{"correlation_id": "c"}', stdin="1\n2\n3\n")
    assert len(shoal.json("trace", "c")["nodes"]) == 3
    monkeypatch.setattr("shoal_host.commands.events.trace.MAX_EVENTS", 2)
    assert "pass --count 2" in shoal("trace", "c", "--json", code=1).stderr
    assert shoal.json("trace", "c", "--count", "2")["truncated"]


def test_json_that_was_cut_short_says_so_on_stderr(shoal: Shell) -> None:
    assert shoal("streams", "--json", "--count", "1").stderr == "there are more: --after count-1\n"
    assert not shoal("streams", "--count", "3").stderr
    shoal("append", "order", "step", "-", "--metadata", '{"correlation_id": "c"}', stdin="1\n2\n")
    assert "size limit" in shoal("trace", "c", "--json", "--count", "1").stderr


def test_a_read_that_reaches_removed_events_says_so(shoal: Shell, tmp_path: Path) -> None:
    shoal("snapshot", "save", "count-1")
    shoal("scavenge", "count-1", "--before-version", "2", "--yes")
    for whole in ([], ["--json"], ["--csv"], ["--backward"], ["--from", "1"]):
        assert "before version 2 were removed" in shoal("read", "count-1", *whole).stderr
    for part in (["--from", "2"], ["--backward", "--count", "1"], ["--since", "2000-01-01"]):
        assert not shoal("read", "count-1", *part).stderr
    assert "first events of 1 stream were removed" in shoal("export", str(tmp_path / "all.csv")).stderr
    assert "were removed" in shoal("tail", "count-1", "--after", "0", "--count", "1").stderr
