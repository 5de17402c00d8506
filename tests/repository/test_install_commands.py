"""No command installs shoal by its bare name, with which pip would fetch a stranger's package from the public index."""

from __future__ import annotations

import re

import pytest

from tests.repository.test_conventions import lines_matching

INSTALLER = r"\b(?:pip[3x]?|uvx?|poetry|pdm|conda)\b[^\n`]*?\b(?:install|add|download|wheel|run|from)"
ARGUMENTS = r"(?:[ \t]+(?!&&|[|#])[^\s`;]+(?<![.,:]))*?"
NAME = r"[ \t]+['\"]?shoal(?:[-_]native)?(?![\w./:-]|\[[^\]]*\] ?@| ?@)"
BARE_NAME = re.compile(INSTALLER + ARGUMENTS + NAME)


@pytest.mark.slow
def test_no_command_installs_shoal_by_its_bare_name() -> None:
    assert lines_matching(BARE_NAME) == []


@pytest.mark.parametrize(
    ("command", "is_bare"),
    [
        ("pip install NAME", True),
        ("run `pip install 'NAME[otel]'`, or remove it", True),
        ("python3 -m pip install --upgrade -c constraints.txt click NAME==0.5.0", True),
        ('uv add "NAME[host]"', True),
        ("pipx install NAME-native", True),
        ("pip install './NAME[host]'", False),
        ("pip install 'NAME[host] @ git+https://HOST/NAME.git'", False),
        ("pip install NAME-0.5.0-py3-none-any.whl", False),
        ("pip install '.[host]' && NAME up", False),
    ],
)
def test_a_bare_name_is_told_from_a_path_or_a_url(command: str, *, is_bare: bool) -> None:
    assert bool(BARE_NAME.search(command.replace("NAME", "shoal"))) == is_bare
