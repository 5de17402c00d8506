"""Tests that the manual refers only to things that exist, such as commands, options, routes and metrics."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import click
import pytest

from shoal.__main__ import parser
from shoal.accel.native import PURE_VARIABLE
from shoal.config import CONFIGURATION
from shoal.http.openapi import document
from shoal.server.features import FEATURES
from shoal.store.api.projections.checkpoint import CREATE_TABLE
from shoal.types import Limits, SubscriptionOptions
from shoal_host.bench.__main__ import bench
from shoal_host.group import main
from tests.support.routes import ROUTES
from tools.manual import ALL_METRICS, DOCS

PAGES = (
    DOCS.parent / "README.md",
    *sorted(page for page in DOCS.rglob("*.md") if page.parent.name != "design"),
)
FENCED = re.compile(r"^```[^\n]*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
OPTION = re.compile(r"(?<![\w-])--[a-z][\w-]*")


def walk(path: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (below := command.get_command(context, name)) and not below.hidden:
                yield from walk(f"{path} {name}", below)


COMMANDS = dict(walk("shoal", main)) | {"shoal bench": bench}


@cache
def options_of(path: str) -> set[str]:
    """Return the options that `--help` lists for a command. The manual must not use the hidden, older spellings."""
    if path == "shoald":
        return set(OPTION.findall(parser().format_help()))
    shown = [param for param in COMMANDS[path].params if isinstance(param, click.Option) and not param.hidden]
    return {"--help", *(spelling for param in shown for spelling in param.opts + param.secondary_opts)}


@cache
def api_paths() -> dict[str, dict[str, Any]]:
    """The paths of the OpenAPI document."""
    return json.loads(document(ROUTES, Limits(), *(each.other_operations for each in FEATURES)))["paths"]


def code_in(text: str) -> Iterator[str]:
    """The lines of fenced blocks, except for output, and the code spans of the prose."""
    for block in FENCED.findall(text):
        yield from (line for line in block.replace("\\\n", "").splitlines() if not line.startswith("#>"))
    for span in re.findall(r"`([^`]+)`", FENCED.sub("", text)):
        yield " ".join(span.split())


def unknown_commands(code: str) -> Iterator[str]:
    for program, rest in re.findall(r"(?:^\s*|bin/|sudo |[|;:] |\()(shoald?) ([^|#;)]*)", code):
        path, words = program, rest.split()
        while words and isinstance(COMMANDS.get(path), click.Group) and words[0][0].islower():
            path += f" {words.pop(0)}"
        if path == "shoald" or path in COMMANDS:
            yield from set(OPTION.findall(rest)) - options_of(path)
        else:
            yield path


def unknown_options(code: str) -> Iterator[str]:
    if code.startswith(("--", "make run")):
        yield from set(OPTION.findall(code)).difference(*map(options_of, ("shoald", *COMMANDS)))


def unknown_routes(code: str) -> Iterator[str]:
    """Yields the routes and query parameters that `code` mentions but the API does not have.

    In a path, `...` stands for any text.
    """
    start = r"(?:^(GET|PUT|POST|PATCH|DELETE) |:4589(?=/)|^(?=/v1/|/(?!data$)[\w.]+$|\?\w))"
    for method, path, query in re.findall(start + r"([^\s?'\"]*)([^\s'\"]*)", code):
        operations = [
            operation
            for template, methods in api_paths().items()
            if not path
            or re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", template), path)
            or re.fullmatch(re.sub(r"\{\w+\}|\.\.\.", ".+", path) if "..." in path else "", template)
            for name, operation in methods.items()
            if method in {"", name.upper()}
        ]
        if not operations:
            yield f"{method} {path}".strip()
        known = {
            parameter["name"] for operation in operations for parameter in operation.get("parameters", ())
        }
        yield from set(re.findall(r"[?&](\w+)=", query)) - known


def unknown_keys(code: str) -> Iterator[str]:
    keys = {key.path for key in CONFIGURATION}
    tables = "|".join({key.partition(".")[0] for key in keys if "." in key})
    yield from set(re.findall(rf"^(?:{tables})\.\w+", code)) - keys


def unknown_variables(code: str) -> Iterator[str]:
    known = {str(param.envvar) for command in COMMANDS.values() for param in command.params} | {PURE_VARIABLE}
    yield from set(re.findall(r"\bSHOAL_\w+", code)) - known - {key.variable for key in CONFIGURATION}


def unknown_metrics(code: str) -> Iterator[str]:
    is_table = code in CREATE_TABLE.split()
    if re.fullmatch(r"shoal_\w+", code) and not is_table and code.removeprefix("shoal_") not in ALL_METRICS:
        yield code


def unknown_names(text: str) -> list[str]:
    checks = (
        unknown_commands,
        unknown_options,
        unknown_routes,
        unknown_keys,
        unknown_variables,
        unknown_metrics,
    )
    return [name for code in code_in(text) for check in checks for name in check(code)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_what_a_page_names_exists(page: Path) -> None:
    assert unknown_names(page.read_text()) == []


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ("`shoal cluster grow`", "shoal cluster grow"),
        ("```text\nsudo shoal read s \\\n  --hard\n```", "--hard"),
        ("`shoal subscribe s --event-type t`", "--event-type"),
        ("`shoald --nodes 3`", "--nodes"),
        ("`--fast`", "--fast"),
        ("`DELETE\n/v1/health`", "DELETE /v1/health"),
        ("`POST .../prolong`", "POST .../prolong"),
        ("`/alive`", "/alive"),
        ("`curl http://127.0.0.1:4589/v1/events?colour=red`", "colour"),
        ("`?colour=red`", "colour"),
        ("`http.colour`", "http.colour"),
        ("`SHOAL_COLOUR=red`", "SHOAL_COLOUR"),
        ("`shoal_colours_total`", "shoal_colours_total"),
    ],
)
def test_a_wrong_name_is_found(text: str, wrong: str) -> None:
    assert unknown_names(text) == [wrong]


def test_the_reference_describes_every_subscription_option() -> None:
    entry = (DOCS / "reference/python.md").read_text().partition("### `SubscriptionOptions`")[2]
    described = re.findall(r"`(\w+)`", FENCED.sub("", entry.partition("\n#")[0]))
    assert set(SubscriptionOptions.__struct_fields__) - set(described) == set()
