"""Prints how to reach the boards whose cards were just provisioned."""

from __future__ import annotations

from collections.abc import Sequence

import click

from shoal.base.oldest_release import OLDEST_RELEASE, is_too_old
from shoal.base.portable.streams import export_line
from shoal.firmware.provisioning import MQTT_PORT, MQTT_USER, broker_host, broker_input_name
from shoal.firmware.release import Release
from shoal_host.cards.provisioner import BoardRecords, Provisioner
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note


def client_variables(provisioner: Provisioner, board: BoardRecords) -> dict[str, str]:
    """The environment variables that `shoal` needs to connect to a board's cluster, also while that board is off."""
    files = {"SHOAL_CA_FILE": board.ca_file, "SHOAL_TOKEN_FILE": provisioner.keys.token_file}
    # Boards in single mode share only their keys, so a client must not fail over from one to another.
    urls = [board.url] if board.provisioning.shoald["mode"] == "single" else provisioner.cluster_urls()
    return {"SHOAL_URL": " ".join(urls)} | {
        name: str(file.absolute()) for name, file in files.items() if file and file.exists()
    }


def warn_of_old_firmware(release: Release) -> None:
    """Warn if the card's firmware may ignore settings. `release` is the one that was flashed."""
    if is_too_old(release.feature_level):
        note(
            one_line(
                f"warning: the card was flashed with version {release.version}, whose shoal is older than "
                f"{OLDEST_RELEASE}. If the board still runs it, it may ignore settings and KEEP FORMER TOKENS VALID "
                "until you update it with `shoal ota`."
            )
        )


def warn_of_remaining_access(board: BoardRecords) -> None:
    """Say what `--new-credentials` shuts out, and what it cannot."""
    note("All former tokens will be refused. Give your programs new ones with `shoal tokens create`.")
    note("All former SSH keys are removed, even if you named them again.")
    if board.provisioning.mqtt_password:
        note("If others may know the broker's password, set a new mqtt_password in a provisioning file.")
    note(
        "The update keys are part of the image and stay, but an update also needs an admin token. "
        "If they are lost too, see 'Lost keys' in `shoal manual operate/cards`."
    )


def print_next_steps(provisioner: Provisioner, boards: Sequence[BoardRecords]) -> None:
    """Print what to do next with the boards on stderr, and a shell `export` line for reaching them on stdout."""
    for board in boards:
        name = board.provisioning.node_id
        expected = board.provisioning.shoald["bootstrap_expect"]
        # A card that gets neither a node's key nor a join token keeps the identity that it has.
        if board.credentials.files.keys().isdisjoint({"key.pem", "join-token"}):
            note(f"{name} keeps its events, its identity and its tokens.")
        elif board.provisioning.new_owner:
            note(f"{name} keeps its events, and takes the new keys and the new admin token when it starts.")
        elif expected == 0:
            note(
                f"{name} must be added to the cluster. With the URL of a member, run: "
                f"shoal cluster add {name}"
            )
        else:
            note(
                f"{name} starts the new cluster {provisioner.keys.cluster_id} "
                + ("alone." if expected == 1 else f"once {expected} boards are running.")
            )
        if board.provisioning.mqtt_password:
            note(
                f"{name} is an MQTT broker at {broker_host(board.provisioning)}:{MQTT_PORT}, for the user {MQTT_USER}. "
                f"Messages go to the streams {broker_input_name(board.provisioning)}/TOPIC."
            )
    note(one_line(f"Keep {provisioner.keys.directory} secret, and back it up. To connect, run:"))
    click.echo(export_line(client_variables(provisioner, boards[0])))
