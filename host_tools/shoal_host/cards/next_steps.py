"""Prints how to reach the boards whose cards were just provisioned."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

import click

from shoal_host.cards.cluster_keys import ClusterKeys
from shoal_host.cards.provisioner import BoardRecords
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note


def client_variables(keys: ClusterKeys, board: BoardRecords) -> dict[str, str]:
    """The environment variables that `shoal` needs to connect to a board."""
    files = {"SHOAL_CA_FILE": board.ca_file, "SHOAL_TOKEN_FILE": keys.token_file}
    return {"SHOAL_URL": board.url} | {
        name: str(file.absolute()) for name, file in files.items() if file and file.exists()
    }


def print_next_steps(keys: ClusterKeys, boards: Sequence[BoardRecords]) -> None:
    """Print advice on stderr, and an `export` line for the shell on stdout."""
    for board in boards:
        name, expected = board.provisioning.node_id, board.provisioning.shoald["bootstrap_expect"]
        if board.credentials.files.keys().isdisjoint({"key.pem", "join-token"}):
            note(f"{name} keeps its events, its identity and its tokens.")
        elif expected == 0:
            note(f"{name} waits to be added. With the URL of a member, run: shoal cluster add {name}")
        else:
            note(
                f"{name} starts the new cluster {keys.cluster_id} "
                + ("alone." if expected == 1 else f"once {expected} boards are running.")
            )
    note(one_line(f"Keep {keys.directory} secret, and back it up. To use the board once it runs:"))
    click.echo(
        "export "
        + " ".join(
            f"{name}={shlex.quote(value)}" for name, value in client_variables(keys, boards[0]).items()
        )
    )
