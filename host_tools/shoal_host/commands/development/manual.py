"""`shoal manual`: lists the pages of the manual, or shows one."""

from __future__ import annotations

import shutil
import sys
from typing import Final

import click

from shoal_host.arguments.options import examples, json_option
from shoal_host.manual.pages import DIRECTORY, page_names, read_page, resolve
from shoal_host.manual.plain_text import plain_text
from shoal_host.terminal.output import note, print_json, print_table

_MIN_COLUMNS: Final = 30
_MAX_COLUMNS: Final = 100


def _complete(_ctx: click.Context, _param: click.Parameter, typed: str) -> list[str]:
    return [name for name in page_names() if name.startswith(typed)]


@click.command(epilog=examples("shoal manual", "shoal manual operate/backup", "shoal manual alarms"))
@click.argument("page", required=False, shell_complete=_complete)
@json_option
def manual(page: str | None, *, as_json: bool) -> None:
    """List the pages of the manual, or show one. This needs no network and no node.

    A terminal shows the page in the pager that PAGER names, or else in `less`, which the key q ends.
    Names in square brackets are other pages.

    With --json it prints {"pages": [{"name", "title"}]}, or {"name", "title", "markdown"} for one page.
    """
    if page is None:
        _list_pages(as_json=as_json)
        return
    found = read_page(resolve(page, page_names()))
    if as_json:
        print_json({"name": found.name, "title": found.title, "markdown": found.text})
        return
    columns = min(max(shutil.get_terminal_size().columns, _MIN_COLUMNS), _MAX_COLUMNS)
    show = click.echo_via_pager if sys.stdout.isatty() else click.echo
    show(plain_text(found, columns))


def _list_pages(*, as_json: bool) -> None:
    pages = [read_page(name) for name in page_names()]
    if as_json:
        print_json({"pages": [{"name": page.name, "title": page.title} for page in pages]})
    else:
        print_table(("page", "title"), [(page.name, page.title) for page in pages])
        note(f"`shoal manual PAGE` shows one. The files and their pictures are in {DIRECTORY}")
