"""One thing has one name in all commands, and what earlier releases called it goes on working."""

from __future__ import annotations

from collections import defaultdict

import click
import pytest
from click.testing import CliRunner

from shoal_host.arguments.deprecated import former_option
from tests.support.fixtures.cli import COMMANDS, run

SHARED = {"--type", "--tag", "--any-tag", "--pattern", "--since", "--until", "--backward", "--data-dir"}
OWN = {("append", "--tag"), ("aggregate", "--until"), ("ca rename", "--data-dir"), ("lab", "--data-dir")} | {
    ("restore", "--data-dir")
}
"""Options that give something to what is made, or fold up to it, where the others select."""


def shown() -> dict[str, dict[str, str]]:
    """By option, then by command: the help of all options that are shown."""
    found: dict[str, dict[str, str]] = defaultdict(dict)
    for names, command in COMMANDS.items():
        for param in command.params:
            if isinstance(param, click.Option) and not param.hidden:
                for spelling in param.opts:
                    found[spelling][" ".join(names)] = param.help or ""
    return found


@pytest.mark.parametrize("option", sorted(SHARED))
def test_an_option_that_selects_means_the_same_everywhere(option: str) -> None:
    said = {text for command, text in shown()[option].items() if (command, option) not in OWN}
    assert len(said) == 1, said


@pytest.mark.parametrize("spelling", ["--limit", "--event-type", "--event-types", "--tags", "--all-tags"])
def test_no_other_name_is_shown_for_the_same(spelling: str) -> None:
    assert spelling not in shown()


@click.command()
@click.option("--count", type=click.IntRange(1), default=5)
@click.option("--type", "types", multiple=True)
@former_option("--limit", now="--count")
@former_option("--event-type", now="--type")
def example(count: int, types: tuple[str, ...]) -> None:
    """Show what was given."""
    click.echo(f"{count} {' '.join(types)}")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("", "5 \n"),
        ("--limit 3", "3 \n"),
        ("--limit 3 --count 4", "4 \n"),
        ("--event-type a --type b --event-type c", "5 a b c\n"),
        ("--limit 0", "Invalid value for '--count'"),
    ],
)
def test_a_former_spelling_is_the_same_option(arguments: str, says: str) -> None:
    assert says in CliRunner().invoke(example, arguments).output
    assert "--limit" not in CliRunner().invoke(example, "--help").output


def test_a_former_spelling_is_not_in_the_help() -> None:
    assert "--limit" not in run("subscription", "parked", "--help").output
