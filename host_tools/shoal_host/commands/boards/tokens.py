"""`shoal tokens`: manages the access tokens of a node, in its data directory or over the network."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from functools import partial, wraps
from pathlib import Path
from typing import Any, get_args

import click
from click.core import ParameterSource
from msgspec import to_builtins
from msgspec.structs import asdict

from shoal.errors import InvalidRequest
from shoal.security.token_record import load_record
from shoal.security.token_rules import ShownToken, check_name, made_by, shown
from shoal.security.tokens import Role, Token, TokenFile, make_token
from shoal_host.admin.token_progress import other_nodes, shares_tokens, wait_for_all_nodes
from shoal_host.arguments.amounts import DurationIn
from shoal_host.arguments.options import (
    NAME,
    Target,
    access_options,
    check_urls,
    chosen_token,
    data_dir_option,
    examples,
    json_option,
    with_options,
)
from shoal_host.local.data_dir import has_node_data, refuse_cluster
from shoal_host.terminal.exits import UNAVAILABLE, one_line
from shoal_host.terminal.output import local_time, note, print_json, print_result, print_table

_ROLES = click.Choice(get_args(Role))

_wait_option = partial(
    click.option,
    "--wait",
    "patience_s",
    type=DurationIn("s", 0),
    metavar="SECONDS",
    show_default=True,
    help="How long to wait for the token change to reach all nodes of the cluster; over the network, at most 10.",
)
_OWN_TOKENS = "each node has its own tokens until `shoal cluster confirm`"


def _place_options(command: Callable[..., None]) -> Callable[..., Any]:
    """Add the options that say where the tokens are. The command's `target` is None if they are in `data_dir`."""

    @wraps(command)
    def with_place(
        url: tuple[str, ...],
        token: str | None,
        token_file: Path | None,
        ca_file: Path | None,
        data_dir: Path,
        **rest: Any,
    ) -> None:
        context = click.get_current_context()
        target = None
        source = context.get_parameter_source
        if source("url") == source("data_dir") == ParameterSource.COMMANDLINE:
            raise click.UsageError("pass either --url or --data-dir")
        is_default_dir = source("data_dir") == ParameterSource.DEFAULT
        if source("url") == ParameterSource.COMMANDLINE or (url and is_default_dir and not data_dir.exists()):
            target = Target(check_urls(context, None, url), chosen_token(token, token_file), "main", ca_file)
        elif url and is_default_dir:
            note(f"using the directory {data_dir}; for the node at SHOAL_URL, pass --url")
        command(target=target, data_dir=data_dir, **rest)

    url_option = click.option(
        "--url",
        multiple=True,
        envvar="SHOAL_URL",
        show_envvar=True,
        metavar="URL",
        help="Address of a node. SHOAL_URL counts only if no data directory is named and ./shoal-data does not exist.",
    )
    return with_options(with_place, data_dir_option, url_option, access_options, json_option)


