"""Applies the settings that `shoal provision` wrote. Any function may raise OSError, ValueError or ConfigError."""

# `shoal provision` writes two records into raw blocks of the card, outside any file system. `Provisioning` has the
# settings, and stays there. `Credentials` has keys and tokens, and *waits* there until the next boot moves them to the
# data partition and erases the block.
#
# A user who has lost the keys runs `shoal provision --new-credentials`. That writes new credentials, and puts the id of
# their admin token into `Provisioning.new_owner`. This module calls that id `owner`. It stays on the card, so every
# later boot sees it again.

from __future__ import annotations

import json
from typing import Any, Final, get_args

import msgspec

from shoal.firmware.blocks import Card, erase, read_record
from shoal.firmware.layout import Layout
from shoal.firmware.provisioning import Credentials, KeyFile, Provisioning, store_settings
from shoal.peers.known_peers import load_peers
from shoal.security.backup_key import save_key
from shoal.security.tokens import Role, TokenFile, find, make_token
from shoal.system.durable import write_durably
from shoal_device.paths import BoardPaths

_CLUSTER_FILES: Final = ("ca.pem", "cert.pem", "key.pem", "discovery-secret")


def saved_provisioning(paths: BoardPaths) -> Provisioning | None:
    """Return the data partition's backup of the provisioning record, for use if the original is damaged."""
    file = paths.system / "provisioning.json"
    return msgspec.json.decode(file.read_bytes(), type=Provisioning) if file.exists() else None


def save_provisioning(paths: BoardPaths, provisioning: Provisioning) -> None:
    """Back up the provisioning record to the data partition, unless the backup is already current."""
    file = paths.system / "provisioning.json"
    content = msgspec.json.encode(provisioning)
    if not file.exists() or file.read_bytes() != content:
        write_durably(file, content)


def move_credentials(card: Card, layout: Layout, paths: BoardPaths) -> None:
    """Move keys and tokens from the card's raw `credentials` area to the data partition.

    After `--new-credentials`, they replace the former ones. The call is safe to repeat after a power cut.
    """
    # `pending` is None on an ordinary boot, because an earlier one has erased the block.
    pending = read_record(card, layout.blocks["credentials"], Credentials)
    credentials = pending or Credentials()
    tokens = TokenFile(paths.store)
    owner = _new_owner(card, layout, paths)
    # True if the waiting credentials came from `--new-credentials`, and so replace the board's own.
    replaces = any(token.id == owner for token in credentials.tokens)
    # A board that has had other members keeps its cluster's keys, because a new authority would cut it off from them.
    kept = _CLUSTER_FILES if replaces and load_peers(paths.store) else ()
    for name in get_args(KeyFile):
        if name in kept:
            continue
        if name in credentials.files:
            mode = 0o644 if name.endswith("ca.pem") else 0o600
            write_durably(paths.keys / name, credentials.files[name].encode(), mode=mode)
        elif replaces:
            (paths.keys / name).unlink(missing_ok=True)
    if credentials.backup_key:
        save_key(paths.backup_key, credentials.backup_key)
    elif replaces:
        paths.backup_key.unlink(missing_ok=True)
    if owner:
        _revoke_others(paths, owner, credentials)
    for token in credentials.tokens:
        if all(token.id != known.id for known in tokens.tokens()):
            tokens.keep(token)
    # The block is erased last, so that the next boot repeats an interrupted move.
    if pending is not None:
        erase(card, layout.blocks["credentials"])
    # The move is complete. This error only makes init report the problem to the user.
    if kept:
        raise ValueError(
            "the tokens were replaced, but not the cluster's authority, because the board has had other members: "
            "see 'Lost keys' in `shoal manual operate/cards`"
        )


def _new_owner(card: Card, layout: Layout, paths: BoardPaths) -> str:
    """Return the id of the admin token that `--new-credentials` has made, or "" if there is none."""
    try:
        found = read_record(card, layout.blocks["provisioning"], Provisioning)
    except ValueError:  # init has reported the damage
        found = None
    found = found or saved_provisioning(paths)
    return (found.new_owner or "") if found else ""


def _revoke_others(paths: BoardPaths, owner: str, credentials: Credentials) -> None:
    """Revoke all tokens but the one with the id `owner`. This happens once for each id, so later tokens stay valid."""
    # This file has the id for which the other tokens were last revoked.
    done = paths.system / "owner"
    tokens = TokenFile(paths.store)
    if done.exists() and done.read_bytes() == owner.encode():
        return
    # An earlier release imports the owner's token and erases the block, but revokes no others. After an update from
    # such a release, no tokens are waiting, so the owner's token is found among the stored ones.
    for token in credentials.tokens or tokens.tokens():
        if token.id == owner:
            tokens.keep_only(token)
            write_durably(done, owner.encode())


def configure_store(paths: BoardPaths, provisioning: Provisioning) -> dict[str, str]:
    """Write the configuration of `shoald`, and return the environment variables for its local clients."""
    settings = store_settings(
        provisioning, paths.store, paths.keys, {file.name for file in paths.keys.iterdir()}
    )
    lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items()]
    paths.store_config.write_text("".join(lines), "utf-8")
    return _client_variables(paths, settings)


def _client_variables(paths: BoardPaths, settings: dict[str, Any]) -> dict[str, str]:
    address = str(settings["listen"]).replace("0.0.0.0", "127.0.0.1").replace("[::]", "127.0.0.1")  # noqa: S104 - nothing is bound here
    if "http.tls_cert" not in settings and settings.get("http.tls") != "cluster":
        return {"SHOAL_URL": f"http://{address}"}
    authority = paths.keys / ("https-ca.pem" if "http.tls_cert" in settings else "ca.pem")
    return {"SHOAL_URL": f"https://{address}", "SHOAL_CA_FILE": str(authority)}


class ProgramTokens:
    """The access tokens of the programs on a board. A revoked token is replaced by a new one."""

    def __init__(self, paths: BoardPaths, board: str) -> None:
        self._directory = paths.system
        self._board = board
        self._tokens = TokenFile(paths.store)

    def of(self, program: str, role: Role) -> str:
        """Return the access token of `program`. A new token is created if the program has no valid one."""
        file = self._directory / f"{program}-token"
        text = file.read_text(errors="replace") if file.exists() else ""
        if find(self._tokens.tokens(), text) is None:
            text, token = make_token(role, name=f"{program} on {self._board}")
            write_durably(file, text.encode())
            self._tokens.keep(token)
        return text
