"""Tests that real shells can load the script from `shoal completion`, and complete commands and options with it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fixtures.cli import run

pytestmark = pytest.mark.slow

BASH = """
eval "$(shoal completion bash)"
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
$(complete -p shoal | sed 's/.* -F \\([^ ]*\\) .*/\\1/') shoal
printf '%s\\n' "${COMPREPLY[@]}"
"""
ZSH = """
compdef() { :; }  # what `compinit` makes; the functions below would show the words at a terminal
_describe() { print -rl -- ${(P)3}; }
compadd() { :; }
eval "$(shoal completion zsh)"
words=("$@") CURRENT=$#
_shoal_completion
"""


def offered(shell: str, *words: str) -> set[str]:
    """Returns the completions that `shell` offers for the last of `words`."""
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    commands = {
        "bash": ["bash", "--norc", "-c", BASH, "bash", *words],
        "zsh": ["zsh", "-f", "-c", ZSH, "zsh", *words],
        "fish": [
            "fish",
            "--no-config",
            "-c",
            f"shoal completion fish | source; complete -C '{' '.join(words)}'",
        ],
    }
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        commands[shell],
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert done.stderr == ""
    return {line.replace("\t", ":").partition(":")[0] for line in done.stdout.splitlines() if line}


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_a_shell_completes_commands_and_options(shell: str) -> None:
    assert offered(shell, "shoal", "subsc") == {"subscribe", "subscription"}
    options = offered(shell, "shoal", "subscription", "parked", "--")
    assert {"--after", "--count", "--url"} <= options


def test_an_unknown_shell_is_refused_with_a_list_of_the_supported_ones() -> None:
    result = run("completion", "tcsh")
    assert (result.exit_code, "'bash', 'zsh', 'fish'" in result.stderr) == (2, True)
