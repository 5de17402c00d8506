"""`shoal manual`: lists the pages of the manual, shows one, or explains an error or a finding."""

from __future__ import annotations

import shutil
import sys
from typing import Final

import click

from shoal_host.arguments.options import examples, json_option
from shoal_host.manual.look_up import explanations, look_up
from shoal_host.manual.pages import DIRECTORY, page_names, read_page
from shoal_host.manual.plain_text import plain_text
from shoal_host.terminal.output import note, print_json, print_table

_MIN_COLUMNS: Final = 30
_MAX_COLUMNS: Final = 100


def _complete(_ctx: click.Context, _param: click.Parameter, typed: str) -> list[str]:
    return [name for name in (*page_names(), *dict(explanations())) if name.startswith(typed)]


@click.command(epilog=examples("shoal manual", "shoal manual operate/backup", "shoal manual too-busy"))
@click.argument("page", required=False, shell_complete=_complete)
@json_option
def manual(page: str | None, *, as_json: bool) -> None:
    """Show the manual, or explain an error or a finding. This needs no network and no node.

    PAGE is a page's name, an error code or a kind of finding. Without it, the command lists the pages.
    `shoal manual troubleshooting` goes from a symptom to its remedy.

    A terminal shows the page in the pager that PAGER names, or else in `less`, which the key q ends.
    Names in square brackets are other pages.

    With --json it prints {"pages": [{"name", "title"}]}, or {"name", "title", "markdown", "more"} for PAGE.
    If a finding has the same name as a page or an error, "more" has it in the same form.
    """
    if page is None:
        _list_pages(as_json=as_json)
        return
    found = look_up(page)
    if as_json:
        first, *more = ({"name": each.name, "title": each.title, "markdown": each.text} for each in found)
        print_json({**first, "more": more})
        return
    columns = min(max(shutil.get_terminal_size().columns, _MIN_COLUMNS), _MAX_COLUMNS)
    show = click.echo_via_pager if sys.stdout.isatty() else click.echo
    show("\n\n".join(plain_text(each, columns) for each in found))


def _list_pages(*, as_json: bool) -> None:
    pages = [read_page(name) for name in page_names()]
    if as_json:
        print_json({"pages": [{"name": page.name, "title": page.title} for page in pages]})
    else:
        print_table(("page", "title"), [(page.name, page.title) for page in pages])
        note("`shoal manual NAME` shows a page, or explains an error code or a kind of finding.")
        note(f"The files and their pictures are in {DIRECTORY}")
