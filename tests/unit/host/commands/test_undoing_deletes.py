"""`shoal import --reuse-ids` says when a deleted stream does not come back as it was."""

from __future__ import annotations

import pytest

from shoal.store.transfer import importing
from tests.support.fixtures.cli import Shell

DAY_MS = 86_400_000


@pytest.fixture(params=[2, 1_000], ids=["several batches", "one batch"])
def shoal(request, tmp_path, monkeypatch) -> Shell:
    """Return a store with two streams of five events, which old.jsonl has too. part.jsonl has three of each."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(importing, "BATCH_EVENTS", request.param)
    shell = Shell()
    for number in range(5):
        for stream in ("order", "other"):
            shell("append", stream, "t", str(number))
        if number == 2:
            shell("export", "part.jsonl")
    shell("export", "old.jsonl")
    return shell


def data(shoal: Shell) -> list[object]:
    return [each["data"] for each in shoal.json("read", "order")["events"]]


def warned(shoal: Shell, *files: str) -> dict[str, list[str]]:
    counts = shoal.json("import", *files, "--reuse-ids")
    assert counts["renumbered"] == ["order"]
    return {name: counts[name] for name in ("with_newer_events", "incomplete") if name in counts}


def test_a_whole_stream_comes_back_with_only_new_versions_also_in_a_repeated_import(shoal: Shell) -> None:
    shoal("delete", "order")
    assert warned(shoal, "part.jsonl") == {"incomplete": ["order"]}
    assert warned(shoal, "old.jsonl") == {}
    shoal("append", "order", "t", "5")
    (said,) = shoal("import", "old.jsonl", "--reuse-ids").stderr.splitlines()
    assert ("have other versions" in said, said.endswith(": order")) == (True, True)
    assert data(shoal) == [0, 1, 2, 3, 4, 5]


def test_events_that_the_file_lacks_are_reported(shoal: Shell) -> None:
    shoal("append", "order", "t", "5")
    shoal("delete", "order")
    assert shoal("import", "old.jsonl", "--reuse-ids").stderr.endswith(
        "A later backup may have them: order\n"
    )


@pytest.mark.parametrize("days", [0, 40], ids=["ids remembered", "ids forgotten"])
def test_newer_events_are_reported_even_if_backdated_and_can_be_put_in_order(shoal: Shell, days) -> None:
    shoal("delete", "order")
    shoal.clock.advance(days * DAY_MS + 1)
    shoal("append", "order", "t", "5", "--occurred-at", "2001-01-01T00:00:00Z")
    order, versions, newer = shoal("import", "old.jsonl", "--reuse-ids").stderr.splitlines()
    assert ("order between streams" in order, "other versions" in versions) == (True, True)
    assert ("have newer events" in newer, newer.endswith(": order")) == (True, True)
    assert data(shoal) == [5, 0, 1, 2, 3, 4]
    shoal("export", "newer.jsonl", "--pattern", "order")
    shoal("delete", "order")
    assert warned(shoal, "old.jsonl", "newer.jsonl") == {}
    assert data(shoal) == [0, 1, 2, 3, 4, 5]


def test_an_event_between_two_attempts_is_reported(shoal: Shell) -> None:
    shoal("delete", "order")
    warned(shoal, "part.jsonl")
    shoal("append", "order", "t", "5")
    assert warned(shoal, "old.jsonl") == {"with_newer_events": ["order"]}


def test_older_events_and_a_shortened_beginning_are_not_taken_for_newer_events(shoal: Shell) -> None:
    elsewhere = Shell()
    elsewhere.clock.advance(DAY_MS)
    elsewhere("append", "order", "t", "5")
    elsewhere("export", "later.jsonl")
    shoal("scavenge", "order", "--keep-versions", "1", "--no-snapshot", "--yes")
    assert warned(shoal, "later.jsonl") == {}
    assert data(shoal) == [4, 5]


def test_a_repeated_import_warns_again_of_newer_events(shoal: Shell) -> None:
    shoal("delete", "order")
    shoal("append", "order", "t", "5")
    assert "`discard_tables=True` once" in shoal("import", "part.jsonl", "--reuse-ids").stdout
    assert warned(shoal, "old.jsonl") == warned(shoal, "old.jsonl") == {"with_newer_events": ["order"]}


def test_a_beginning_that_was_imported_separately_is_not_taken_for_newer_events(shoal: Shell) -> None:
    shoal("scavenge", "order", "--keep-versions", "2", "--no-snapshot", "--yes")
    shoal("export", "rest.jsonl")
    shoal("delete", "order")
    shoal.clock.advance(1_000)
    warned(shoal, "part.jsonl")
    assert warned(shoal, "rest.jsonl") == {}
    assert data(shoal) == [0, 1, 2, 3, 4]