@click.group()
def tokens() -> None:
    """Make, list and revoke access tokens, which say who may use a node.

    With --url, these commands need an admin token for all streams. On the board itself, --data-dir needs none, and
    makes the first token. The nodes of a cluster share their tokens, so you can use any node.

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
    help="What the token permits; each role includes the roles listed before it. A token that reads changes nothing. "
    "One that consumes also takes and acknowledges the events of subscriptions.",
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
@_place_options
def create(
    role: Role,
    *,
    name: str,
    streams: tuple[str, ...],
    patience_s: float,
    target: Target | None,
    data_dir: Path,
    as_json: bool,
) -> None:
    """Create an access token. It is shown only once.

    This node accepts it at once, and the other nodes of its cluster as soon as they receive it.
    """
    check_name(name)
    if role == "read":
        _check_level(role, target, data_dir)
    if target is not None:
        from shoal_host.admin.token_client import create_token

        created = create_token(target, role, name, streams, patience_s)
        if as_json:
            print_json(asdict(created))
        else:
            click.echo(one_line(created.token))
            note(
                one_line(
                    f"token {created.id}, role {role}. Copy the token printed above: it is shown only this once"
                )
            )
        if created.waits_for:
            note(one_line(f"{', '.join(created.waits_for)} will accept the token once they are reachable"))
        return
    file = _file_in(data_dir)
    text, token = make_token(role, name=name, streams=streams, created_us=time.time_ns() // 1000)
    # A token file that has lost its content cannot be read. Replace it, so that the owner can regain access.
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
        print_json({"token": text} | asdict(shown(token)))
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
@_place_options
def list_(data_dir: Path, *, target: Target | None, as_json: bool) -> None:
    """List the tokens, without their secrets."""
    if target is not None:
        from shoal_host.admin.token_client import list_tokens

        found = list_tokens(target)
    else:
        found = [shown(token) for token in _file_in(data_dir).tokens()]
    if not found and not has_node_data(data_dir):
        note(f"no node has been started on {data_dir}; pass another directory with --data-dir")
    if as_json:
        print_json({"tokens": to_builtins(found)})
        return
    print_table(
        ("id", "role", "name", "streams", "made", "by"),
        [
            (
                token.id,
                token.role,
                token.name,
                " ".join(token.streams) or "all",
                local_time(token.created_us)[:19] if token.created_us else "",
                token.created_by or "",
            )
            for token in found
        ],
    )


@tokens.command(epilog=examples("shoal tokens revoke 1f0c9a7be210"))
@click.argument("token_id", metavar="ID")
@_wait_option(default=30)
@_place_options
def revoke(token_id: str, *, patience_s: float, target: Target | None, data_dir: Path, as_json: bool) -> None:
    """Revoke the token ID permanently.

    This node refuses the token at once. The command waits until the other nodes of the cluster do too. If
    some cannot be reached in time, it names them and ends with exit code 5; they refuse the token as soon as
    they are connected again.

    The tokens that it has created stay valid, and are named. With --url, the last admin token cannot be revoked.
    """
    if target is not None:
        from shoal_host.admin.token_client import revoke_token

        revoked = revoke_token(target, token_id, patience_s)
        print_result(to_builtins(revoked), f"revoked {token_id}", as_json=as_json)
        _name_made(revoked.made)
        if revoked.waits_for:
            note(one_line(f"{', '.join(revoked.waits_for)} may accept the revoked token: see `shoal status`"))
            sys.exit(UNAVAILABLE)
        return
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
    made = [shown(each) for each in made_by(file.tokens(), token.id)]
    print_result(asdict(shown(token)) | {"made": to_builtins(made)}, f"revoked {token.id}", as_json=as_json)
    _name_made(made)
    sys.stdout.flush()
    if shared and not wait_for_all_nodes(data_dir, token.id, made=False, patience_s=patience_s):
        note("nodes that are unreachable keep accepting the revoked token until they reconnect")
        sys.exit(UNAVAILABLE)


def _file_in(data_dir: Path) -> TokenFile:
    # The directory of `shoal up --nodes` only contains those of its nodes, and no node would read tokens from it.
    refuse_cluster(data_dir)
    return TokenFile(data_dir)


def _check_level(role: Role, target: Target | None, data_dir: Path) -> None:
    """Raise InvalidRequest if a release that may still run on the data does not have this role."""
    from shoal.model.machine.token_levels import require_available

    if target is not None:
        from shoal_host.admin.token_client import feature_level

        require_available(role, feature_level(target))
        return
    from shoal.storage.node_setup import read_level

    # New data begins at the latest level.
    if (level := read_level(data_dir)) is not None:
        require_available(role, level)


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
    return f". To let your own programs on this machine do everything without a token, remove {file.path}"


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


def _name_made(made: Sequence[ShownToken]) -> None:
    for token in made:
        note(one_line(f"it created this token, which is still valid: {token.id} {token.role} {token.name}"))
