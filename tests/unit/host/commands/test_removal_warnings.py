"""`shoal retention` and `shoal scavenge` warn and ask before they remove more than was probably meant."""

from __future__ import annotations

import pytest
from click import testing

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


RISKY = pytest.mark.parametrize(
    ("words", "warning"),
    [
        (("*", "--max-count", "10"), "overrules 'meter' (1,000,000 events)"),
        (("log", "--max-age", "6m"), "6 minutes, not months. For months, write 180d"),
    ],
)


@RISKY
@pytest.mark.usefixtures("_terminal")
def test_on_a_terminal_nothing_is_set_before_the_user_agrees(shoal: Shell, words, warning) -> None:
    assert warning in shoal("retention", "set", *words, stdin="n\n", code=1).stderr
    assert names(shoal) == ["meter"]
    shoal("retention", "set", *words, stdin="y\n")
    assert words[0] in names(shoal)
    assert "[y/N]" not in shoal("retention", "set", *words, "--yes").output


@RISKY
def test_without_a_terminal_it_warns_and_proceeds(shoal: Shell, words, warning) -> None:
    assert warning in shoal("retention", "set", *words, "--json").stderr
    assert words[0] in names(shoal)


@pytest.mark.usefixtures("_terminal")
def test_an_overruled_or_replacing_policy_is_reported_without_a_prompt(shoal: Shell) -> None:
    assert "overruled by 'meter'" in shoal("retention", "set", "m*", "--max-count", "2000000").stderr
    assert (
        "replaces 'meter' (1,000,000 events)"
        in shoal("retention", "set", "meter", "--max-count", "2000000").stderr
    )


def test_the_list_shows_which_policies_are_overruled_or_waiting_for_the_clock(shoal: Shell) -> None:
    shoal.clock.set_wall(shoal.clock.wall().epoch_us + 3_600_000_000)
    shoal("retention", "set", "*", "--max-age", "12h")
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
