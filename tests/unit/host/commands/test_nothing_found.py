"""A command that finds nothing says so, beside the output that a program would read."""

from __future__ import annotations

import pytest

from tests.support.fixtures.cli import Shell


@pytest.mark.parametrize(
    ("command", "said"),
    [("streams --prefix other", "no stream was found"), ("aggregate log", "the state is empty")],
)
def test_an_empty_result_is_announced(command: str, said: str) -> None:
    shoal = Shell()
    shoal("append", "log", "noted", "7")
    done = shoal(*command.split())
    assert said in done.stderr
    assert said not in done.stdout
    assert shoal("streams").stderr == ""
