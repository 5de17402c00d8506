"""`shoal site`: the other stores whose outputs send to this one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar, cast

import click

from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note, print_json, print_result, print_table

if TYPE_CHECKING:
    from shoal.client.connectors import RemoteSites
    from shoal.client.remote import RemoteStore

T = TypeVar("T")

_name = click.argument("name", metavar="NAME", type=NAME)


@click.group()
def site() -> None:
    """See whether this store has all that its sites have sent."""


@site.command("list", epilog=examples("shoal site list"))
@target_options
def list_(target: Target, *, as_json: bool) -> None:
    """List the sites, with when each last sent and what it has lost.

    A site's name is the prefix of its output, or else the name of its token.
    """
    found = _use(target, lambda sites: sites.list())
    if as_json:
        print_json(found)
        return
    rows = [
        (
            each.name,
            each.state,
            "never" if each.last_sent_at is None else f"{each.last_sent_at[:19]}Z",
            *("unknown" if count is None else count for count in (each.sent, each.parked, each.lost)),
            each.output or "",
            each.token or "",
        )
        for each in found.sites
    ]
    print_table(("name", "state", "last sent", "sent", "parked", "lost", "output", "token"), rows)
    for problem in dict.fromkeys(problem for each in found.sites for problem in each.problems):
        note(one_line(problem))


@site.command(epilog=examples("shoal site dismiss barn/"))
@_name
@target_options
def dismiss(target: Target, name: str, *, as_json: bool) -> None:
    """End the findings of the site NAME, until more goes wrong.

    At the site itself, NAME is the name or the prefix of its output.
    """
    _use(target, lambda sites: sites.dismiss(name))
    print_result({"name": name, "dismissed": True}, f"dismissed the findings of {name}", as_json=as_json)


@site.command(epilog=examples("shoal site forget barn/"))
@_name
@target_options
def forget(target: Target, name: str, *, as_json: bool) -> None:
    """Remove the retired site NAME from the list.

    This frees its prefix for another store. Its events remain, and so does its token until you revoke that.
    """
    _use(target, lambda sites: sites.forget(name))
    print_result({"name": name, "forgotten": True}, f"forgot {name}", as_json=as_json)


def _use(target: Target, use: Callable[[RemoteSites], Awaitable[T]]) -> T:
    return with_store(target, lambda store: use(cast("RemoteStore", store).sites))
