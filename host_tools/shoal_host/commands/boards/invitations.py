"""`shoal cluster invite` and `shoal cluster join`: add or replace a board with one command on each side."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from shoal.errors import ConfigError, InvalidRequest
from shoal_host.arguments.amounts import DurationIn
from shoal_host.arguments.options import DIRECTORY, NAME, Target, examples, json_option, target_options
from shoal_host.terminal.output import note, print_result
from shoal_host.terminal.prompts import ask_yes_no

_LISTEN: Final = "0.0.0.0:4591"
_data_dir_option: Final = click.option(
    "--data-dir",
    type=DIRECTORY,
    help="The node's data directory, on this machine.",
)
_yes_option: Final = click.option("--yes", is_flag=True, help="Do not ask. For scripts.")


@click.command(
    epilog=examples(
        "sudo shoal cluster invite board-2",
        "sudo shoal cluster invite board-4 --replace board-2",
        "shoal cluster invite board-4 --replace board-1 --ca-dir ./shoal-ca --url http://board-2:4589",
    )
)
@click.argument("name", metavar="NAME", type=NAME)
@click.option("--replace", "old", metavar="OLD", type=NAME, help="Remove this member when the new one votes.")
@_data_dir_option
@click.option(
    "--ca-dir",
    type=DIRECTORY,
    help="The cluster's authority. Default: shoal-ca in the node's data directory, or else ./shoal-ca.",
)
@click.option(
    "--minutes",
    type=DurationIn("m", 0, 1440, min_open=True),
    metavar="MINUTES",
    default=60,
    show_default=True,
    help="How long the invitation is valid.",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help=f"Where the new board reaches this command. Default: {_LISTEN}, or any port if that is taken.",
)
@_yes_option
@target_options
def invite(
    name: str,
    *,
    old: str | None,
    data_dir: Path | None,
    ca_dir: Path | None,
    minutes: float,
    listen: str | None,
    yes: bool,
    target: Target,
    as_json: bool,
) -> None:
    """Print an invitation for a new board, and admit it.

    Pass the line to `shoal cluster join` on the new board. This command runs until that board votes, and Ctrl-C
    withdraws the invitation. The first invitation turns a single node into a cluster of one, after asking.

    For a node without a service, pass --data-dir. On a machine without a node, pass --url, an admin token, and a
    copy of the authority.
    """
    from shoal.config import load
    from shoal.system.ownership import is_root
    from shoal_host.invitations import first_member, inviter
    from shoal_host.invitations.board import find_board
    from shoal_host.local.service import SETTINGS

    load({"node_id": name, "listen": listen}, {}, None)  # checks both before anything is changed
    url_source = click.get_current_context().get_parameter_source("url")
    has_service = data_dir is None and is_root() and SETTINGS.exists()
    # Empty `target.urls` mean the node on this machine. That node is used if the user named no URL, or if only
    # SHOAL_URL names one and this machine has a service. An explicit --url is always kept.
    if url_source is ParameterSource.DEFAULT or (url_source is ParameterSource.ENVIRONMENT and has_service):
        target = replace(target, urls=())
    # `board` is the inviting node on this machine, from --data-dir or the service, and not the new board. It is None if
    # the cluster is reached only through URLs, as from a laptop.
    board = None if data_dir is None and target.urls else find_board(data_dir)
    board_ca_dir = None if board is None else board.data_dir / "shoal-ca"
    # A single node is no cluster yet. `become_cluster` below gives it keys and restarts it.
    single = board is not None and first_member.is_single(board)
    # Without --ca-dir, use the authority in the node's data directory if it exists or is about to be created there.
    ca_dir = ca_dir or (
        board_ca_dir if board_ca_dir and (single or board_ca_dir.exists()) else Path("shoal-ca")
    )
    if board is not None and single:
        question = (
            "Restart this node as a cluster of one? It keeps its events, tokens, address and certificate."
        )
        _confirm(question, yes=yes)
        first_member.become_cluster(board, ca_dir)
    if single or ca_dir == board_ca_dir:
        note(
            f"keep a secret copy of {ca_dir} on another machine: no other board gets the authority's key, "
            "and you need it to replace this one"
        )

    def show(line: str) -> None:
        note(
            f"leave this running, and within {minutes:g} minutes run on {name}: sudo shoal cluster join INVITATION"
        )
        print_result({"invitation": line}, line, as_json=as_json)
        sys.stdout.flush()

    inviter.invite(
        inviter.Request(name, old, ca_dir, listen or _free_address(), minutes * 60, board), target, show
    )


@click.command(epilog=examples("sudo shoal cluster join INVITATION", "shoal cluster join - --data-dir /data"))
@click.argument("invitation", metavar="[INVITATION]", default="-")
@_data_dir_option
@_yes_option
@json_option
def join(invitation: str, *, data_dir: Path | None, yes: bool, as_json: bool) -> None:
    """Make this board a member, with an invitation.

    INVITATION is the line from `shoal cluster invite`. Without it, or with -, it is read from standard input, where
    other users of this machine cannot see it.

    If the node has events of its own, the command asks before it moves them aside. It ends when the node votes. After
    an interruption, run it again. For a node without a service, pass --data-dir.
    """
    from shoal_host.invitations.board import find_board
    from shoal_host.invitations.joiner import Joiner
    from shoal_host.invitations.text import CHARS_MAX, read_invitation

    board = find_board(data_dir)
    if invitation == "-":
        if sys.stdin.isatty():
            note("paste the invitation, and press Enter")
        invitation = sys.stdin.readline(CHARS_MAX)
    decoded = read_invitation(invitation)
    report = Joiner(decoded, board).run(partial(_confirm, yes=yes))
    print_result({"node_id": decoded.node_id, "report": report}, report, as_json=as_json)


def _confirm(question: str, *, yes: bool) -> None:
    if not yes and not ask_yes_no(question):
        raise InvalidRequest("nothing was changed; to agree without a terminal, pass --yes", pointer="--yes")


def _free_address() -> str:
    """Return the default address, which firewalls may allow. If it is in use, let the system choose a port."""
    from shoal_host.local.node import require_free

    with suppress(ConfigError):
        require_free(_LISTEN)
        return _LISTEN
    return "0.0.0.0:0"
