"""An option that takes one value is refused if it is repeated."""

from __future__ import annotations

import click
import pytest

from shoal.__main__ import parser
from shoal_device import agent
from tests.support.fixtures.cli import Recorder, commands, run


def test_every_option_of_one_value_is_refused_under_each_spelling() -> None:
    for names, command in commands():
        for option in command.params:
            if isinstance(option, click.Option) and not (option.is_flag or option.multiple):
                values = ["1"] * option.nargs
                result = run(*names, option.opts[0], *values, option.opts[-1], *values)
                assert (result.exit_code, "give it only once" in result.stderr) == (2, True), (names, option)


def test_the_benchmark_refuses_a_repeat_too() -> None:
    assert "give it only once" in run("bench", "--list", "--data-dir=a", "--data-dir", "b").stderr


def test_flags_repeatable_options_and_values_that_look_like_options_pass() -> None:
    store = Recorder()
    options = ["--tag", "--store", "--tag", "b", "--store", "x", "--yes", "--yes"]
    assert run("append", "s", "t", "1", *options, store=store).exit_code == 0
    assert store.written[0].tags == ["--store", "b"]


@pytest.mark.parametrize(
    ("make", "option"), [(parser, "--listen"), (parser, "--config"), (agent._parser, "--url")]
)
def test_the_node_and_the_agent_refuse_a_repeat(
    make, option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "a" in vars(make().parse_args([option, "a"])).values()
    with pytest.raises(SystemExit, match="2"):
        make().parse_args([option, "a", f"{option}=b"])
    assert f"{option}: it takes one value" in capsys.readouterr().err
