"""`shoal ca join-tokens`: manages the tokens with which new nodes get their certificates."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

import click

from shoal.enrolment.join_tokens import LIFETIME_S, LIFETIME_S_MAX, JoinToken, JoinTokens
from shoal_host.arguments.options import examples, json_option
from shoal_host.commands.security.ca_options import ca_dir_option, check_node_id
from shoal_host.terminal.output import local_time, note, print_json, print_result, print_table

_MINUTES: Final = click.IntRange(5, LIFETIME_S_MAX // 60)


@click.group("join-tokens")
def join_tokens() -> None:
    """Make, list and revoke tokens that let new nodes join.

    A new node uses a join token once, to get its certificate. Clients need access tokens instead: see `shoal
    tokens`.
    """


@join_tokens.command(
    epilog=examples(
        "shoal ca join-tokens create board-2",
        "shoal ca join-tokens create --minutes 1440 --ca-dir /etc/shoal/tls",
    )
)
@click.argument("node_id", metavar="[NODE_ID]", required=False, default="")
@click.option(
    "--minutes",
    type=_MINUTES,
    default=LIFETIME_S // 60,
    show_default=True,
    help="How long the token is valid. Time counts only while the enrolling server runs.",
)
@ca_dir_option
@json_option
def create(node_id: str, *, minutes: int, ca_dir: Path, as_json: bool) -> None:
    """Create a join token for one node. It is shown only once.

    The node presents it to `shoal ca serve` running on the same --ca-dir, or to the shoald whose --tls-dir is
    that directory.
    """
    from shoal.enrolment.join_tokens import TokenText, write_token
    from shoal.security.authority import load_authority
    from shoal.security.certificates import fingerprint

    authorities = load_authority(ca_dir)
    if node_id:
        check_node_id(node_id)
    tokens = JoinTokens(ca_dir)
    secret, kept = tokens.add(node_id, lifetime_s=minutes * 60, created_us=time.time_ns() // 1000)
    text = write_token(TokenText(fingerprint(authorities.signing.certificate), secret))
    if as_json:
        print_json({"token": text} | _token_fields(kept))
        return
    click.echo(text)
    note(f"join token {kept.id} is valid for {minutes} minutes; the text above is shown only this once")


@join_tokens.command("list", epilog=examples("shoal ca join-tokens list"))
@ca_dir_option
@json_option
def list_(*, ca_dir: Path, as_json: bool) -> None:
    """List the valid join tokens, without their secrets."""
    found = JoinTokens(ca_dir).tokens()
    if as_json:
        print_json({"tokens": [_token_fields(kept) for kept in found]})
        return
    print_table(
        ("id", "for", "minutes left", "made", "used by"),
        [
            (
                kept.id,
                kept.node_id or "any",
                kept.left_s // 60,
                local_time(kept.created_us)[:19],
                kept.used_node_id,
            )
            for kept in found
        ],
    )


@join_tokens.command(epilog=examples("shoal ca join-tokens revoke 1f0c9a7be210"))
@click.argument("token_id", metavar="ID")
@ca_dir_option
@json_option
def revoke(token_id: str, *, ca_dir: Path, as_json: bool) -> None:
    """Revoke the join token ID.

    A node that has already used it keeps its certificate.
    """
    kept = JoinTokens(ca_dir).revoke(token_id)
    print_result(_token_fields(kept), f"revoked {kept.id}", as_json=as_json)


def _token_fields(kept: JoinToken) -> dict[str, Any]:
    return {
        "id": kept.id,
        "node_id": kept.node_id or None,
        "left_s": kept.left_s,
        "created_us": kept.created_us,
        "used_node_id": kept.used_node_id or None,
    }
