"""Every option, route, module, function, metric and key that a design page names exists."""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterable
from pathlib import Path

import click
import pytest

from shoal.config import CONFIGURATION
from shoal_host.group import COMMANDS, main
from tests.support.routes import ROUTES
from tools.manual import ALL_METRICS

ROOT = Path(__file__).parents[2]
PAGES = sorted((ROOT / "docs/design").glob("*.md"))


def options_of(command: click.Command) -> Iterable[str]:
    for param in command.params:
        yield from (*param.opts, *param.secondary_opts)
    if isinstance(command, click.Group):
        for each in command.commands.values():
            yield from options_of(each)


def known_options() -> set[str]:
    context = click.Context(main)
    made = [command for name in COMMANDS if (command := main.get_command(context, name))]
    found = {option for each in made for option in options_of(each)}
    return found | {key.option for key in CONFIGURATION if key.option} | {"--help"}


OPTIONS = known_options()
KEYS = {key.path for key in CONFIGURATION}
TABLES = {path.partition(".")[0] for path in KEYS if "." in path}
PATHS = {(route.method, re.sub(r"{\w+}", "{}", route.path)) for route in ROUTES}


def exists(name: str) -> bool:
    """Whether the name resolves to a package, a module or one of their attributes."""
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def unknown(text: str) -> Iterable[str]:
    """Yields the names in backticks on a documentation page that do not exist in the code."""
    for name in re.findall(r"`([^`\n]+)`", text):
        word = name.partition(" ")[0]
        if word.startswith("--"):
            known = word.partition("=")[0] in OPTIONS
        elif re.fullmatch(r"(GET|PUT|POST|DELETE|PATCH) /\S*", name):
            path = re.sub(r"{\w+}", "{}", name.partition(" ")[2].partition("?")[0])
            known = (word, path) in PATHS or (word, path.removeprefix("/v1")) in PATHS
        elif re.fullmatch(r"shoal(_host|_device)?(\.\w+)+", name):
            known = exists(name)
        elif re.fullmatch(r"shoal_(?!host|device|mp)[a-z_]+", name):
            known = name.removeprefix("shoal_") in ALL_METRICS
        elif re.fullmatch(r"[a-z]+\.[a-z_]+", name) and word.partition(".")[0] in TABLES:
            known = name in KEYS
        elif name.startswith("shoal "):
            known = {part for part in name.split()[1:] if part.startswith("--")} <= OPTIONS
            known = known and (name.split()[1] in COMMANDS or name.split()[1] in OPTIONS)
        else:
            known = True
        if not known:
            yield name


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_what_a_page_names_exists(page: Path) -> None:
    assert list(unknown(page.read_text("utf-8"))) == []


def test_the_architecture_has_one_line_for_each_entry_of_the_package() -> None:
    text = (ROOT / "docs/design/architecture.md").read_text("utf-8").partition("## Packages")[2]
    listed = re.findall(r"^\| `(\w+)` \|", text.partition("\n## ")[0], re.MULTILINE)
    assert sorted(listed) == sorted(each.name for each in pkgutil.iter_modules([str(ROOT / "core/shoal")]))


def test_unknown_names_are_reported() -> None:
    wrong = (
        "--no-such",
        "GET /v1/nothing",
        "shoal.nothing",
        "shoal_nothing_total",
        "storage.nothing",
        "shoal nothing",
    )
    right = (
        "--hard",
        "GET /v1/streams/{stream_id}",
        "shoal.store",
        "shoal_term",
        "storage.commit_rows",
        "shoal read",
    )
    assert list(unknown(" ".join(f"`{name}`" for name in (*wrong, *right)))) == list(wrong)
