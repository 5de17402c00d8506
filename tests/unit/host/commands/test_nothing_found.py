"""Tests that a command with an empty result says so on standard error, not on standard output."""

from __future__ import annotations

import pytest

from tests.support.fixtures.cli import Shell


@pytest.mark.parametrize(
    ("command", "message"),
    [("streams --prefix other", "no stream was found"), ("aggregate log", "the state is empty")],
)
def test_an_empty_result_is_announced(command: str, message: str) -> None:
    shoal = Shell()
    shoal("append", "log", "noted", "7")
    result = shoal(*command.split())
    assert message in result.stderr
    assert message not in result.stdout
    assert shoal("streams").stderr == ""
