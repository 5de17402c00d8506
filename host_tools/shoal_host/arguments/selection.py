"""The options with which commands select events by type, tag, stream or query."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import click
import msgspec

from shoal.types import EventFilter, Query, QueryItem
from shoal_host.arguments.json_text import read_json
from shoal_host.arguments.options import NAME, with_options
from shoal_host.arguments.times import since_option
from shoal_host.terminal.exits import one_line


class _Item(msgspec.Struct, forbid_unknown_fields=True):
    types: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()


class _Query(msgspec.Struct, forbid_unknown_fields=True):
    items: list[_Item]


type_option = click.option(
    "--type",
    "types",
    type=NAME,
    multiple=True,
    metavar="TYPE",
    help="Only events of this type; repeat it to allow several.",
)
tag_option = click.option(
    "--tag",
    "tags",
    type=NAME,
    multiple=True,
    metavar="TAG",
    help="Only events with this tag; repeat it to require several.",
)
any_tag_option = click.option(
    "--any-tag", is_flag=True, help="Match events with any of the tags, instead of all of them."
)
pattern_option = click.option(
    "--pattern", type=NAME, metavar="PATTERN", help="Only streams that match; * is any text, ? one character."
)


def selection_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --type, --tag, --any-tag, --pattern, --query and --since, and pass them to the command as `selection`."""

    @functools.wraps(command)
    def with_selection(
        types: tuple[str, ...],
        tags: tuple[str, ...],
        pattern: str | None,
        query_text: str | None,
        since: int | None,
        *,
        any_tag: bool,
        **rest: Any,
    ) -> Any:
        if query_text is not None and (types or tags):
            raise click.UsageError(
                "--query cannot be combined with --type or --tag: put types and tags into --query, or leave it out"
            )
        selection = EventFilter(
            types=types,
            tags=tags,
            tags_match="any" if any_tag else "all",
            stream_pattern=pattern,
            query=None if query_text is None else _parse_query(query_text),
            since=since,
        )
        return command(selection=selection, **rest)

    query_option = click.option(
        "--query", "query_text", metavar="JSON", help='{"items": [{"types", "tags"}, ...]}.'
    )
    return with_options(
        with_selection, type_option, tag_option, any_tag_option, pattern_option, query_option, since_option
    )


def _parse_query(text: str) -> Query:
    try:
        query = msgspec.convert(read_json(text, "--query"), _Query)
    except msgspec.ValidationError as error:
        raise click.UsageError(
            f'--query must be {{"items": [{{"types": [...], "tags": [...]}}]}}: {one_line(str(error))}'
        ) from error
    return Query(tuple(QueryItem(item.types, item.tags) for item in query.items))
