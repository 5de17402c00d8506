"""`shoal tokens`: manages the access tokens in a node's data directory."""

from __future__ import annotations

import sys
import time
from functools import partial
from pathlib import Path
from typing import get_args

import click

from shoal.errors import InvalidRequest
from shoal.security.token_record import load_record
from shoal.security.tokens import Role, Token, TokenFile, make_token
from shoal_host.admin.token_progress import other_nodes, shares_tokens, wait_for_all_nodes
from shoal_host.arguments.options import NAME, data_dir_option, examples, json_option
from shoal_host.local.data_dir import has_node_data, refuse_cluster
from shoal_host.terminal.exits import UNAVAILABLE
from shoal_host.terminal.output import local_time, note, print_json, print_result, print_table

_ROLES = click.Choice(get_args(Role))

_wait_option = partial(
    click.option,
    "--wait",
    "patience_s",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    show_default=True,
    help="How long to wait for the token change to reach all nodes of the cluster.",
)
_OWN_TOKENS = "each node has its own tokens until `shoal cluster confirm`"


@click.group()
def tokens() -> None:
    """Make, list and revoke access tokens, which say who may use a node.

    Run these commands on the board itself: tokens are stored as hashes in its data directory, and a running
    shoald sees a change at once. The nodes of a cluster share their tokens, so you can use any node.

    A new node that joins a cluster needs a join token instead: see `shoal ca join-tokens`.
    """


@tokens.command(
    epilog=examples(
        "shoal tokens create --role append --name kitchen --stream 'board-kitchen'",
        "SHOAL_TOKEN=$(shoal tokens create --role admin)",
    )
)
@click.option(
    "--role",
    type=_ROLES,
    required=True,
    help="What the token permits; each role includes the roles listed before it.",
)
@click.option("--name", default="", metavar="TEXT", help="A label that `shoal tokens list` shows.")
@click.option(
    "--stream",
    "streams",
    type=NAME,
    multiple=True,
    metavar="PATTERN",
    help="Limit the token to matching streams; may be repeated.",
)
@_wait_option(default=10)
@data_dir_option
@json_option
def create(
    role: Role, *, name: str, streams: tuple[str, ...], patience_s: float, data_dir: Path, as_json: bool
) -> None:
    """Create an access token. It is shown only once.

    This node accepts it at once, and the other nodes of its cluster as soon as they receive it.
    """
    file = _file_in(data_dir)
    text, token = make_token(role, name=name, streams=streams, created_us=time.time_ns() // 1000)
    file.clear_if_wiped()
    _check_total_size(file, token)
    if not file.requires_token():
        if not has_node_data(data_dir):
            note(
                f"no node has been started on {data_dir} yet: the token will apply to a node that you start there"
            )
        _warn_first_token(token, asks=sys.stdin.isatty() and not as_json)
    file.keep(token)
    if as_json:
        print_json({"token": text} | _fields(token))
    else:
        click.echo(text)
        note(
            f"token {token.id}, role {role}, is in {file.path}. "
            "Copy the token printed above: it is shown only this once"
        )
    sys.stdout.flush()
    if shares_tokens(data_dir):
        if not wait_for_all_nodes(data_dir, token.id, made=True, patience_s=patience_s):
            note("the nodes that do not have the token yet will accept it once they are reachable")
    elif others := other_nodes(data_dir):
        note(f"{_OWN_TOKENS}: copy {file.path} to {others} too, so that they accept this token")


@tokens.command("list", epilog=examples("shoal tokens list --data-dir ./shoal-data"))
@data_dir_option
@json_option
def list_(data_dir: Path, *, as_json: bool) -> None:
    """List the tokens, without their secrets."""
    found = _file_in(data_dir).tokens()
    if not found and not has_node_data(data_dir):
        note(f"no node has been started on {data_dir}; pass another directory with --data-dir")
    if as_json:
        print_json({"tokens": [_fields(token) for token in found]})
        return
    print_table(
        ("id", "role", "name", "streams", "made"),
        [
            (
                token.id,
                token.role,
                token.name,
                " ".join(token.streams) or "all",
                local_time(token.created_us)[:19],
            )
            for token in found
        ],
    )


@tokens.command(epilog=examples("shoal tokens revoke 1f0c9a7be210"))
@click.argument("token_id", metavar="ID")
@_wait_option(default=30)
@data_dir_option
@json_option
def revoke(token_id: str, *, patience_s: float, data_dir: Path, as_json: bool) -> None:
    """Revoke the token ID permanently.

    This node refuses the token at once. The command waits until the other nodes of the cluster do too. If
    some cannot be reached in time, it names them and ends with exit code 5; they refuse the token as soon as
    they are connected again.
    """
    file = _file_in(data_dir)
    token = file.remove(token_id)
    shared = shares_tokens(data_dir)
    if not shared and (others := other_nodes(data_dir)):
        note(f"{_OWN_TOKENS}: if {others} had this token, revoke it there too")
    if not file.tokens():
        note(
            "that was the last token: all requests are refused until you create another"
            + _how_to_open(file, shared=shared)
        )
    print_result(_fields(token), f"revoked {token.id}", as_json=as_json)
    sys.stdout.flush()
    if shared and not wait_for_all_nodes(data_dir, token.id, made=False, patience_s=patience_s):
        note("nodes that are unreachable keep accepting the revoked token until they reconnect")
        sys.exit(UNAVAILABLE)


def _file_in(data_dir: Path) -> TokenFile:
    refuse_cluster(data_dir)
    return TokenFile(data_dir)


def _check_total_size(file: TokenFile, token: Token) -> None:
    """Raise InvalidRequest if `token` would exceed the cluster's size limit for all tokens.

    A token that does not fit would block the replication of all later tokens.
    """
    from shoal.model.machine.shared_tokens import TOKENS_BYTES_MAX, fitting

    if fitting(file.tokens(), [token]):
        return
    record = load_record(file.path.parent)
    if record is not None and record.shared:
        raise InvalidRequest(
            f"the tokens of a cluster are limited to {TOKENS_BYTES_MAX // 1024} KiB in total: "
            "revoke some that are not needed, or give the new token fewer patterns or a shorter name"
        )


def _how_to_open(file: TokenFile, *, shared: bool) -> str:
    if shared:
        return ""
    return f". To let every program on this machine do everything without a token, remove {file.path}"


def _warn_first_token(first: Token, *, asks: bool) -> None:
    """Warn that a node's first token locks out all clients that have no token.

    If `asks` is true and the token has less than full admin access, also prompt for confirmation.
    """
    note("this is the node's first token: from now on, requests without a token are refused")
    if first.role == "admin" and not first.streams:
        return
    note(
        "this token does not allow everything: create one for yourself with `shoal tokens create --role admin`"
    )
    if asks:
        click.confirm("Create it?", abort=True, err=True)


def _fields(token: Token) -> dict[str, object]:
    return {
        "id": token.id,
        "role": token.role,
        "name": token.name,
        "streams": list(token.streams),
        "created_us": token.created_us,
    }
