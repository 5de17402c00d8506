"""Checks that the docs match the code: generated sections are current, and config keys, commands and links exist."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal.__main__ import parser, read_config
from shoal.config import CONFIGURATION
from tools.manual import DOCS, SECTIONS, parts

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"


@pytest.mark.parametrize(("page", "name"), SECTIONS)
def test_generated_parts_are_up_to_date(page: str, name: str) -> None:
    assert parts(page, name)[1] == SECTIONS[page, name](), "run `make reference` and commit the page"


def test_variables_are_named_by_the_rule_that_the_manual_gives() -> None:
    for key in CONFIGURATION:
        assert key.variable == "SHOAL_" + key.path.replace(".", "_").upper()


DOCUMENTS = [
    path
    for pattern in (
        "*.md",
        "docs/**/*.md",
        "host_tools/**/*.md",
        "buildroot/*.md",
        "nerves-like-image/*.md",
    )
    for path in sorted(ROOT.glob(pattern))
]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_link_targets_exist(document: Path) -> None:
    for target in re.findall(r"\]\(([^)#\s]+)[^)]*\)", document.read_text()):
        if "://" not in target:
            assert (document.parent / target).exists(), target


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_tests_and_modules_that_are_named_exist(document: Path) -> None:
    for name in re.findall(
        r"`((?:tests|tools|core|device|host_tools)/[\w./-]+\.(?:py|md))`", document.read_text()
    ):
        assert (ROOT / name).exists(), name


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_named_test_functions_exist(document: Path) -> None:
    there = "\n".join(path.read_text() for path in ROOT.glob("tests/**/test_*.py"))
    for name in re.findall(r"`(?:[\w./]+::)?(test_\w+)`", document.read_text()):
        assert f"def {name}(" in there, name


def shoald_commands() -> Iterator[tuple[str, dict[str, str]]]:
    """Each command that starts `shoald` in the manual, with the variables that are set before it."""
    for page in (README, *DOCS.rglob("*.md")):
        for block in re.findall(r"^```\w*[^\n]*\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
            variables = dict(re.findall(r"\b(SHOAL_\w+)=(\S+)", block))
            for line in re.findall(r"^(?:\S*/)?shoald (--.*)$", block, re.MULTILINE):
                if "..." not in line and "--config" not in line:
                    yield line, variables


@pytest.mark.parametrize(("line", "variables"), list(shoald_commands()))
def test_the_configurations_that_the_manual_gives_are_accepted(line: str, variables: dict[str, str]) -> None:
    """The manual's `shoald` command lines are valid. The files that they refer to need not exist."""
    arguments = vars(parser().parse_args(shlex.split(line, comments=True)))
    assert read_config(arguments, variables).data_dir is not None


def test_readme_has_two_commands_that_the_makefile_has() -> None:
    makefile = (ROOT / "Makefile").read_text()
    for block, target in re.findall(r"```sh (run|test)\nmake (\w+)\n", README.read_text()):
        assert block == target
        assert re.search(rf"^{target}:", makefile, re.MULTILINE)
    assert re.search(r"^make\b[^\n]*\btest\b", (ROOT / ".ci/run").read_text(), re.MULTILINE)
